"""The tools with which operators look at queues, exchanges and clients, on one node and through another node."""

import json
import time

import pika
import pytest
from brokers import Brokers, await_reason, eventually, fill


@pytest.fixture(scope="module", params=[1, 3], ids=["single", "cluster"])
def brokers(request, tmp_path_factory):
    with Brokers(tmp_path_factory.mktemp("brokers"), request.param) as started:
        yield started


@pytest.fixture
def channel(brokers):
    channel = brokers.channel(2, "worker-1")
    channel.confirm_delivery()
    yield channel
    if channel.connection.is_open:
        channel.connection.close()


def test_a_queue_says_what_it_is_waiting_for(brokers, channel):
    fill(channel, "plain", count=0)
    await_reason(brokers, "plain", None)
    fill(channel, "plain")
    await_reason(brokers, "plain", "no_consumers")
    assert 'warren_queue_waiting{vhost="/",queue="plain",reason="no_consumers"} 1' in brokers.metrics("/per-object")
    brokers.run("warren pause plain")
    await_reason(brokers, "plain", "paused")
    assert "warren resume" in brokers.run("warren list queues --filter plain")
    brokers.run("warren resume plain")
    channel.basic_qos(prefetch_count=2)
    channel.basic_consume("plain", lambda *_: None, consumer_tag="tag")
    assert await_reason(brokers, "plain", "prefetch")["consumer_tag"] == "tag"
    eventually(lambda: assert_in("The slowest is 'worker-1'", brokers.run("warren why plain")))

    fill(channel, "retried", {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000}, count=1)
    channel.basic_consume("retried", lambda channel, method, *_: channel.basic_nack(method.delivery_tag))
    channel.connection.sleep(0.5)
    assert await_reason(brokers, "retried", "retry_delay")["count"] == 1

    for queue, arguments, reason in [
        ("grouped", {"x-message-group-property": "routing_key"}, "message_groups"),
        ("fair", {"x-tenant-property": "routing_key", "x-tenant-max-unacked": 1}, "tenant_max_unacked"),
    ]:
        fill(channel, queue, arguments)
        channel.basic_consume(queue, lambda *_: None)
        await_reason(brokers, queue, reason)

    fill(channel, "unread", count=60, body=b"x" * 1_000_000)
    deaf = brokers.channel(2)
    deaf.basic_consume("unread", lambda *_: None, auto_ack=True)
    await_reason(brokers, "unread", "slow_client")
    brokers.run("warren delete queue unread")


def assert_in(part, text):
    assert part in text


def test_a_queue_says_that_it_is_waiting_for_a_majority(tmp_path):
    with Brokers(tmp_path, 3) as brokers:
        channel = brokers.channel(1)
        fill(channel, "replicated")
        # A transient queue stays on its node, and so needs no majority.
        channel.queue_declare("source", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "replicated"})
        channel.basic_publish("", "source", b"x")
        brokers.kill(2)
        tag = channel.basic_get("source")[0].delivery_tag
        brokers.kill(0)
        await_reason(brokers, "replicated", "leader")
        channel.basic_reject(tag, requeue=False)
        assert await_reason(brokers, "source", "dead_letters")["count"] == 1


def test_a_route_is_shown_without_publishing(brokers, channel):
    channel.exchange_declare("in", "topic", arguments={"alternate-exchange": "others"})
    channel.exchange_declare("others", "headers")
    channel.exchange_bind("others", "in", "report.#")
    fill(channel, "eu", count=0)
    fill(channel, "pdf", count=0)
    channel.queue_bind("eu", "in", "*.eu")
    channel.queue_bind("eu", "in", "*.asia")
    channel.queue_bind("pdf", "others", "", {"format": "pdf"})
    assert brokers.run("warren route in report.eu -H format=pdf").splitlines() == [
        "exchange 'in' (topic)",
        "  '*.eu' -> queue 'eu'",
        "  'report.#' -> exchange 'others'",
        "exchange 'others' (headers)",
        """  '' {"format":"pdf"} -> queue 'pdf'""",
        "The message would reach: eu, pdf",
    ]
    missed = brokers.run("warren route in order.Asia", code=4)
    assert "nearly matches: '*.asia' -> queue 'eu'" in missed and "-> alternate exchange 'others'" in missed
    assert brokers.run("warren route '' eu -o tsv") == "eu\n"
    assert channel.basic_get("eu")[0] is None


