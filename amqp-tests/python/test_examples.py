"""The examples of the guides, and of the tutorials for other clients than pika and lapin, do what their pages say."""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request

import pytest
from brokers import PROGRAM, ROOT
from conftest import HOST, PORT
from example_programs import ENVIRONMENT, TIMEOUT_S, URL, blocks, check_times, newest_pika, output, shown
from example_programs import clean, connection, with_pika, with_pika_and_lapin  # noqa: F401 - fixtures and marks
from test_http_api import ADDRESS, send

# The first run of an example in another language downloads and compiles its client library.
FIRST_RUN_TIMEOUT_S = 500
# For each language, the commands that print the versions of its tools, with the versions that the examples require.
TOOLCHAINS = {
    "java": [("javac -version", (25, 0)), ("mvn --version", (3, 10))],
    "node": [("node --version", (26, 0)), ("npm --version", (11, 0))],
    "go": [("go version", (1, 27))],
}


@with_pika
def test_messages_go_from_one_node_to_another(example):
    assert output(example("cluster", URL, URL)) == ["1000 confirmed", "1000 received"]


@with_pika_and_lapin
def test_a_named_consumer_continues_in_the_next_run(example):
    assert output(example("stream")) == shown("streams", "stream")
    assert output(example("stream")) == ["offset 2: shipped", "offset 3: created"]


@with_pika_and_lapin
def test_reminders_are_cancelled_and_replaced(example):
    assert output(example("reminders")) == shown("delayed-messages", "reminders")


@with_pika
@pytest.mark.parametrize(
    ("name", "page"),
    [
        ("groups", "message-groups"),
        ("tenants", "fair-queues"),
        ("sequences", "producer-sequences"),
        ("outbox", "patterns"),
        ("peak", "patterns"),
        ("dead_letters", "dead-letters"),
    ],
)
def test_the_output_is_as_in_the_guide(example, name, page):
    assert output(example(name)) == shown(page, name)


@with_pika_and_lapin
def test_checks_resolve_the_transactions_of_a_failed_producer(example):
    # On a slow machine, the first order is checked before its commit.
    lines = [line for line in output(example("transactional")) if line != "check of order 1: commit"]
    assert lines == shown("transactional-messages", "transactional")


@with_pika_and_lapin
def test_a_peak_leaves_at_the_rate_of_its_queue(example):
    check_times(output(example("rate_limit")), [(number * 2 / 10, f"text {number}") for number in range(6)])


@with_pika_and_lapin
def test_three_workers_share_six_partitions(example):
    shell(blocks("docs/guides/partitions", "Example")[0].splitlines()[0])
    assert output(example("partitions")) == shown("partitions", "partitions")


@with_pika
def test_a_message_is_traced(example):
    api, policy = f"http://{ADDRESS}/api", '{"pattern": "^traced$", "definition": {"trace": true}}'
    assert send(f"curl -X PUT $api/policies/%2F/trace -d '{policy}'", api)[0] in (201, 204)
    try:
        assert sorted(output(example("tracing"))) == sorted(shown("tracing", "tracing"))
    finally:
        send("curl -X DELETE $api/policies/%2F/trace", api)


def test_the_demonstration_keeps_orders_in_sequence_and_serves_quiet_tenants():
    text = "\n".join(output(newest_pika("order_and_fairness", "--orders", "300", "--backlog", "2000")))
    plain, grouped = map(int, re.findall(r"(\d+) orders out of sequence", text))
    assert plain > 0 and grouped == 0, text
    plain, fair = map(int, re.findall(r"(\d+) noisy jobs were still waiting", text))
    assert plain < 50 and fair > 500, text


