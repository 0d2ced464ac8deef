# Installs, runs, reinstalls and purges the .deb in /packages. scripts/test-packages runs this in a new Debian system,
# with its own network and processes.
set -euxo pipefail

start() {
    setpriv --reuid warren --regid warren --clear-groups warren server --config /etc/warren/warren.toml &
    timeout 60 sh -c 'until warren status; do sleep 0.2; done'
}
stop() { kill $! && wait $!; }

dpkg --install /packages/*.deb
start
warren declare queue kept
stop

echo '# edited' >>/etc/warren/warren.toml
dpkg --install /packages/*.deb
grep '# edited' /etc/warren/warren.toml

dpkg --purge warren
test ! -e /usr/bin/warren
test ! -e /etc/warren

# The tarball runs with the data that the purge has left.
tar -xf /packages/*.tar.gz -C /usr/local --strip-components=1
install -D -m 644 /usr/local/share/doc/warren/config/warren.toml /etc/warren/warren.toml
hash -r
cd /var/lib/warren
start
warren list queues | grep kept
stop
