"""Rate limits and `x-max-unacked`, on three nodes."""

import json
import os
import pathlib
import subprocess
import sys
import threading
import time

import pika
import pytest
from brokers import Brokers, await_reason, eventually, fill
from celery import Celery

QUORUM = {"x-queue-type": "quorum"}
HOURLY = {"x-delivery-rate-period": 3_600_000}


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with Brokers(tmp_path_factory.mktemp("brokers"), 3) as started:
        # A leader that moves pauses the deliveries, so none may move during a measurement.
        eventually(started.check_leaders, 60)
        yield started


@pytest.fixture
def channel(brokers):
    channel = brokers.channel(2)
    channel.confirm_delivery()
    yield channel
    if channel.connection.is_open:
        channel.connection.close()


def take_all(channel, queue, auto_ack=True):
    """Returns how many messages `basic.get` finds."""
    return sum(1 for _ in iter(lambda: channel.basic_get(queue, auto_ack)[0], None))


def counts_in_windows(times, seconds):
    """Returns the number of deliveries in the windows that begin with each delivery of the first second."""
    return sorted(sum(start <= at < start + seconds for at in times) for start in times if start < times[0] + 1)


@pytest.mark.measurement
@pytest.mark.parametrize("consumers", [1, 5, 50])
def test_the_rate_does_not_depend_on_the_number_of_consumers(brokers, consumers):
    queue, times, end = f"rate-{consumers}", [], threading.Event()
    channels = [brokers.channel(node) for node in range(consumers)]
    fill(channels[0], queue, {**QUORUM, "x-delivery-rate": 200}, count=4000)

    def receive(channel, method, *_):
        times.append(time.monotonic())
        channel.basic_ack(method.delivery_tag)

    def work(channel):
        channel.basic_qos(prefetch_count=50)
        channel.basic_consume(queue, receive)
        while not end.is_set():
            channel.connection.process_data_events(0.5)
        channel.connection.close()

    threads = [threading.Thread(target=work, args=[channel]) for channel in channels]
    for thread in threads:
        thread.start()
    time.sleep(12.5)
    end.set()
    for thread in threads:
        thread.join()
    # A consumer that is late at the start of one window would move its messages into it, so the median is taken.
    counts = counts_in_windows(sorted(times)[200:], 10)
    assert 1980 <= counts[len(counts) // 2] <= 2002, counts


@pytest.mark.measurement
def test_celery_keeps_the_rate_when_workers_are_added(brokers, tmp_path):
    brokers.run("""warren set policy celery '^celery$' '{"delivery-rate": 20}' --apply-to queues""")
    stamps, workers = tmp_path / "stamps", []
    with Celery(broker=brokers.url()) as app:
        for _ in range(1500):
            app.send_task("stamp", [str(stamps)])

    def times_since_all_work():
        lines = [line.split() for line in stamps.read_text().splitlines()]
        first = {worker: at for at, worker in reversed(lines)}
        times = sorted(float(at) for at, _ in lines if float(at) > max(map(float, first.values())))
        assert len(first) == len(workers) and times and times[-1] - times[0] > 4
        return times

    try:
        for nodes in [[0], [1, 2]]:
            for node in nodes:
                command = f"-m celery -A celery_tasks worker -P solo -n w{node} --without-mingle --without-gossip".split()
                variables = {**os.environ, "CELERY_TEST_URL": brokers.url(node)}
                workers.append(subprocess.Popen([sys.executable, *command], cwd=pathlib.Path(__file__).parent, env=variables))
            counts = counts_in_windows(eventually(times_since_all_work, 60), 3)
            assert 57 <= counts[len(counts) // 2] <= 61, counts
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


@pytest.mark.parametrize(
    ("reason", "arguments"),
    [
        ("rate", {"x-delivery-rate": 2, "x-delivery-burst": 2, **HOURLY}),
        ("tenant_rate", {"x-tenant-delivery-rate": 2, "x-delivery-burst": 2, "x-tenant-property": "routing_key", **HOURLY}),
        ("max_unacked", {"x-max-unacked": 2}),
    ],
)
def test_a_queue_says_which_limit_it_is_waiting_for(brokers, channel, reason, arguments):
    fill(channel, reason, {**QUORUM, **arguments}, count=6)
    assert take_all(channel, reason, auto_ack=False) == 2
    channel.basic_consume(reason, lambda *_: None)
    waiting = await_reason(brokers, reason, reason)
    assert (waiting["limit"], waiting.get("drained_in_ms")) == (2, None if reason == "max_unacked" else 7_200_000)
    assert waiting["text"] in brokers.run(f"warren why {reason}")


def test_the_lower_of_argument_and_policy_applies(brokers, channel):
    fill(channel, "both", {"x-delivery-rate": 2}, count=1000)
    channel.basic_consume("both", lambda *_: None, auto_ack=True)

    def check(limit):
        assert await_reason(brokers, "both", "rate")["limit"] == limit

    for per_minute, limit in [(60, 60), (600, 2)]:
        definition = json.dumps({"delivery-rate": per_minute, "delivery-rate-period": 60_000})
        brokers.run(f"warren set policy both '^both$' '{definition}'")
        eventually(lambda: check(limit))


@pytest.mark.parametrize(
    "arguments",
    [
        {"x-delivery-rate": 0},
        {"x-delivery-rate": "5"},
        {"x-delivery-rate": 5, "x-delivery-rate-period": 86_400_001},
        {"x-delivery-rate-period": 1000},
        {"x-delivery-burst": 5},
        {"x-tenant-delivery-rate": 5},
        {"x-max-unacked": 1_000_001},
        {"x-queue-type": "stream", "x-delivery-rate": 5},
        {"x-queue-type": "stream", "x-max-unacked": 5},
    ],
    ids=str,
)
def test_invalid_limits_are_refused(channel, arguments):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refusal:
        channel.queue_declare("invalid", durable=True, arguments=arguments)
    assert refusal.value.reply_code == 406 and list(arguments)[-1] in refusal.value.reply_text


def test_only_a_new_queue_begins_with_its_burst(brokers):
    channel = brokers.channel()
    channel.confirm_delivery()
    for kind in ["classic", "quorum"]:
        channel.queue_declare(kind, durable=True, arguments={"x-queue-type": kind, "x-delivery-rate": 1, "x-delivery-burst": 5, **HOURLY})
        for _ in range(20):
            channel.basic_publish("", kind, b"", pika.BasicProperties(delivery_mode=2))
        assert take_all(channel, kind) == 5
    for restart in [brokers.kill, brokers.start]:
        for node in range(3):
            restart(node)
    for kind in ["classic", "quorum"]:
        await_reason(brokers, kind, "no_consumers")
        assert take_all(brokers.channel(), kind) == 0
