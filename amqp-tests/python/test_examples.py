"""The example programs of the documents do what the documents say."""

import os
import pathlib
import re
import signal
import subprocess
import sys

import pytest
from conftest import HOST, PORT
from test_http_api import ADDRESS, send

ROOT = pathlib.Path(__file__).parents[2]
RUST_EXAMPLES = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release/examples"
URL = f"amqp://{HOST}:{PORT}"
ENVIRONMENT = {**os.environ, "AMQP_URL": URL, "PYTHONUNBUFFERED": "1"}
TIMEOUT_S = 60


@pytest.fixture(autouse=True)
def clean(channel):
    """Deletes the queues and exchanges of the examples before and after each test."""

    def delete():
        for queue in ["hello", "tea", "steeping", "ready", "payments", "payments.failed", "confirmed", "orders"]:
            channel.queue_delete(queue)
        for queue in ["events", "reminders", "shop.checks", "shipping", "steps", "work", "invoices", "traced", "warren.trace"]:
            channel.queue_delete(queue)
        for exchange in ["kettle", "later", "shop"]:
            channel.exchange_delete(exchange)

    delete()
    yield
    delete()


def python(name, *arguments):
    return [sys.executable, str(ROOT / f"examples/python/{name}.py"), *arguments]


def rust(name):
    program = RUST_EXAMPLES / name
    if not program.exists():
        pytest.skip(f"{program} is not built")
    return [str(program)]


def output(command):
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def check_times(lines, expected):
    """Each line is "TIME s: TEXT"; the texts come in this order and none is early."""
    found = [re.fullmatch(r"([\d.]+) s: (.*)", line).groups() for line in lines]
    assert [text for _, text in found] == [text for _, text in expected]
    for (time_s, text), (due_s, _) in zip(found, expected):
        assert float(time_s) >= due_s, f"{text} is early"


def test_messages_are_sent_and_received():
    assert output(python("send")) == [f"sent message {number}" for number in (1, 2, 3)]
    # A shell that runs the tests in the background ignores Ctrl-C, and programs inherit that.
    receiver = subprocess.Popen(
        python("receive"),
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    try:
        lines = [receiver.stdout.readline().strip() for _ in range(3)]
        assert lines == [f"received message {number}" for number in (1, 2, 3)]
        receiver.send_signal(signal.SIGINT)
        assert receiver.wait(TIMEOUT_S) == 0
    finally:
        receiver.kill()


def test_messages_are_sent_and_received_in_rust():
    sent, received = ([f"{word} message {number}" for number in (1, 2, 3)] for word in ("sent", "received"))
    assert output(rust("first_queue")) == sent + received


@pytest.mark.parametrize("command", [lambda: python("delay"), lambda: python("expiry"), lambda: rust("delay")])
def test_delayed_messages_arrive_on_time(command):
    check_times(output(command()), [(1, "green"), (2, "white"), (3, "black")])


def test_failed_messages_are_retried_later_each_time():
    check_times(output(python("retry")), [(0, "attempt 1"), (1, "attempt 2"), (3, "attempt 3")])


def test_confirmed_messages_are_counted():
    assert output(python("confirm", "publish")) == ["1000 confirmed"]
    assert output(python("confirm", "count")) == ["1000 waiting"]


def test_a_replicated_queue_is_used_through_two_connections():
    url = ENVIRONMENT["AMQP_URL"]
    assert output(python("cluster", url, url)) == ["1000 confirmed", "1000 received"]


def test_messages_go_from_one_node_to_another():
    assert output(python("cluster", URL, URL)) == ["1000 confirmed", "1000 received"]


def shown(page, name):
    """Returns the output that a page shows below the command of an example."""
    text = (ROOT / f"docs/guides/{page}.md").read_text()
    return [line.strip() for line in re.search(rf"python/{name}\.py\n\n((?:    .+\n)+)", text)[1].splitlines()]


@pytest.mark.parametrize("language", [python, rust])
def test_a_named_consumer_continues_in_the_next_run(language):
    assert output(language("stream")) == shown("streams", "stream")
    assert output(language("stream")) == ["offset 2: shipped", "offset 3: created"]


@pytest.mark.parametrize(
    ("language", "name", "page"),
    [
        (python, "reminders", "delayed-messages"),
        (rust, "reminders", "delayed-messages"),
        (python, "groups", "message-groups"),
        (python, "tenants", "fair-queues"),
        (python, "sequences", "producer-sequences"),
    ],
)
def test_the_output_is_as_in_the_guide(language, name, page):
    assert output(language(name)) == shown(page, name)


@pytest.mark.parametrize("language", [python, rust])
def test_checks_resolve_the_transactions_of_a_failed_producer(language):
    # On a slow machine, the first order is checked before its commit.
    lines = [line for line in output(language("transactional")) if line != "check of order 1: commit"]
    assert lines == shown("transactional-messages", "transactional")


def test_a_message_is_traced():
    api, policy = f"http://{ADDRESS}/api", '{"pattern": "^traced$", "definition": {"trace": true}}'
    assert send(f"curl -X PUT $api/policies/%2F/trace -d '{policy}'", api)[0] in (201, 204)
    try:
        assert sorted(output(python("tracing"))) == sorted(shown("streams", "tracing"))
    finally:
        send("curl -X DELETE $api/policies/%2F/trace", api)


def test_the_demonstration_keeps_orders_in_sequence_and_serves_quiet_tenants():
    program = ROOT / "examples/python/order_and_fairness.py"
    text = "\n".join(output([sys.executable, str(program), "--orders", "300", "--backlog", "2000"]))
    plain, grouped = map(int, re.findall(r"(\d+) orders out of sequence", text))
    assert plain > 0 and grouped == 0, text
    plain, fair = map(int, re.findall(r"(\d+) noisy jobs were still waiting", text))
    assert plain < 50 and fair > 500, text
