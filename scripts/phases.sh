# The phases of scripts/test and scripts/check: announces and times them, and ends the script with a summary.
# Requires scripts/env.sh.

# At the start, because it may ask for a password.
install_missing missing_test_packages

# pytest handles Ctrl-C itself, after which bash would continue with the next phase.
trap 'exit 130' INT
trap 'exit 143' TERM

# A test that takes longer than this number of seconds fails by name, so that the scripts always end.
export WARREN_TEST_LIMIT_S=${WARREN_TEST_LIMIT_S:-600}
export PYTEST_TIMEOUT=$WARREN_TEST_LIMIT_S

# Prints the summary, and below it the variable `epilogue` if the script has set it. $1 is the exit code so far.
finish() {
    local code=$1
    scripts/test-report summary "$code" || code=1
    [ -z "${epilogue:-}" ] || printf '\n%s\n' "$epilogue"
    rm -rf "$WARREN_TEST_RESULTS"
    exit "$code"
}

# scripts/check runs scripts/test, and prints one summary for both.
if [ -z "${WARREN_TEST_RESULTS:-}" ]; then
    WARREN_TEST_RESULTS=$(mktemp -d)
    export WARREN_TEST_RESULTS
    trap 'finish $?' EXIT
fi

# Runs a command as the phase $2, which takes about $1 minutes on two cores with empty caches, and returns its exit
# code. The summary fails if any phase has. Bash ignores `set -e` in the command, which must return its failure itself.
phase() {
    local TIMEFORMAT='%R %U %S' times code=0
    times=$(mktemp "$WARREN_TEST_RESULTS/times.XXXXXX")
    say "$2 (up to about $1 min)"
    { time "${@:3}" 2>&3 || code=$?; } 3>&2 2>"$times"
    echo "$(tr , . <"$times") $code $2" >>"$WARREN_TEST_RESULTS/phases"
    return "$code"
}

# Notes that the tests $1 cannot run here, for the reason $2.
skip() { echo "$1: $2" >>"$WARREN_TEST_RESULTS/skipped"; }

# Runs `cargo test` without the lines of passed tests. The arguments must select the whole workspace, or at least
# ALL_FEATURES; otherwise dependencies get other features, and are built again. The array `cargo_prefix` may hold
# a command that runs cargo.
cargo_test() {
    ${cargo_prefix[@]+"${cargo_prefix[@]}"} cargo test --quiet --locked --no-fail-fast \
        --config "target.'cfg(unix)'.runner = ['$PWD/scripts/test-report', 'run']" "$@"
}

# These packages use all others. They have no library, so they add no tests to `--lib`.
ALL_FEATURES=(--package warren --package amqp-tests --package warren-simulation)
