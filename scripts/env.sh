# Functions for the scripts and .ci/run: they install missing tools and start a broker. Sets CARGO_TARGET_DIR, CXX.
# Requires bash with `set -euo pipefail`, in the root of the repository.
#
# Users run scripts/run, install, cluster and package, also on macOS. Those scripts and this file must therefore work with
# bash 3.2 and with the BSD versions of the standard commands. Bash 3.2 treats an empty array as an unset variable.

WARREN_CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/warren
# Outside the checkout, so that cleaning it does not discard the long build of RocksDB.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$WARREN_CACHE/target}
# Cargo rebuilds RocksDB when the path in CXX changes, so all checkouts that share its build use one copy of the compiler.
if [ -z "${CXX:-}" ] && [ "$CARGO_TARGET_DIR" = "$WARREN_CACHE/target" ]; then
    export CXX=$WARREN_CACHE/unity-c++
    mkdir -p "$WARREN_CACHE"
    cmp -s .cargo/unity-c++ "$CXX" || install .cargo/unity-c++ "$CXX"
fi
export PYTHONDONTWRITEBYTECODE=1
# The profile of the program: `release`, or `dist` for one that is optimised throughout.
WARREN_PROFILE=${WARREN_PROFILE:-release}

say() { printf '== %s\n' "$*"; }

# Ends the script with the error $1. Further arguments are indented lines below it, so that a command can be copied.
fail() {
    printf '!! %s\n' "$1" >&2
    [ $# = 1 ] || printf '   %s\n' "${@:2}" >&2
    exit 1
}

# Prints the path $1 as an absolute one, with the symbolic links of its folders resolved. The path need not exist.
absolute_path() {
    if [ -d "$1" ]; then
        (CDPATH='' cd -- "$1" && pwd -P)
    else
        local parent
        parent=$(absolute_path "$(dirname -- "$1")")
        echo "${parent%/}/$(basename -- "$1")"
    fi
}

# Prints the comment at the top of the script $1, and ends as after a wrong argument.
usage() {
    sed -n '2,/^set /{/^set /!s/^# \{0,1\}//p;}' "$1" >&2
    exit 2
}

# shellcheck source=scripts/rocksdb.sh
source scripts/rocksdb.sh

# Returns whether the user is root, or may use sudo. It may ask for a password.
can_be_root() { [ "$(id -u)" = 0 ] || { command -v sudo >/dev/null && sudo true; }; }

# Runs a command as root, or fails with the command to run.
as_root() {
    can_be_root || fail "this needs root, and you cannot use sudo. Run as root:" "$*"
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# Installs Debian packages, or fails with a message that says what to install.
install_packages() {
    local all
    command -v apt-get >/dev/null || fail "these Debian packages, or their equivalents, are missing: $*" \
        "Install them with the package manager of your system, and run this script again." \
        "On macOS: xcode-select --install && brew install protobuf"
    if ! can_be_root; then
        # With the packages for the tests, so that the user has to ask only once.
        all=$({ printf '%s\n' "$@" && missing_test_packages; } | sort -u | xargs)
        fail "packages are missing, and you cannot use sudo. Ask an administrator to run this command, then try again:" \
            "apt-get update && apt-get install -y --no-install-recommends $all"
    fi
    say "installing $* with apt-get"
    [ -n "${WARREN_REFRESHED:-}" ] || as_root apt-get update -qq || say "apt-get update failed; using the existing package lists"
    WARREN_REFRESHED=1
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null ||
        fail "apt-get could not install: $*" "Install what is missing in another way, and run this script again."
}

# Installs the packages that the function $1 prints, if there are any.
install_missing() {
    local missing
    missing=$("$1")
    # shellcheck disable=SC2086
    [ -z "$missing" ] || install_packages $missing
}

# Sorts lines with versions such as 1.100 or 3.4.30.
sort_versions() { sort -t . -k 1,1n -k 2,2n -k 3,3n; }

# Returns whether version $1 is at least $2.
at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort_versions | head -n 1)" = "$2" ]; }

cargo_version() { cargo --version 2>/dev/null | cut -d ' ' -f 2 || true; }

# Prints the packages that the build lacks: a C++ compiler and libclang for RocksDB, and protoc for the Raft messages.
missing_build_packages() {
    command -v c++ >/dev/null || echo g++
    if [ "$(uname)" = Linux ] && [ -z "${LIBCLANG_PATH:-}" ] &&
        ! compgen -G '/usr/lib/llvm*/lib/libclang.so' >/dev/null && ! compgen -G '/usr/lib*/libclang.so' >/dev/null; then
        echo libclang-dev
    fi
    [ -n "${PROTOC:-}" ] || command -v protoc >/dev/null || echo protobuf-compiler
    [ -e /etc/ssl/certs/ca-certificates.crt ] || [ ! -e /etc/debian_version ] || echo ca-certificates
}

# Prints the packages that scripts/test lacks after the build.
missing_test_packages() {
    # Debian ships the module `venv` with Python, but the part that installs pip separately.
    python3 -c 'import ensurepip, venv' 2>/dev/null || echo python3-venv
    command -v openssl >/dev/null || echo openssl
    command -v ps >/dev/null || echo procps
    [ "$(uname)" != Linux ] || command -v ip >/dev/null || echo iproute2
}

# Installs the compilers that the distribution has. Its Rust is too old, and the user decides whether to install rustup.
ensure_compilers() {
    local wanted found
    command -v cargo >/dev/null || PATH=$HOME/.cargo/bin:$PATH
    if [ -z "$(cargo_version)" ] && command -v rustup >/dev/null; then
        rustup toolchain install stable --profile minimal --component clippy --component rustfmt
        rustup default stable
    fi
    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml) found=$(cargo_version)
    at_least "${found:-0}" "$wanted" || fail "Warren needs cargo $wanted or newer, but found ${found:-none}." \
        "If you have rustup, run: rustup update stable" "Otherwise, install Rust from https://rustup.rs."
    install_missing missing_build_packages
    mkdir -p "$CARGO_TARGET_DIR"
}

