"""The programs of the README, "Getting started" and "Routing" print what those pages say, and notice a refused message."""

import os
import signal
import subprocess
import sys

import pytest
from brokers import PROGRAM, ROOT, eventually
from example_programs import ENVIRONMENT, OLD_PIKA_WARNING, TIMEOUT_S, blocks, check_times, old_pika_folder, output, rust, shown
from example_programs import clean, connection, newest_pika, oldest_pika, with_pika, with_pika_and_lapin  # noqa: F401
from test_http_api import ADDRESS, send


def test_the_oldest_pika_is_the_one_that_the_documents_name():
    command = ["env", f"PYTHONPATH={old_pika_folder()}", sys.executable, "-c", "import pika; print(pika.__version__)"]
    assert output(command)[0].startswith("1.3.")


@with_pika_and_lapin
def test_the_program_of_the_readme_delays_an_order(example, channel):
    confirmed, received = blocks("README", "A confirmed, delayed order")[-1].splitlines()
    # A busy machine may be a second late.
    assert output(example("delayed_order")) in ([confirmed, received], [confirmed, received.replace("2 s", "3 s")])
    assert channel.queue_declare("checkout.due", passive=True).method.message_count == 0, "the order was acknowledged"


@pytest.mark.parametrize("is_oldest", [True, False])
def test_the_test_of_the_readme_passes(is_oldest):
    """The plugin comes from its sources here. amqp-tests/packages tests it as an installed wheel."""
    folders = [str(ROOT / "testkits/python"), *([old_pika_folder()] if is_oldest else [])]
    command = ["env", f"PYTHONPATH={os.pathsep.join(folders)}", f"WARREN_BIN={PROGRAM}", sys.executable, "-m", "pytest", "-q"]
    command += ["-W", OLD_PIKA_WARNING] if is_oldest else []
    plugins = ["--disable-plugin-autoload", "-p", "warren_broker.plugin", "-p", "no:cacheprovider"]
    assert output([*command, *plugins, ROOT / "examples/python/test_unpaid_order.py"])[-1].startswith("1 passed in ")


@pytest.mark.parametrize(
    ("example", "name"),
    [(oldest_pika, "send"), (newest_pika, "send"), (rust, "first_queue"), (newest_pika, "delayed_order"), (rust, "delayed_order")],
)
def test_a_refused_message_is_not_reported_as_sent(example, name):
    api, policy = f"http://{ADDRESS}/api", '{"pattern": "^(hello|checkout)", "definition": {"max-length": 0, "overflow": "reject-publish"}}'
    assert send(f"curl -X PUT $api/policies/%2F/full -d '{policy}'", api)[0] in (201, 204)
    try:
        done = subprocess.run(example(name), env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)
    finally:
        send("curl -X DELETE $api/policies/%2F/full", api)
    assert (done.returncode, done.stdout) == (1, "") and "Nack" in done.stderr, done.stderr


def check_acknowledged():
    assert send("curl $api/queues/%2F/hello", f"http://{ADDRESS}/api")[1]["messages"] == 0


@with_pika
def test_messages_are_sent_and_received(example):
    assert output(example("send")) == [f"sent message {number}" for number in (1, 2, 3)]
    # A shell that runs the tests in the background ignores Ctrl-C, and programs inherit that.
    receiver = subprocess.Popen(
        example("receive"),
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    try:
        lines = [receiver.stdout.readline().strip() for _ in range(3)]
        assert lines == [f"received message {number}" for number in (1, 2, 3)]
        # Ctrl-C in the middle of the last acknowledgement can leave pika unable to close its connection.
        eventually(check_acknowledged)
        receiver.send_signal(signal.SIGINT)
        assert receiver.wait(TIMEOUT_S) == 0
    finally:
        receiver.kill()


def test_messages_are_sent_and_received_in_rust():
    sent, received = ([f"{word} message {number}" for number in (1, 2, 3)] for word in ("sent", "received"))
    assert output(rust("first_queue")) == sent + received


@with_pika_and_lapin
def test_delayed_messages_arrive_on_time(example):
    check_times(output(example("delay")), [(1, "green"), (2, "white"), (3, "black")])


@with_pika
def test_expired_messages_arrive_on_time(example):
    check_times(output(example("expiry")), [(1, "green"), (2, "white"), (3, "black")])


@with_pika
def test_failed_messages_are_retried_later_each_time(example):
    check_times(output(example("retry")), [(0, "attempt 1"), (1, "attempt 2"), (3, "attempt 3")])


@with_pika
def test_confirmed_messages_are_counted(example):
    assert output(example("confirm", "publish")) == ["1000 confirmed"]
    assert output(example("confirm", "count")) == ["1000 waiting"]


@with_pika
@pytest.mark.parametrize("name", ["subscribe", "topics", "rpc"])
def test_messages_are_routed_as_in_the_tutorial(example, name):
    assert output(example(name)) == shown("../tutorials/routing", name)
