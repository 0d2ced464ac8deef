"""Each incident gives exactly its finding within a minute, and the advised remedy ends it. Ordinary loads give none.

Findings need time, so all incidents and ordinary loads run at once, on one node and in a cluster side by side. In the
cluster the queues are declared through the first node, consumers use the third, and the operator uses the second.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import subprocess
import sys
import threading
import time

import pika
import pytest
from brokers import Brokers, eventually

pytest.importorskip("celery")

QUORUM = {"x-queue-type": "quorum"}


class Stage:
    """Runs the clients of the incidents. Each of them ends when its name is stopped."""

    def __init__(self, brokers):
        self.brokers, self.channel = brokers, brokers.channel()
        self.stopped, self.threads = set(), []

    def queue(self, name, arguments=None, messages=0):
        self.channel.queue_declare(name, durable=True, arguments=arguments)
        for _ in range(messages):
            self.publish("", name)

    def publish(self, exchange, key, headers=None, body=b"x"):
        self.channel.basic_publish(exchange, key, body, pika.BasicProperties(headers=headers))

    def background(self, name, prepare):
        """Repeats the step that `prepare` returns for a new channel."""
        channel = self.brokers.channel(2, name)
        step = prepare(channel)

        def run():
            with contextlib.suppress(pika.exceptions.AMQPError):
                while name not in self.stopped:
                    step()
                channel.connection.close()

        self.threads.append((name, threading.Thread(target=run, daemon=True)))
        self.threads[-1][1].start()

    def repeat(self, name, pause, action):
        self.background(name, lambda channel: lambda: (action(channel), channel.connection.sleep(pause)))

    def feed(self, queue, pause):
        self.repeat(f"feeds {queue}", pause, lambda channel: channel.basic_publish("", queue, b"x"))

    def consume(self, name, queue, settle="basic_ack", pause=0, prefetch=1, arguments=None):
        def on_message(channel, method, *_):
            time.sleep(pause)
            if settle:
                getattr(channel, settle)(method.delivery_tag)

        def prepare(channel):
            channel.basic_qos(prefetch_count=prefetch)
            channel.basic_consume(queue, on_message, arguments=arguments)
            return lambda: channel.connection.process_data_events(0.2)

        self.background(name, prepare)

    def stop(self):
        self.stopped.update(name for name, _ in self.threads)
        for _, thread in self.threads:
            thread.join(20)


def stage_incidents(stage):
    """Returns the kind and object of each expected finding, with a text in it and its remedy."""
    run, channel = stage.brokers.run, stage.channel

    def advised(finding):
        run(finding["command"])

    stage.queue("jobs", QUORUM)
    stage.consume("billing-7", "jobs", settle=None, prefetch=5)
    stage.consume("billing-8", "jobs")
    stage.feed("jobs", 0.1)

    stage.queue("images", messages=1)
    stage.consume("resizer", "images", settle="basic_nack", pause=0.05)

    def serve_and_fail(channel):
        channel.basic_consume("orphans", lambda *_: None)
        for _ in range(3):
            channel.basic_publish("", "orphans", b"x")
        stage.stopped.add("fails")

    stage.queue("orphans", QUORUM)
    stage.repeat("fails", 0, serve_and_fail)

    def redeclare(_):
        with stage.brokers.channel(2).connection as connection, contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
            connection.channel().queue_declare("images", durable=False)

    stage.repeat("redeclares", 1, redeclare)
    stage.repeat("delays", 1, lambda it: it.basic_publish("", "rejects", b"", pika.BasicProperties(headers={"x-delay": 9})))

    stage.queue("bursts", {"x-max-length": 10})
    stage.consume("takes bursts", "bursts", pause=0.02)
    stage.repeat("sends bursts", 3, lambda it: [it.basic_publish("", "bursts", b"x") for _ in range(100)])

    stage.queue("imports")
    stage.background("importer", lambda it: rejecting(it, "imports"))
    stage.feed("imports", 0.5)

    channel.exchange_declare("failures", "direct")
    # Not durable, because a replicated queue stores even transient messages, and their dead letters would be kept.
    channel.queue_declare("notices", arguments={"x-dead-letter-exchange": "failures"})
    stage.queue("notices.dead")
    channel.queue_bind("notices.dead", "failures", "dead")
    stage.repeat("expires", 1, lambda it: it.basic_publish("", "notices", b"", pika.BasicProperties(expiration="0")))

    # This backlog is at its steady length from the start, so only the expiries give a finding.
    stage.queue("quotes", {"x-message-ttl": 10_000}, messages=50)
    stage.consume("trader", "quotes", pause=1)
    stage.feed("quotes", 0.2)

    stage.queue("reports", {"x-max-length": 100_000})
    stage.consume("reporter", "reports", pause=0.2)
    stage.feed("reports", 0.08)

    channel.exchange_declare("orders", "topic", durable=True)
    stage.queue("refunds")
    channel.queue_bind("refunds", "orders", "order.refund.*")
    stage.publish("orders", "order.refunded.eu")

    stage.queue("payments", {"x-dead-letter-exchange": "ordrs"})
    channel.exchange_declare("events", "direct", durable=True, arguments={"alternate-exchange": "rest"})

    stage.queue("mails", {**QUORUM, "x-delivery-limit": 0}, messages=1)
    stage.consume("mailer", "mails", settle="basic_reject")

    stage.queue("outbox", messages=3)
    ends = '"src-uri": "amqp://", "src-queue": "outbox", "dest-uri": "amqp://127.0.0.1:1", "dest-queue": "inbox"'
    run(f"warren set parameter shovel abroad '{{{ends}}}'")
    run("""warren set parameter federation-upstream oslo '{"uri": "amqp://127.0.0.1:1"}'""")
    run("""warren set policy from-oslo '^amq.match$' '{"federation-upstream": "oslo"}'""")

    checks = {"x-transaction-timeout": 1, "x-transaction-check-interval": 100, "x-transaction-check-max": 1}
    stage.queue("checks")
    stage.consume("ignores checks", "checks")
    channel.exchange_declare("shop", "fanout", durable=True, arguments={"x-transaction-check-queue": "checks", **checks})
    channel.queue_bind("refunds", "shop")
    stage.publish("shop", "", {"x-transaction-action": "prepare", "x-transaction-id": "7"})

    def publish_invoice(number):
        stage.publish("", "invoices", {"x-producer-name": "billing", "x-sequence-number": number})

    stage.queue("invoices", {**QUORUM, "x-producer-sequences": "detect-gaps"})
    stage.consume("books", "invoices")
    publish_invoice(1)
    publish_invoice(3)

    stage.queue("accounts", {"x-message-group-property": "routing_key"})
    stage.consume("holds a group", "accounts", settle=None, prefetch=2)
    frames = [
        pika.frame.Method(channel.channel_number, pika.spec.Basic.Publish(routing_key="accounts")),
        pika.frame.Header(channel.channel_number, 0, pika.BasicProperties()),
    ]
    # A million calls of basic_publish would take a minute.
    channel.connection._impl._adapter_emit_data(b"".join(frame.marshal() for frame in frames) * 1_000_010)

    stage.queue("history", {"x-queue-type": "stream", "x-max-length-bytes": 100_000})
    run("warren offsets set history audit first")
    for _ in range(85):
        stage.publish("", "history", body=b"x" * 1000)

    stage.queue("sessions", {"x-message-tll": 1000})
    run("""warren set policy federate '^far$' '{"federation-upstream": "olso"}'""")

    def connect_and_publish(_):
        with stage.brokers.channel(2, "webshop").connection as connection:
            connection.channel().basic_publish("", "refunds", b"x")

    stage.consume("refunder", "refunds")
    stage.repeat("connects", 0.3, connect_and_publish)
    stage.repeat("declares", 0.3, lambda it: (it.queue_declare("refunds", durable=True), it.basic_publish("", "refunds", b"x")))

    def declare_and_bind(finding, exchange):
        advised(finding)
        run(f"warren declare binding {exchange} refunds")

    def repair_and_retry(finding):
        stage.stopped.add("mailer")
        eventually(lambda: assert_consumers(stage.brokers, "mails", 0))
        stage.consume("new mailer", "mails")
        advised(finding)

    def add_consumers(finding):
        for number in range(int(re.search(r"(\d+) more consumer", finding["remedy"])[1]) + 1):
            stage.consume(f"reporter {number}", "reports", pause=0.2)

    return {
        ("stuck_consumer", "jobs"): ("'billing-7'", advised),
        ("redelivery_loop", "images"): ("was requeued", advised),
        ("no_consumers", "orphans"): ("3 messages", lambda _: stage.consume("adopts", "orphans")),
        ("refused_request", "guest"): ("inequivalent arg 'durable'", lambda _: stage.stopped.add("redeclares")),
        ("ignored_delay", "guest"): ("sets x-delay", lambda _: stage.stopped.add("delays")),
        ("rejected_messages", "imports"): ("reject 100 %", lambda it: stage.stopped.add("feeds imports") or advised(it)),
        ("unconsumed_messages", "bursts"): ("dropped by the length limit", lambda _: stage.stopped.add("sends bursts")),
        ("growing_backlog", "reports"): ("will reach its length limit", add_consumers),
        ("unroutable", "orders"): ("'order.refund.*' to queue 'refunds' nearly matches", advised),
        ("dead_end", "payments"): ("Did you mean 'orders'?", lambda finding: declare_and_bind(finding, "ordrs")),
        ("dead_end", "notices"): ("recently dropped", lambda _: stage.stopped.add("expires") or run("warren delete queue notices")),
        ("unconsumed_messages", "quotes"): ("expire before a consumer", lambda _: stage.consume("fast trader", "quotes")),
        ("dead_end", "events"): ("does not exist", lambda finding: declare_and_bind(finding, "rest")),
        ("undeliverable", "mails"): ("too often", repair_and_retry),
        ("stuck_shovel", "abroad"): ("127.0.0.1:1", lambda _: run("warren delete parameter shovel abroad; warren purge outbox")),
        ("stuck_federation_link", "amq.match"): ("127.0.0.1:1", lambda _: run("warren delete policy from-oslo")),
        ("transactions_in_doubt", "shop"): ("1 message", lambda _: run("warren transactions commit shop 7")),
        ("sequence_gap", "invoices"): ("1 sequence number", lambda _: publish_invoice(2)),
        ("stalled_group", "accounts"): ("Group 'accounts'", lambda _: run("warren delete queue accounts")),
        ("stream_overrun", "history"): ("consumer 'audit'", lambda _: run("warren offsets delete history audit")),
        ("ineffective_setting", "sessions"): ("Did you mean 'x-message-ttl'?", lambda _: run("warren delete queue sessions")),
        ("ineffective_setting", "federate"): ("matches no upstream", lambda _: run("warren delete policy federate")),
        ("connection_per_message", "guest"): ("'webshop'", lambda _: stage.stopped.add("connects")),
        ("declaration_per_message", "guest"): ("'declares'", lambda _: stage.stopped.add("declares")),
    }


def rejecting(channel, queue):
    channel.basic_consume(queue, lambda _, method, *__: channel.basic_reject(method.delivery_tag, requeue=False))
    return lambda: channel.connection.process_data_events(0.2)


def assert_consumers(brokers, queue, count):
    assert brokers.api(f"queues/%2F/{queue}")["consumers"] == count


def stage_ordinary_loads(stage):
    """Each of these resembles an incident."""
    channel = stage.channel
    # Long jobs with a backlog that shrinks.
    stage.queue("videos", messages=20)
    for name in ["encoder 1", "encoder 2"]:
        stage.consume(name, "videos", pause=12, prefetch=4)
    # A queue that delays messages, and one that keeps rejected ones.
    stage.queue("rejects")
    stage.queue("tasks", {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "rejects"})
    stage.queue("in a day", {"x-message-ttl": 86_400_000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "tasks"})
    stage.feed("in a day", 0.2)
    stage.publish("", "tasks")
    channel.basic_reject(eventually(lambda: fetch(channel, "tasks")).delivery_tag, requeue=False)
    # Polling, retries with a delay, and a stream without readers.
    stage.queue("polled", messages=1000)
    stage.repeat("polls", 1, lambda it: it.basic_get("polled", auto_ack=True))
    stage.queue("hooks", {"x-delayed-retry-type": "all", "x-delayed-retry-min": 2000}, messages=1)
    stage.consume("calls hooks", "hooks", settle="basic_nack")
    stage.queue("archive", {"x-queue-type": "stream", "x-max-age": "7D"}, messages=100)
    # Log lines that no subscriber wants, and a reply for a client that has gone.
    channel.exchange_declare("logs", "topic")
    channel.queue_bind(channel.queue_declare("", exclusive=True).method.queue, "logs", "*.critical")
    stage.publish("logs", "kern.info")
    stage.publish("", "amq.gen-JzTY20BRgKO-HjmUJj0wLg")
    # Remote procedure calls with direct replies.
    stage.queue("rpc")

    def serve(channel):
        reply = lambda channel, _, properties, body: channel.basic_publish("", properties.reply_to, body)
        channel.basic_consume("rpc", reply, auto_ack=True)
        return lambda: channel.connection.process_data_events(0.2)

    def call(channel):
        channel.basic_consume("amq.rabbitmq.reply-to", lambda *_: None, auto_ack=True)
        properties = pika.BasicProperties(reply_to="amq.rabbitmq.reply-to")
        return lambda: (channel.basic_publish("", "rpc", b"x", properties), channel.connection.sleep(0.1))

    stage.background("serves", serve)
    stage.background("calls", call)


def fetch(channel, queue):
    method = channel.basic_get(queue)[0]
    assert method
    return method


@contextlib.contextmanager
def celery(brokers):
    """Runs two workers and a client. Yields the file to which the client adds a line for each result."""
    worker = [sys.executable, "-B", "-m", "celery", "-A", "celery_tasks", "worker", "--pool", "threads", "-c", "2", "-n"]
    commands = [[*worker, "one"], [*worker, "two"], [sys.executable, "-B", "celery_tasks.py"]]
    options = {"cwd": pathlib.Path(__file__).parent, "env": {**os.environ, "CELERY_TEST_URL": brokers.url() + "/"}}
    with open(brokers.folder / "celery.log", "w") as log:
        processes = [subprocess.Popen(command, stdout=log, stderr=log, **options) for command in commands]
    try:
        yield brokers.folder / "celery.log"
    finally:
        for process in processes:
            process.kill()
            process.wait()


def findings(brokers, allowed, user="guest"):
    """Returns the findings except notes, by kind and object. One that is not allowed fails the test, even if it does not last."""
    found = {(it["kind"], it["object"]["name"]): it for it in brokers.api("findings", user) if it["severity"] != "note"}
    if unexpected := [finding for key, finding in found.items() if key not in allowed]:
        pytest.fail(f"false alarm: {unexpected}")
    return found


def await_findings(brokers, wanted, allowed, seconds):
    def attempt():
        found = findings(brokers, allowed)
        if set(found) != set(wanted):
            time.sleep(1)
        assert set(found) == set(wanted)
        return found

    return eventually(attempt, seconds)


def check_all_views(brokers, expected):
    report = brokers.run("warren doctor", code=5)
    assert all(text in report for text, _ in expected.values()), report
    counts = re.findall(r'warren_findings\{kind="(\w+)",severity="\w+"\} [1-9]', brokers.metrics())
    assert set(counts) == {kind for kind, _ in expected}
    assert "warren doctor" in brokers.run("warren health")
    assert "no consumer" in brokers.run("warren why orphans")
    brokers.run("warren declare user ann --new-password ann --tags management")
    assert findings(brokers, [], "ann") == {}
    brokers.run("warren set permissions ann '^$' '^$' '^$'")
    hidden = {"undeliverable", "refused_request", "ignored_delay", "connection_per_message", "declaration_per_message"}
    assert set(findings(brokers, expected, "ann")) == {key for key in expected if key[0] not in hidden}
    brokers.run("""warren set global-parameter ignored-findings '{"no_consumers": "^orph"}'""")
    # A busy node rests for up to ten seconds between two examinations, and answers with the last one meanwhile.
    await_findings(brokers, set(expected) - {("no_consumers", "orphans")}, expected, 40)
    brokers.run("warren delete global-parameter ignored-findings")


def play(folder, nodes):
    with Brokers(folder, nodes) as brokers, celery(brokers) as results:
        stage = Stage(brokers)
        try:
            stage_ordinary_loads(stage)
            expected = stage_incidents(stage)
            stage.channel.confirm_delivery()
            found = await_findings(brokers, expected, expected, 90)
            check_all_views(brokers, expected)
            for key, (_, remedy) in expected.items():
                remedy(found[key])
            await_findings(brokers, [], expected, 40)
            assert "Nothing needs attention." in brokers.run("warren doctor")
            assert results.read_text().count("done") > 40
        finally:
            stage.stop()


def assert_folded(report):
    assert report.count("NOTE") == 1 and "NOTE: 350 queues (no_consumers" in report, report


def lose_a_node(folder):
    with Brokers(folder, 3) as brokers:
        channel = brokers.channel(2)
        for queue in ["served", *(f"unused {number}" for number in range(350))]:
            channel.queue_declare(queue, durable=True, arguments=QUORUM)
            channel.queue_bind(queue, "amq.fanout")
        channel.basic_consume("served", lambda *_: None)
        down, unserved = [("node_down", "node3")], [("no_consumers", "served")]
        brokers.kill(2)
        await_findings(brokers, down, down, 5)
        brokers.channel().basic_publish("amq.fanout", "", b"x")
        # The consumer has gone with its node. The other queues have never had one.
        await_findings(brokers, down + unserved, down + unserved, 60)
        eventually(lambda: assert_folded(brokers.run("warren doctor", code=5)))
        brokers.run("warren delete queue served")
        brokers.start(2)
        await_findings(brokers, [], down + unserved, 60)


@pytest.mark.measurement
@pytest.mark.timeout(300)
def test_incidents_are_found_and_ordinary_loads_are_not(tmp_path):
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        plays = [pool.submit(play, tmp_path / str(nodes), nodes) for nodes in [1, 3]]
        for done in [*plays, pool.submit(lose_a_node, tmp_path / "lost")]:
            done.result()