# Prepares for cargo commands. All scripts must choose the same RocksDB, or each would discard the build of the last.
ensure_build_tools() {
    ensure_compilers
    choose_rocksdb
    discard_other_checkout
}

# Cargo compares only the times of files. After a build of another checkout in the same folder, it would take those crates
# for ours unless our files are newer, and the tests would run on the wrong code.
discard_other_checkout() {
    local last=$CARGO_TARGET_DIR/checkout
    [ "$(cat "$last" 2>/dev/null)" != "$(pwd -P)" ] || return 0
    rm -rf "$CARGO_TARGET_DIR"/*/build/{warren,warren-*,amqp-tests}
    mkdir -p "$CARGO_TARGET_DIR"
    pwd -P >"$last"
}

# Builds $CARGO_TARGET_DIR/$WARREN_PROFILE/warren. Arguments are for cargo.
build_warren() {
    [ "${1:-}" = --quiet ] || say "building in $CARGO_TARGET_DIR"
    cargo build --profile "$WARREN_PROFILE" --locked --package warren "$@"
}

# Prints the path of the program that brokers are started from: the built one, unless scripts/bench was given another.
broker_program() { echo "${WARREN_BENCH_BIN:-$CARGO_TARGET_DIR/$WARREN_PROFILE/warren}"; }

# Prints the number of cores that this process may use.
count_cores() { nproc 2>/dev/null || getconf _NPROCESSORS_ONLN; }

# Finds or installs Chromium and chromedriver for the tests of the web UI. Fails if that is impossible.
find_browser() {
    local name
    for name in chromium chromium-browser google-chrome chrome; do
        command -v "$name" >/dev/null && command -v chromedriver >/dev/null && return
    done
    # In a subshell, so that a failure skips only these tests.
    (install_packages chromium chromium-driver) || return 1
}

# Fails unless python3 has at least the version in .python-version.
ensure_python_version() {
    local wanted found
    wanted=$(cat .python-version) found=$(python3 -c 'import platform; print(platform.python_version())' 2>/dev/null || true)
    at_least "${found:-0}" "$wanted" || fail "the tests need Python $wanted or newer as python3, but found ${found:-none}." \
        "Install it from https://www.python.org, or with pyenv, uv or conda, and put it first in PATH."
}

# Creates the virtual environment of the tests with pytest and pika, which need no compiler. Sets WARREN_PYTHON, and
# WARREN_TEST_OLD_PIKA to a folder with the oldest pika that the examples support.
ensure_pika() {
    local environment=$WARREN_CACHE/python
    ensure_python_version
    install_missing missing_test_packages
    WARREN_PYTHON=$environment/bin/python
    export WARREN_TEST_OLD_PIKA=$environment/old-pika
    if ! "$WARREN_PYTHON" -c 'import pip' 2>/dev/null; then
        say "creating the Python environment $environment"
        python3 -m venv --clear "$environment" || fail "could not create $environment"
    fi
    pip_install pika --constraint amqp-tests/python/requirements.txt pika pytest pytest-timeout pytest-xdist
    pip_install old-pika --upgrade --target "$WARREN_TEST_OLD_PIKA" pika==1.3.2
}

# Like ensure_pika, and adds the packages of all other tests.
ensure_python() {
    ensure_pika
    # Qpid Proton is compiled.
    [ -e "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" ] || install_packages python3-dev
    pip_install all --requirement amqp-tests/python/requirements.txt --requirement amqp-tests/ui/requirements.txt
}

# Runs `pip install` with the arguments after $1, unless the step named $1 has run with them and the same requirements.
pip_install() {
    local stamp=$WARREN_CACHE/python/$1.installed wanted
    wanted=$(echo "$*" && cat amqp-tests/*/requirements.txt)
    [ "$(cat "$stamp" 2>/dev/null)" != "$wanted" ] || return 0
    "$WARREN_PYTHON" -m pip install --quiet --disable-pip-version-check "${@:2}" ||
        fail "pip could not install the packages of the tests"
    echo "$wanted" >"$stamp"
}

