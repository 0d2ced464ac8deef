"""Workers that share the partitions of a topic, on three nodes."""

import collections
import itertools
import json
import random
import socket
import threading
import time

import pika
import pytest
from brokers import Brokers, eventually

KINDS = {"quorum": {}, "stream": {"x-stream-consumer-name": "group", "x-stream-offset": "first"}}
PARTITIONS = 12
KEYS = 60


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with Brokers(tmp_path_factory.mktemp("brokers"), 3) as started:
        yield started


def subscribe(channel, topic, kind, count, receive=lambda *_: None):
    channel.basic_qos(prefetch_count=5)
    for index in range(count):
        channel.basic_consume(f"{topic}-{index}", receive, arguments={**KINDS[kind], "x-partition-index": index})


@pytest.mark.parametrize("kind", KINDS)
def test_workers_and_nodes_get_equal_shares(tmp_path, kind):
    with Brokers(tmp_path, 3) as brokers:
        brokers.run(f"warren declare partitions topic --count 4 --type {kind}")
        assert "has 4 partitions" in brokers.run(f"warren declare partitions topic --count 3 --type {kind}", code=1)

        def check_leaders():
            leaders = collections.Counter(queue["leader"] for queue in brokers.api("queues"))
            assert sorted(leaders.values()) == [1, 1, 2]

        def owners(shares):
            listed = json.loads(brokers.run("warren list consumers -o json"))
            active = {it["partition_index"]: it["channel_details"]["connection_name"] for it in listed if it["active"]}
            assert sum(it["active"] for it in listed) == 4 and len(listed) == 4 * len(workers)
            assert sorted(collections.Counter(active.values()).values()) == shares
            return active

        eventually(check_leaders, 60)
        workers = []
        for shares in [[4], [2, 2], [1, 1, 2], [1, 1, 1, 1], [1, 1, 1, 1]]:
            workers.append(brokers.channel(len(workers) % 2))
            subscribe(workers[-1], "topic", kind, 4)
            before = eventually(lambda: owners(shares))
        brokers.kill(2)

        def check_failover():
            assert all(queue["leader"] in ["node1", "node2"] and queue["consumers"] == 5 for queue in brokers.api("queues"))
            assert owners(shares) == before

        eventually(check_failover, 60)


@pytest.mark.parametrize(
    ("queue", "others", "arguments", "auto_ack"),
    [
        ("single", None, {"x-partition-index": "1"}, False),
        ("single", None, {"x-partition-index": 65_536}, False),
        ("single", None, {"x-partition-index": 1}, True),
        ("single", {}, {"x-partition-index": 1}, False),
        ("single", {"x-partition-index": 0}, {"x-partition-index": 1}, False),
        ("single", {"x-partition-index": 0}, {}, False),
        ("plain", None, {"x-partition-index": 1}, False),
        ("stream", None, {"x-partition-index": 1}, False),
        ("stream", None, {**KINDS["stream"], "x-partition-index": 1}, True),
        ("stream", KINDS["stream"], {**KINDS["stream"], "x-partition-index": 1}, False),
    ],
    ids=str,
)
def test_invalid_subscriptions_are_refused(brokers, queue, others, arguments, auto_ack):
    first, second = brokers.channel(0), brokers.channel(1)
    declared = {"x-queue-type": "stream"} if queue == "stream" else {"x-single-active-consumer": queue == "single"}
    first.queue_declare(queue, durable=True, arguments=declared)
    for channel in first, second:
        channel.basic_qos(prefetch_count=1)
    if others is not None:
        first.basic_consume(queue, lambda *_: None, arguments=others)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refusal:
        second.basic_consume(queue, lambda *_: None, auto_ack, arguments=arguments)
    assert refusal.value.reply_code == 406 and "x-partition-index" in refusal.value.reply_text
    first.queue_delete(queue)


