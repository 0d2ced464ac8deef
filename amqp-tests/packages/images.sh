#!/usr/bin/env bash
# Runs test_images.py against the images in the store of scripts/podman. Needs root, Maven, and a client for conda-forge.
# Arguments are for pytest.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=scripts/env.sh
source scripts/env.sh

tools=$WARREN_CACHE/image-tests
if [ ! -x "$tools/python/bin/pytest" ]; then
    [ -n "$(conda_client)" ] || fail "the client of Docker comes from conda-forge: install micromamba"
    "$(conda_client)" create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge docker-cli docker-compose
    install_missing missing_test_packages
    python3 -m venv "$tools/python"
    "$tools/python/bin/pip" install --quiet --disable-pip-version-check --constraint amqp-tests/python/requirements.txt \
        pika pytest testcontainers==4.15.0
fi
command -v ip >/dev/null || install_packages iproute2
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# The tests have no network, so Maven downloads its files now. Without a program to run, it fails after that.
cp -r examples/java "$scratch"
(cd "$scratch/java" && ! mvn -q -Pcompose spring-boot:run -Dspring-boot.run.main-class=none &>"$scratch/maven.log")

mkdir "$scratch/cli-plugins"
ln -s "$(find "$tools" -name docker-compose -type f | head -n 1)" "$scratch/cli-plugins"
export DOCKER_CONFIG=$scratch DOCKER_HOST=unix://$scratch/docker.sock PATH=$tools/bin:$PATH
# Its container for cleaning up would have to be pulled.
export TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_CONNECTION_MODE=docker_host TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1
# Podman leaves the health checks to systemd, which this machine may not have. `docker compose up --wait` needs them.
# shellcheck disable=SC2016
export ENGINE='scripts/podman system service --time 0 "$DOCKER_HOST" &
    while sleep 1; do docker ps --quiet | xargs -r -n 1 scripts/podman healthcheck run; done'
# In a network of their own, the containers can publish the ports of the documents.
# shellcheck disable=SC2016
unshare --net bash -c 'ip link set lo up
    setsid bash -c "$ENGINE" &>"$DOCKER_CONFIG/podman.log" &
    trap "kill -- -$!" EXIT
    timeout 60 sh -c "until docker version >/dev/null 2>&1; do sleep 0.2; done"
    "$0" -q -p no:cacheprovider --tb=short amqp-tests/packages/test_images.py "$@"' "$tools/python/bin/pytest" "$@"