def shell(commands, folder=None, timeout_s=TIMEOUT_S):
    """Runs the commands of a page, with `warren` pointed at the broker under test, and returns the lines of output."""
    environment = {**ENVIRONMENT, "PATH": f"{PROGRAM.parent}{os.pathsep}{os.environ['PATH']}", "WARREN_NODE": f"http://{ADDRESS}"}
    done = subprocess.run(["bash", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True, timeout=timeout_s)
    assert done.returncode == 0, done.stdout + done.stderr
    # Some versions of Maven print codes that reset the colour.
    return [line.rstrip() for line in done.stdout.replace("\x1b[0m", "").splitlines()]


def eventually(command, expected):
    """Repeats a command that only reads, because the broker does some work after its reply."""
    end = time.monotonic() + TIMEOUT_S
    while (lines := shell(command)) != expected and time.monotonic() < end:
        time.sleep(0.1)
    assert lines == expected


def require_toolchain(language):
    for command, oldest in TOOLCHAINS[language]:
        printed = subprocess.run(command, shell=True, capture_output=True, text=True).stdout
        version = re.search(r"(\d+)(?:\.(\d+))?", re.sub(r"\x1b\[\d*m", "", printed))
        if not version or tuple(map(int, version.groups("0"))) < oldest:
            pytest.skip(f"the examples in {language} need {command.split()[0]} {oldest[0]}.{oldest[1]} or newer")


def test_the_tutorial_for_amqp_1_0_works_with_python():
    _, command, expected = blocks("docs/tutorials/amqp-1.0", "With Python")
    assert shell(command.replace("/tmp/amqp10/bin/python", sys.executable), ROOT) == expected.splitlines()


def test_a_worker_gets_the_readings_of_a_sensor_as_in_the_guide_for_mqtt():
    expected = blocks("docs/guides/mqtt", "Example")[-1].splitlines()
    with subprocess.Popen([PROGRAM, "server", "--temporary"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as broker:
        urls = json.loads(broker.stdout.readline())
        options = {"env": {**ENVIRONMENT, "AMQP_URL": urls["amqp_url"], "MQTT_URL": urls["mqtt_url"]}, "cwd": ROOT / "examples/mqtt"}
        with subprocess.Popen([sys.executable, "worker.py"], stdout=subprocess.PIPE, text=True, **options) as worker:
            try:
                lines = [worker.stdout.readline()]
                subprocess.run([sys.executable, "sensor.py"], check=True, timeout=TIMEOUT_S, **options)
                lines += [worker.stdout.readline() for _ in expected[1:]]
            finally:
                worker.kill()
    assert [line.strip() for line in lines] == expected


def test_the_tutorial_for_amqp_1_0_works_with_spring_boot(tmp_path):
    require_toolchain("java")
    shutil.copytree(ROOT / "examples/amqp10", tmp_path / "examples/amqp10")
    commands, expected = blocks("docs/tutorials/amqp-1.0", "With Spring Boot")
    lines = shell(f"export SPRING_AMQP_HOST={HOST} SPRING_AMQP_PORT={PORT}; {commands}", tmp_path, FIRST_RUN_TIMEOUT_S)
    assert [line for line in lines if line.startswith("received")] == expected.splitlines()


@pytest.mark.parametrize("language", TOOLCHAINS)
def test_the_tutorial_of_another_language_works(language, tmp_path, channel):
    require_toolchain(language)
    # In a copy, so that the builds leave nothing in the repository.
    folder = shutil.copytree(ROOT / "examples" / language, tmp_path / "examples" / language)

    commands, expected = blocks(f"docs/tutorials/{language}", "A first queue")
    lines = shell(commands, tmp_path, FIRST_RUN_TIMEOUT_S)
    for word in ("sent", "received"):
        assert [line for line in lines if line.startswith(word)] == re.findall(f"{word}.*", expected)

    commands, _ = blocks(f"docs/tutorials/{language}", "A delay")
    check_times(shell(commands, folder, FIRST_RUN_TIMEOUT_S), [(1, "green"), (2, "white"), (3, "black")])
    for queue in ("hello", "tea"):
        assert channel.queue_declare(queue, passive=True).method.message_count == 0, "all messages were acknowledged"


@pytest.mark.parametrize(
    ("page", "clean_up"),
    [
        ("change-a-queue", "warren delete queue quotes --yes"),
        ("policies", "warren delete policy short"),
        ("shovels", "warren delete parameter shovel to-paris; warren delete vhost paris --yes"),
        ("federation", "warren delete vhost paris --yes; warren delete vhost oslo --yes"),
        ("undeliverable-messages", "warren undeliverable delete --source offers --yes"),
    ],
    ids=["alter", "policies", "shovels", "sites", "undeliverable"],
)
def test_the_commands_of_a_guide_print_what_it_shows(page, clean_up):
    steps = blocks(f"docs/guides/{page}", "Example")
    assert steps
    try:
        for commands, expected in zip(steps[::2], steps[1::2]):
            *changes, listing = commands.splitlines()
            shell("\n".join(changes))
            eventually(listing, expected.splitlines())
    finally:
        shell(clean_up)


def test_celery_runs_a_task_as_in_its_guide(channel):
    # The environment of the tests has the packages of the guide.
    steps = [block.replace("/tmp/celery/bin", os.path.dirname(sys.executable)) for block in blocks("docs/guides/celery", "Example")]
    _, worker, call, expected = steps
    worker = subprocess.Popen(worker.split(), cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.DEVNULL, start_new_session=True)
    try:
        assert shell(call, ROOT, 2 * TIMEOUT_S) == expected.splitlines()
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        channel.queue_delete("celery")


def test_the_policy_for_retries_delays_a_failed_message(channel, fetch):
    channel.queue_declare("payments", durable=True, arguments={"x-queue-type": "quorum"})
    try:
        shell(blocks("docs/guides/patterns", "Retries")[0])
        channel.basic_publish("", "payments", b"42 euros")
        method, _, _ = fetch("payments", auto_ack=False)
        start = time.monotonic()
        channel.basic_nack(method.delivery_tag)
        method, _, _ = fetch("payments", auto_ack=False)
        assert time.monotonic() - start > 0.99
        channel.basic_reject(method.delivery_tag, requeue=False)
        assert fetch("payments.failed")[2] == b"42 euros"
    finally:
        shell("warren delete policy retries")


def test_a_backlog_is_moved_aside_and_back(channel):
    channel.confirm_delivery()
    channel.queue_declare("orders", durable=True)
    for _ in range(10):
        channel.basic_publish("", "orders", b"old")
    printed = "\n".join(shell("".join(blocks("docs/guides/patterns", "Working off a backlog"))))
    assert printed.count("10 of 10") == 2, printed
    assert channel.queue_declare("orders", passive=True).method.message_count == 10


def test_the_user_for_keda_reads_the_length_of_a_queue(channel, fetch, until):
    manifest = (ROOT / "examples/kubernetes/keda.yaml").read_text()
    assert manifest in (ROOT / "docs/guides/patterns.md").read_text()
    login = base64.b64encode(re.search(r"http://(.+)@", manifest)[1].encode()).decode()
    request = urllib.request.Request(f"http://{ADDRESS}/api/queues/%2F/orders", headers={"authorization": f"Basic {login}"})

    def counts():
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            queue = json.load(response)
        return (queue["messages"], queue["messages_ready"], queue["messages_unacknowledged"])

    channel.queue_declare("orders", durable=True, arguments={"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000})
    for _ in range(3):
        channel.basic_publish("", "orders", b"")
    channel.basic_nack(fetch("orders", auto_ack=False)[0].delivery_tag)
    fetch("orders", auto_ack=False)
    try:
        shell(blocks("docs/guides/patterns", "Autoscaling with KEDA")[0])
        # One message is ready, one is unacknowledged, and one waits for its retry.
        until(lambda: counts() == (3, 1, 1) or None)
    finally:
        shell("warren delete user keda --yes")