# Installs the npm packages after $1, each given as NAME@VERSION, in the folder $1, unless they are there.
npm_install() {
    [ "$(cat "$1/installed" 2>/dev/null)" != "${*:2}" ] || return 0
    command -v npm >/dev/null || install_packages npm
    say "installing ${*:2} in $1"
    mkdir -p "$1"
    npm install --silent --no-audit --no-fund --prefix "$1" "${@:2}" || fail "npm could not install ${*:2}"
    echo "${*:2}" >"$1/installed"
}

# Installs Biome, the formatter and linter of JavaScript and CSS, and sets WARREN_BIOME to its program.
ensure_biome() {
    local version=2.6.13
    npm_install "$WARREN_CACHE/biome-$version" "@biomejs/biome@$version"
    WARREN_BIOME=$WARREN_CACHE/biome-$version/node_modules/.bin/biome
}

# Runs Biome on the web UI with these arguments.
run_biome() {
    ensure_biome
    (cd crates/management/src/ui && "$WARREN_BIOME" "$@")
}

# Starts the built broker on free ports, with data and log in the folder $1, and waits until it is listening. Sets broker
# (the process ID), address and management. Further arguments are a command that executes the broker, such as taskset.
start_broker() {
    : >"$1/broker.log"
    "${@:2}" "$(broker_program)" server --bind 127.0.0.1:0 --management-bind 127.0.0.1:0 \
        --metrics-bind 127.0.0.1:0 --data-dir "$1/data" --log warn \
        >"$1/broker.log" 2>&1 &
    broker=$!
    for _ in $(seq 300); do
        address=$(sed -n 's/^warren is listening on \([^ ]*\) (AMQP 0-9-1)/\1/p' "$1/broker.log")
        management=$(sed -n 's/^warren is listening on \([^ ]*\) (HTTP, management)/\1/p' "$1/broker.log")
        [ -z "$address" ] || return 0
        kill -0 "$broker" 2>/dev/null || break
        sleep 0.1
    done
    cat "$1/broker.log"
    say "the broker did not start"
    return 1
}

# Stops the process $broker, and kills it after ten seconds.
stop_broker() {
    kill "$broker" 2>/dev/null || true
    for _ in $(seq 100); do
        kill -0 "$broker" 2>/dev/null || return 0
        sleep 0.1
    done
    kill -9 "$broker" 2>/dev/null || true
}

# Arguments with which cargo builds for simulated machines. The program is left out, because it turns on RocksDB. All
# other packages are selected, so that the dependencies keep their features and need no second build.
SIMULATED=(--workspace --exclude warren --features warren-simulation/simulation)

# Builds the test $1 for simulated machines, and prints the path of its program. Further arguments are for cargo.
build_simulated() {
    cargo test --locked "${SIMULATED[@]}" --config=profile.dev.package.warren-{node,cluster,server,simulation}.opt-level=2 --test "$@" \
        --no-run --message-format json-render-diagnostics | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | tail -n 1
}

# Makes cargo pass flags to the compiler for the crates of the workspace, so that all others need no second build.
# $1 names the purpose, and the others are the flags.
instrument() {
    export RUSTC_WORKSPACE_WRAPPER=$WARREN_CACHE/rustc-for-$1
    mkdir -p "$WARREN_CACHE"
    # shellcheck disable=SC2016
    printf '%s\n' '#!/bin/sh' 'case "$*" in *build_script* | *--print* | *-vV*) exec "$@" ;; esac' "exec \"\$@\" ${*:2}" \
        >"$RUSTC_WORKSPACE_WRAPPER"
    chmod +x "$RUSTC_WORKSPACE_WRAPPER"
}