def test_tail_shows_messages_and_changes_no_route(brokers, channel):
    channel.exchange_declare("front", "fanout")
    channel.exchange_declare("watched", "topic")
    channel.exchange_bind("watched", "front")
    fill(channel, "expiring", {"x-message-ttl": 0, "x-dead-letter-exchange": "watched", "x-dead-letter-routing-key": "a.dead"}, 0)
    fill(channel, "kept", count=0)
    channel.queue_bind("kept", "watched", "a.bound")
    channel.basic_publish("watched", "a.bound", b"early")
    tail = brokers.shell("warren tail watched 'a.*' --count 4 --output json")
    assert "Watching" in tail.stdout.readline()
    channel.basic_publish("watched", "a.bound", b"early")
    channel.basic_publish("watched", "b.other", b"filtered")
    with pytest.raises(pika.exceptions.UnroutableError):
        channel.basic_publish("watched", "a.lost", b"lost", mandatory=True)
    channel.basic_publish("front", "a.bound", b"passing")
    channel.basic_publish("", "expiring", b"dead")
    shown = [json.loads(tail.stdout.readline()) for _ in range(4)]
    assert sorted((it["payload"], it["routed"]) for it in shown) == [("dead", False), ("early", True), ("lost", False), ("passing", True)]
    assert tail.wait(20) == 0
    assert channel.queue_declare("kept", passive=True).method.message_count == 3
    brokers.run("warren declare user bob --new-password bob --tags management && warren set permissions bob '' '' '^kept$'")
    assert "not allowed" in brokers.run("warren tail watched -u bob -p bob", code=2)


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_a_poison_message_is_counted_and_moved_while_it_is_delivered(brokers, channel, kind):
    queue, parked = f"poisoned-{kind}", f"parked-{kind}"
    fill(channel, queue, {"x-queue-type": kind}, count=1, body=b"poison")
    fill(channel, queue, {"x-queue-type": kind}, count=1, body=b"good")
    fill(channel, parked, count=0)
    channel.basic_qos(prefetch_count=1)
    deliveries = channel.consume(queue, inactivity_timeout=20)
    for _ in range(5):
        channel.basic_nack(next(deliveries)[0].delivery_tag)
    held, properties, _ = next(deliveries)
    assert (properties.headers or {}).get("x-delivery-count") == (5 if kind == "quorum" else None)
    [shown] = json.loads(brokers.run(f"warren peek {queue} --text poison -o json"))
    assert (shown["state"], shown["redelivered"], shown["delivery_count"]) == ("unacknowledged", True, 5)
    assert "1 of 1" in brokers.run(f"warren move {queue} {parked} --id {shown['id']}")
    channel.basic_nack(held.delivery_tag)
    assert next(deliveries)[2] == b"good"
    assert "delivered, but not yet acknowledged" in brokers.run(f"warren move {queue} {parked}")
    assert [channel.basic_get(parked)[2], channel.basic_get(parked)[2]] == [b"poison", None]


def test_clients_are_listed_and_closed_by_their_names(brokers, channel):
    fill(channel, "named")
    named = brokers.channel(2, "mailer")
    named.basic_consume("named", lambda *_: None)
    time.sleep(1)

    def attempt():
        [consumer] = json.loads(brokers.run("warren list consumers --filter mailer -o json"))
        assert consumer["messages_unacknowledged"] == 3 and consumer["oldest_unacknowledged_age_ms"] >= 500

    eventually(attempt)
    assert "mailer" in brokers.run("warren list channels")
    assert brokers.api("connections?page=1&name=mailer")["filtered_count"] == 1
    assert " ago" in brokers.run("warren list connections --columns connected_at")
    assert "MiB" in brokers.run("warren list nodes")
    assert "did you mean 'messages'?" in brokers.run("warren list queues --columns name,mesages", code=1)
    brokers.run("warren list queues --filter '^none$' --columns tenants.count,arguments.x-any")
    brokers.run("warren close connection mailer")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
        named.connection.sleep(20)


def test_a_policy_says_what_it_matches_and_what_is_lost(brokers):
    brokers.run("warren declare vhost p && warren set permissions guest -V p && warren declare queue work -V p")
    safety = """warren set policy safety '.*' '{"dead-letter-exchange": "dlx", "max-length": 9}' --apply-to queues -V p"""
    assert "it applies to queue 'work'" in brokers.run(safety)
    fair = """warren set policy fair '^work$' '{"tenant-header": "customer"}' -V p"""
    assert "replaces 'safety', so these settings are lost: dead-letter-exchange, max-length" in brokers.run(f"{fair} --dry-run")
    assert brokers.api("queues/p/work")["policy"] == "safety"
    assert "'safety' takes precedence" in brokers.run(f"{fair} --priority -1")
    assert "does not support 'delivery-limit'" in brokers.run("""warren set policy limit work '{"delivery-limit": 3}' -V p""")
    assert "did you mean 'max-length'?" in brokers.run("""warren set policy typo work '{"max-lenght": 3}' -V p""", code=2)
    assert "Did you mean 'x-max-length'?" in brokers.run("warren declare queue typo -a x-max-lenght=3 -V p")