class Worker(threading.Thread):
    """Notes each message before it acknowledges it."""

    def __init__(self, brokers, node, topic, kind, processed):
        super().__init__(daemon=True)
        self.channel, self.node, self.processed, self.ending = brokers.channel(node), node, processed, None
        subscribe(self.channel, topic, kind, PARTITIONS, self.receive)
        self.start()

    def receive(self, channel, method, _, body):
        self.processed.append((method.routing_key, int(body)))
        channel.basic_ack(method.delivery_tag)

    def run(self):
        try:
            while not self.ending:
                self.channel.connection.process_data_events(0.05)
            if self.ending == "kill":
                self.channel.connection._impl._transport._sock.shutdown(socket.SHUT_RDWR)
            else:
                self.leave()
        except pika.exceptions.AMQPConnectionError:
            pass

    def leave(self):
        """pika's blocking `basic_cancel` would return the prefetched messages, and they would be delivered twice."""
        for tag in self.channel.consumer_tags:
            self.channel._impl._send_method(pika.spec.Basic.Cancel(tag, nowait=True))
        self.channel.basic_qos(prefetch_count=5)
        # The other workers would start now if they did not wait for these messages.
        time.sleep(0.05)
        self.channel.connection.process_data_events(0)
        self.channel.connection.close()

    def end(self, how):
        self.ending = how
        self.join()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ending", ["close", "kill"])
def test_keys_stay_in_order_while_workers_come_and_go(brokers, kind, ending):
    topic, processed, workers, choose = f"{kind}.{ending}", [], [], random.Random(1)
    brokers.run(f"warren declare partitions {topic} --count {PARTITIONS} --type {kind}")
    publisher, numbers = brokers.channel(), itertools.count()
    publisher.tx_select()

    def publish():
        for number in itertools.islice(numbers, 2 * KEYS):
            publisher.basic_publish(topic, str(number % KEYS), str(number // KEYS))
        publisher.tx_commit()

    nodes = [0, 1, 2]
    for wanted in [1, 15, 4, 9, 1, 3]:
        while len(workers) != wanted:
            publish()
            if len(workers) < wanted:
                workers.append(Worker(brokers, choose.choice(nodes), topic, kind, processed))
            else:
                workers.pop(choose.randrange(len(workers))).end(ending)
        if ending == "kill" and wanted == 15:
            publish()
            brokers.kill(nodes.pop())
            workers = [worker for worker in workers if worker.node in nodes]
    total = next(numbers)

    def check_complete():
        assert len(set(processed)) == total

    eventually(check_complete, 60)
    for worker in workers:
        worker.end("close")
    if ending == "kill":
        brokers.start(2)
        eventually(lambda: brokers.run("warren health"), 60)
    last = collections.defaultdict(lambda: -1)
    for key, number in processed:
        # After a kill, the next worker repeats what was not acknowledged, and skips nothing.
        assert number == last[key] + 1 or ending == "kill" and number <= last[key], (key, number, last[key])
        last[key] = max(last[key], number)


def test_each_job_has_one_result_during_a_rolling_restart(tmp_path):
    with Brokers(tmp_path, 3) as brokers:
        brokers.run("warren declare partitions jobs --count 4 --type stream")
        worker, jobs = brokers.channel(0), []
        worker.queue_declare("results", durable=True, arguments={"x-queue-type": "quorum"})
        worker.tx_select()
        for number in range(100):
            worker.basic_publish("", f"jobs-{number % 4}", str(number))
        worker.tx_commit()
        subscribe(worker, "jobs", "stream", 4, lambda _, method, __, body: jobs.append((method, body)))

        def check_prefetch_is_full():
            worker.connection.process_data_events(0.1)
            assert len(jobs) == 20

        def restart(node):
            brokers.run(f"warren cluster drain node{node + 1}")
            brokers.kill(node)
            brokers.start(node)
            eventually(lambda: brokers.run(f"warren cluster drain node{node + 1} --end"), 60)

        # The worker holds five jobs of each partition during each step. Its own node only gives up its leaders.
        for node in [1, 2, 0, None, None]:
            eventually(check_prefetch_is_full)
            if node == 0:
                for group in brokers.api("cluster")["groups"]:
                    eventually(lambda: brokers.run(f"warren cluster transfer {group['group']} node2"), 60)
            elif node:
                restart(node)
            check_prefetch_is_full()
            for method, body in jobs:
                assert not method.redelivered
                worker.basic_publish("", "results", body)
                worker.basic_ack(method.delivery_tag)
            jobs.clear()
            worker.tx_commit()
        results = iter(lambda: worker.basic_get("results", auto_ack=True)[2], None)
        assert sorted(map(int, results)) == list(range(100))
