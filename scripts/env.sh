# Functions for the scripts and .ci/run: they install missing tools and start a broker. Sets CARGO_TARGET_DIR, CXX.
# Requires bash with `set -euo pipefail`, in the root of the repository.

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
fail() {
    printf '!! %s\n' "$@" >&2
    exit 1
}

# shellcheck source=scripts/rocksdb.sh
source scripts/rocksdb.sh

# Runs a command as root, or fails with the command to run.
as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        fail "sudo is not installed. Run as root: $*"
    fi
}

# Updates the package lists once.
refresh_packages() {
    [ -z "${WARREN_REFRESHED:-}" ] || return 0
    WARREN_REFRESHED=1
    as_root apt-get update -qq || say "apt-get update failed; using the existing package lists"
}

# Installs Debian packages, or fails with a list of what to install.
install_packages() {
    command -v apt-get >/dev/null || fail "missing: $*" \
        "This system is not Debian or Ubuntu: install the equivalent packages" \
        "(a C++20 compiler, libclang with headers, protoc, Python 3 with venv) and run this script again."
    say "installing $* with apt-get"
    refresh_packages
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null ||
        fail "apt-get could not install: $*"
}

# Returns whether version $1 is at least $2.
at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n 1)" = "$2" ]; }

# Prints the version of a package that apt would install, or nothing.
candidate_version() { apt-cache policy "$1" 2>/dev/null | sed -n 's/^ *Candidate: *\([0-9][0-9.]*\).*/\1/p'; }
cargo_version() { cargo --version 2>/dev/null | cut -d ' ' -f 2; }

# Installs a C++ compiler and libclang for RocksDB, protoc for the Raft messages, and a recent cargo.
ensure_compilers() {
    local missing=() wanted found
    command -v c++ >/dev/null || missing+=(g++)
    if [ "$(uname)" = Linux ] && [ -z "${LIBCLANG_PATH:-}" ] &&
        ! compgen -G '/usr/lib/llvm*/lib/libclang.so' >/dev/null && ! compgen -G '/usr/lib*/libclang.so' >/dev/null; then
        missing+=(libclang-dev)
    fi
    [ -n "${PROTOC:-}" ] || command -v protoc >/dev/null || missing+=(protobuf-compiler)
    [ -e /etc/ssl/certs/ca-certificates.crt ] || [ ! -e /etc/debian_version ] || missing+=(ca-certificates)
    [ ${#missing[@]} = 0 ] || install_packages "${missing[@]}"

    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    command -v cargo >/dev/null || PATH=$HOME/.cargo/bin:$PATH
    found=$(cargo_version) || true
    [ -n "$found" ] && at_least "$found" "$wanted" || install_cargo "$wanted" "${found:-none}"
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
    rm -rf "$CARGO_TARGET_DIR"/*/.fingerprint/{warren,amqp-tests}-*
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

# Installs cargo from the packages of the distribution, never with a script from the network.
install_cargo() {
    local wanted=$1 found=$2 packaged
    [ "$found" != none ] || ! command -v apt-get >/dev/null || refresh_packages
    packaged=$(candidate_version cargo) || true
    if [ "$found" = none ] && [ -n "$packaged" ] && at_least "$packaged" "$wanted"; then
        install_packages cargo
    elif [ "$found" = none ] && [ -n "$(candidate_version rustup || true)" ]; then
        install_packages rustup
        rustup toolchain install stable --profile minimal --component clippy --component rustfmt
        rustup default stable
    fi
    found=$(cargo_version) || true
    [ -n "$found" ] && at_least "$found" "$wanted" ||
        fail "Warren needs cargo $wanted or newer; found: ${found:-none}." \
            "Install it from https://rustup.rs (or run: rustup update stable) and run this script again."
}

# Finds or installs Chromium and chromedriver for the tests of the web UI. Fails with the reason if that is impossible.
find_browser() {
    local name
    for name in chromium chromium-browser google-chrome chrome; do
        command -v "$name" >/dev/null && command -v chromedriver >/dev/null && return
    done
    if [ -z "$(candidate_version chromium-driver || true)" ]; then
        say "Chromium not found, and there is no package chromium-driver: install Chromium and chromedriver manually"
        return 1
    fi
    # In a subshell, so that a failure skips only these tests.
    (install_packages chromium chromium-driver) || return 1
}

# Installs Python with its module for virtual environments.
ensure_venv() { python3 -c 'import ensurepip, venv' 2>/dev/null || install_packages python3 python3-venv; }

# Creates a virtual environment with the packages of the tests, and sets WARREN_PYTHON.
ensure_python() {
    local lists=(amqp-tests/python/requirements.txt amqp-tests/ui/requirements.txt) environment=$WARREN_CACHE/python
    ensure_venv
    WARREN_PYTHON=$environment/bin/python
    if ! cat "${lists[@]}" | cmp -s - "$environment/requirements.txt" || ! "$WARREN_PYTHON" -c '' 2>/dev/null; then
        say "creating the Python environment $environment"
        [ -e "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" ] || install_packages python3-dev
        mkdir -p "$WARREN_CACHE"
        python3 -m venv --clear "$environment" &&
            "$WARREN_PYTHON" -m pip install --quiet --disable-pip-version-check "${lists[@]/#/--requirement=}" ||
            fail "pip could not install the packages of the tests"
        cat "${lists[@]}" >"$environment/requirements.txt"
    fi
}

# Runs Biome, the formatter and linter of the web UI, with these arguments. Installs it with npm first.
run_biome() {
    local version=2.6.12 folder
    folder=$WARREN_CACHE/biome-$version
    if [ ! -x "$folder/node_modules/.bin/biome" ]; then
        command -v npm >/dev/null || install_packages npm
        say "installing Biome $version in $folder"
        mkdir -p "$folder"
        npm install --silent --no-audit --no-fund --prefix "$folder" "@biomejs/biome@$version" || fail "npm could not install Biome"
    fi
    (cd crates/management/src/ui && "$folder/node_modules/.bin/biome" "$@")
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
    cargo test --locked "${SIMULATED[@]}" --config=profile.dev.package.warren-{node,simulation}.opt-level=2 --test "$@" \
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