def test_lists_have_samples_and_top_shows_the_busiest_queue_first(brokers, channel):
    fill(channel, "busy", {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000}, count=1)
    channel.basic_nack(channel.basic_get("busy")[0].delivery_tag)

    def attempt():
        fill(channel, "busy", {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000}, count=50)
        [queue] = brokers.api("queues?page=1&name=busy&lengths_age=60&lengths_incr=5")["items"]
        all_messages, ready = [queue[f"messages{kind}_details"].get("samples") for kind in ["", "_ready"]]
        assert ready and all_messages[0]["sample"] == ready[0]["sample"] + 1
        assert brokers.run("warren top --count 1").splitlines()[1].split()[1] == "busy"

    eventually(attempt)


def test_a_plain_move_leaves_the_deliveries_of_a_restarted_worker_alone(brokers, channel):
    fill(channel, "deployed", count=8)
    fill(channel, "elsewhere", count=0)
    channel.basic_qos(prefetch_count=5)
    channel.basic_consume("deployed", lambda *_: None)
    for _ in range(2):
        channel.connection.sleep(0.1)
        channel.basic_recover(requeue=True)
    brokers.run("warren move deployed elsewhere")
    assert channel.queue_declare("elsewhere", passive=True).method.message_count == 3


def await_doctor(brokers, *texts):
    def attempt():
        report = brokers.shell("warren doctor").communicate(timeout=60)[0]
        assert all(text in report for text in texts), report

    eventually(attempt, 60)


def test_a_queue_that_a_worker_polls_is_no_delay_queue(brokers, channel):
    fill(channel, "polled", {"x-message-ttl": 600_000, "x-dead-letter-exchange": "amq.fanout"}, count=3)
    channel.basic_nack(channel.basic_get("polled")[0].delivery_tag)
    await_reason(brokers, "polled", "delay")
    channel.basic_ack(channel.basic_get("polled")[0].delivery_tag)
    await_reason(brokers, "polled", "no_consumers")


def test_a_delay_queue_is_no_backlog_until_it_has_had_a_consumer(brokers, channel):
    def shown():
        queue = brokers.api("queues/%2F/in-an-hour")
        # Nothing waits while the cancelled consumer has not returned its messages yet.
        return queue.get("delay_queue"), queue["backlog"], (queue["waiting_for"] or {}).get("reason")

    fill(channel, "in-an-hour", {"x-message-ttl": 3_600_000, "x-dead-letter-exchange": ""})
    assert shown() == (True, 0, "delay")
    assert 3500 < brokers.api("queues/%2F/in-an-hour")["next_due_at_ms"] / 1000 - time.time() <= 3601
    assert 'warren_queue_oldest_message_age_seconds{vhost="/",queue="in-an-hour"} 0\n' in brokers.metrics("/per-object")
    await_doctor(brokers, "the messages will return to this queue", "Set x-dead-letter-routing-key")
    channel.basic_cancel(channel.basic_consume("in-an-hour", lambda *_: None))
    eventually(lambda: assert_in(shown(), [(None, 3, "no_consumers")]))
    channel.queue_delete("in-an-hour")


def test_a_policy_that_costs_queues_their_replicas_or_dead_letters_is_a_finding(brokers, channel):
    brokers.run("""warren set policy safe '^safe' '{"ha-mode": "all", "dead-letter-exchange": "amq.fanout"}' --apply-to queues""")
    brokers.run("""warren set policy capped '^safe.capped' '{"max-length": 9}' --priority 1""")
    for queue in ["safe.plain", "safe.capped"]:
        fill(channel, queue, count=0)
    channel.queue_declare("safe.capped.transient")
    # A durable queue has its replicas whichever policy wins.
    lost = ["a dead-letter exchange: 2 queues", "replicas: 1 queue"][: min(2, len(brokers.hosts))]
    await_doctor(brokers, *(f"'capped' outranks 'safe'. Without {it}." for it in lost))
    for queue in ["safe.plain", "safe.capped"]:
        listed = brokers.run(f"warren list queues --filter '^{queue}$' --columns leader,members,in_sync --output tsv")
        assert [len(cell.split(",")) for cell in listed.split()[3:]] == ([1, 3, 3] if len(brokers.hosts) == 3 else [])
    brokers.run("warren delete policy safe; warren delete policy capped")
