"""Runs the programs in examples/, and reads from the documents what they should print."""

import os
import pathlib
import re
import subprocess
import sys
import textwrap

import pytest
from brokers import ROOT
from conftest import HOST, PORT

RUST_EXAMPLES = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug/examples"
URL = f"amqp://{HOST}:{PORT}"
# Maven runs too briefly to gain from the optimising compiler of the JVM, which would double its CPU time.
ENVIRONMENT = {"MAVEN_OPTS": "-XX:TieredStopAtLevel=1", **os.environ, "AMQP_URL": URL, "PYTHONUNBUFFERED": "1"}
TIMEOUT_S = 60
# pika 1.3 decodes timestamps with a function that Python has since deprecated. All other warnings fail a test.
OLD_PIKA_WARNING = "ignore:datetime.datetime.utcfromtimestamp:DeprecationWarning"


@pytest.fixture
def connection(dial):
    """A connection without heartbeats, because it cannot answer them while an example runs or is built."""
    return dial(heartbeat=0)


@pytest.fixture(autouse=True)
def clean(channel):
    """Deletes the queues and exchanges of the examples before and after each test."""

    def delete():
        for queue in ["hello", "greetings", "tea", "steeping", "ready", "payments", "payments.failed", "confirmed", "orders"]:
            channel.queue_delete(queue)
        for queue in ["events", "reminders", "shop.checks", "shipping", "steps", "work", "invoices", "traced", "warren.trace"]:
            channel.queue_delete(queue)
        for queue in ["paid", "tickets", "mail.welcome", "offers", "offers.expired", "outgoing", "orders.backlog", "sms"]:
            channel.queue_delete(queue)
        for queue in ["news.mail", "news.archive", "sales.billing", "sales.europe", "sales.audit", "square", "labels", "labels.failed"]:
            channel.queue_delete(queue)
        for queue in ["checkout.delay", "checkout.due"]:
            channel.queue_delete(queue)
        for index in range(6):
            channel.queue_delete(f"parcels-{index}")
        for exchange in ["kettle", "later", "shop", "expired", "parcels", "news", "sales", "checkout"]:
            channel.exchange_delete(exchange)

    delete()
    yield
    delete()


def newest_pika(name, *arguments):
    """Returns the command for an example in Python, with the pika of requirements.txt."""
    return [sys.executable, "-W", "error::DeprecationWarning", str(ROOT / f"examples/python/{name}.py"), *arguments]


def oldest_pika(name, *arguments):
    *python, script = newest_pika(name)
    return ["env", f"PYTHONPATH={old_pika_folder()}", *python, "-W", OLD_PIKA_WARNING, script, *arguments]


def old_pika_folder():
    return os.environ.get("WARREN_TEST_OLD_PIKA") or pytest.skip("WARREN_TEST_OLD_PIKA names no folder with pika 1.3")


def rust(name, *arguments):
    program = RUST_EXAMPLES / name
    if not program.exists():
        pytest.skip(f"{program} is not built")
    return [str(program), *arguments]


def output(command):
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, ""), "the example succeeds without warnings"
    return done.stdout.splitlines()


def check_times(lines, expected):
    """Each line is "TIME s: TEXT"; the texts come in this order and none is early."""
    found = [re.fullmatch(r"([\d.]+) s: (.*)", line).groups() for line in lines]
    assert [text for _, text in found] == [text for _, text in expected]
    for (time_s, text), (due_s, _) in zip(found, expected):
        assert float(time_s) >= due_s, f"{text} is early"


def shown(page, name):
    """Returns the output that a page shows below the command of an example."""
    text = (ROOT / "docs/guides" / f"{page}.md").read_text()
    return [line.strip() for line in re.search(rf"python/{name}\.py\n\n((?:    .+\n)+)", text)[1].splitlines()]


def blocks(page, heading):
    """Returns the indented blocks of a section, which are commands and their output."""
    section = (ROOT / f"{page}.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    prose = "".join(section.split("```")[::2])
    return [textwrap.dedent(block) for block in re.findall(r"(?<=\n\n)(?:    .+\n)+", prose)]


# These run a test once for each client. Its argument `example` returns the command for the name of an example.
with_pika = pytest.mark.parametrize("example", [oldest_pika, newest_pika])
with_pika_and_lapin = pytest.mark.parametrize("example", [oldest_pika, newest_pika, rust])
