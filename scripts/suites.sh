# The suites of tests, for scripts/test and scripts/check. Requires scripts/env.sh and scripts/phases.sh.

# scripts/test runs the unit tests of these crates, and these files of amqp-tests/python. scripts/check excludes exactly
# these lists, so a new crate or file is tested there without being named.
QUICK_CRATES=(warren-broker warren-protocol)
QUICK_PYTHON=(amqp-tests/python/test_{reliable_service,tutorials,confirms,consuming,delays,errors,mistakes,reply_to}.py)
# These long tests get a phase of their own, because they start several workers themselves.
RELEASED_EXAMPLES=amqp-tests/python/test_released_examples.py

# The tests of the protocol in which a cluster behaves differently from one node, with the reasons. Any other test that fails in
# test_protocol_through_cluster shows a fault.
CLUSTER_DIFFERENCES=(
    # A replicated queue stores every message, so it treats a transient message like a persistent one: the message is kept if
    # it is undeliverable, and its deduplication ID is durable.
    dead_letters::undeliverable::transient_messages_and_those_that_users_drop_on_purpose_are_only_counted
    publishers::ways::a_persistent_message_is_no_duplicate_of_a_transient_one
)

# This test records the answers of a real RabbitMQ, with which the others compare; scripts/conformance runs it.
selection=(--skip differential::rabbitmq_gives_the_recorded_answers)
[ -z "${WARREN_TEST_LONG:-}" ] || selection+=(--include-ignored)

cores=$(count_cores)
# More tests at once would wait for the disk, and take gigabytes of memory.
[ "$cores" -le 8 ] || cores=8

# Builds the program under test unless one is given.
build_program() { [ -n "${WARREN_TEST_BIN:-}" ] || phase 15 "building the program, unless scripts/run has" build_warren --quiet; }

# Sets WARREN_TEST_BIN to the path of the program under test, and also WARREN_BIN for the examples.
name_program() {
    WARREN_TEST_BIN=${WARREN_TEST_BIN:-$(absolute_path "$CARGO_TARGET_DIR/$WARREN_PROFILE/warren")}
    export WARREN_TEST_BIN WARREN_BIN=$WARREN_TEST_BIN
}

ensure_program() {
    build_program || exit
    name_program
}

# Runs $1 tests of amqp-tests at a time. The other arguments select them.
test_program() { cargo_test --workspace --test amqp -- --test-threads "$1" "${selection[@]}" "${@:2}"; }

# Runs the tests of clusters. Partitions need network namespaces and full disks need mounts, which only root may create.
# Other users get a user namespace in which they are root, if the system allows that; otherwise those tests are skipped.
test_clusters() {
    # shellcheck disable=SC2016
    local sandbox=(unshare --map-root-user --net --mount sh -c 'ip link set lo up && mount -t tmpfs tmpfs /run && exec "$@"' sh)
    local PATH=$PATH:/usr/sbin:/sbin cargo_prefix=()
    [ "$(id -u)" = 0 ] || ! "${sandbox[@]}" true 2>/dev/null || cargo_prefix=("${sandbox[@]}")
    test_program $((2 * cores)) cluster:: --skip measurements::
}

# Runs the tests of the protocol again, each against a cluster, through a node that leads nothing. Their sizes are the small
# ones. amqp-tests/support/through_cluster.rs says how, and which tests are left out.
test_protocol_through_cluster() (
    local modules=(topology consumers publishers dead_letters delays policies differential connections)
    unset WARREN_TEST_LONG
    export WARREN_TEST_CLUSTER=1
    # The names of these modules also occur within cluster:: and management::.
    test_program $((2 * cores)) "${modules[@]/%/::}" --skip cluster:: --skip management:: --skip measurements:: \
        "${CLUSTER_DIFFERENCES[@]/#/--skip=}"
)

test_quick_units() {
    cargo_test "${QUICK_CRATES[@]/#/--package=}" "${ALL_FEATURES[@]}" --lib -- --test-threads $((2 * cores))
}

test_other_units() {
    cargo_test --workspace "${QUICK_CRATES[@]/#/--exclude=}" --lib --bins -- --test-threads $((2 * cores))
}

test_rules() { cargo_test --workspace --test tidy; }

# Runs the scenarios of the simulation against real processes, and the example of a test in Rust.
test_scenarios() { cargo_test --workspace --test simulation --test testing; }

test_fixed_seeds() { scripts/simulate --gate; }

# Real processes mostly wait, and simulated ones never do.
test_simulation() { together test_fixed_seeds test_scenarios; }

test_packages() {
    local log=$WARREN_TEST_RESULTS/packages.log
    [ "$(uname)" = Linux ] || return 0
    scripts/test-packages contents wrappers &>"$log" || { cat "$log" && return 1; }
}

# Runs two commands at the same time. As a pipeline, because Ctrl-C would not reach a job in the background.
together() { { "$1" >&3 | "$2"; } 3>&1; }

# Runs the tests that the arguments after $1 select with $1 workers, each with a broker of its own. The tests of one file
# share fixtures, so they get the same worker.
run_pytest() {
    "$WARREN_PYTHON" -m pytest -qq -r N --tb=short -o console_output_style=classic -p no:cacheprovider -p worker_broker \
        --numprocesses "$1" --dist loadfile --no-loadscope-reorder \
        --junitxml="$(mktemp "$WARREN_TEST_RESULTS/pytest.XXXXXX")" "${@:2}" 2>&1 |
        sed -E '/^(bringing up nodes)?[.sFE]*(bringing up nodes...)?$/d'
}

# Builds the examples in Rust, which tests in Python run. Not `--workspace`, because an example of the storage needs RocksDB.
build_examples() { cargo build --quiet --locked --package warren-examples "${ALL_FEATURES[@]}" --examples; }

build_black_box_tests() { cargo_test --workspace --test amqp --no-run && build_examples; }

test_python() { run_pytest $((2 * cores)) "$@"; }

test_quick_python() { test_python -m "not measurement" "${QUICK_PYTHON[@]}"; }

test_other_python() {
    test_python -m "not measurement" amqp-tests/python "${QUICK_PYTHON[@]/#/--ignore=}" --ignore="$RELEASED_EXAMPLES"
}

test_released_examples() { run_pytest 1 "$RELEASED_EXAMPLES"; }

test_web_ui() {
    if find_browser; then
        run_pytest $((cores + 1)) amqp-tests/ui "$@"
    else
        skip "the web UI" "it needs Chromium and chromedriver, which could not be installed"
    fi
}

test_measurements() {
    local code=0
    test_program 1 measurements:: || code=1
    run_pytest 1 amqp-tests/python -m measurement || code=1
    return "$code"
}

test_instructions() {
    # The budgets are those of one build for one kind of processor.
    [ "$(uname -sm)" = "Linux x86_64" ] && [ "$WARREN_TEST_BIN" -ef "$CARGO_TARGET_DIR/release/warren" ] || return 0
    if command -v valgrind >/dev/null || (install_packages valgrind); then
        "$WARREN_PYTHON" scripts/instructions "$WARREN_TEST_BIN"
    else
        skip "the budgets of instructions" "they need valgrind, which could not be installed"
    fi
}
