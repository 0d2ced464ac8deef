"""`warren migrate` moves 20 publishers and 20 consumers of 4 queues from RabbitMQ while they work."""

import collections
import concurrent.futures
import json
import subprocess
import threading
import time

import pika
import pytest

from conftest import PROGRAM, eventually

QUEUES = {"orders": "quorum", "invoices": "quorum", "mails": "classic", "reports": "classic"}
CLIENTS = 20
# RabbitMQ's message counts can be this old.
STATISTICS_AGE_S = 5


class Client:
    def __init__(self, number):
        self.number, self.queue = number, list(QUEUES)[number % len(QUEUES)]
        self.thread, self.must_stop, self.run = concurrent.futures.ThreadPoolExecutor(1), threading.Event(), None
        self.messages = []

    def move_to(self, broker):
        self.stop()
        self.must_stop.clear()
        self.run = self.thread.submit(self.work, broker.connect())

    def stop(self):
        self.must_stop.set()
        if self.run:
            self.run.result()


class Publisher(Client):
    def work(self, connection):
        with connection, connection.channel() as channel:
            channel.confirm_delivery()
            while not self.must_stop.wait(0.04):
                message = (self.number, len(self.messages))
                channel.basic_publish("shop", self.queue, json.dumps(message), pika.BasicProperties(delivery_mode=2))
                self.messages.append(message)


class Consumer(Client):
    overtaken = 0

    def work(self, connection):
        latest = collections.defaultdict(int)

        def receive(channel, method, properties, body):
            publisher, sequence = json.loads(body)
            self.messages.append((publisher, sequence))
            # A consumer that stops requeues its prefetched messages, which changes their order on any broker.
            if not method.redelivered and "x-shovel-redelivered" not in (properties.headers or {}):
                self.overtaken += sequence < latest[publisher]
                latest[publisher] = sequence
            channel.basic_ack(method.delivery_tag)

        with connection, connection.channel() as channel:
            channel.basic_qos(prefetch_count=10)
            channel.basic_consume(self.queue, receive)
            while not self.must_stop.is_set():
                connection.process_data_events(0.2)


class Migration:
    def __init__(self, rabbitmq, warren):
        self.addresses = (rabbitmq.uri, "--http", rabbitmq.http)
        self.variables = {"WARREN_NODE": warren.http, "HOME": warren.folder}
        self.publishers, self.consumers = ([kind(number) for number in range(CLIENTS)] for kind in (Publisher, Consumer))

    def run(self, *options):
        output = subprocess.check_output([PROGRAM, "migrate", *options], env=self.variables, text=True, timeout=300)
        if "json" not in options:
            print("$ warren migrate", *options, f"\n{output}")
        return output

    def is_empty(self, queue):
        queues = json.loads(self.run("--status", "-o", "json"))["queues"]
        return any(row["queue"] == queue and row["state"] == "empty" for row in queues)

    def move_consumers(self, count, broker):
        for consumer in self.consumers[:count]:
            consumer.move_to(broker)
            time.sleep(0.3)

    def move_publishers(self, queues, broker):
        """Uses the procedure for strict order."""
        for queue in queues:
            publishers = [publisher for publisher in self.publishers if publisher.queue == queue]
            for publisher in publishers:
                publisher.stop()
            time.sleep(STATISTICS_AGE_S)
            eventually(lambda: self.is_empty(queue))
            for publisher in publishers:
                publisher.move_to(broker)

    def check(self):
        def messages(clients):
            return sorted(message for client in clients for message in client.messages)

        for publisher in self.publishers:
            publisher.stop()
        published = messages(self.publishers)
        eventually(lambda: set(messages(self.consumers)) == set(published), 60)
        duplicates = len(messages(self.consumers)) - len(published)
        overtaken = sum(consumer.overtaken for consumer in self.consumers)
        print(f"{len(published)} messages, none lost, {duplicates} duplicates, {overtaken} out of order")
        assert (duplicates, overtaken) == (0, 0)


@pytest.fixture
def migration(rabbitmq, warren):
    with rabbitmq.connect() as connection, connection.channel() as channel:
        channel.exchange_declare("shop", durable=True)
        for queue, kind in QUEUES.items():
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
            channel.queue_bind(queue, "shop", queue)
    migration = Migration(rabbitmq, warren)
    clients = migration.publishers + migration.consumers
    try:
        for client in clients:
            client.move_to(rabbitmq)
        time.sleep(2 * STATISTICS_AGE_S)
        yield migration
    finally:
        for client in clients:
            client.must_stop.set()


def test_a_broker_under_load_moves(migration, warren):
    report = migration.run(*migration.addresses, "--dry-run")
    assert ["differs", "listener", "mqtt"] in [line.split()[:3] for line in report.splitlines()]
    migration.run(*migration.addresses, "--no-wait")
    migration.move_consumers(CLIENTS, warren)
    time.sleep(STATISTICS_AGE_S)
    migration.run("--status")
    migration.move_publishers(QUEUES, warren)
    assert "finished" in migration.run()
    migration.check()


def test_a_migration_is_reversed_in_the_middle(migration, rabbitmq, warren):
    moved = ["orders", "mails"]
    migration.run(*migration.addresses, "--no-wait")
    migration.move_consumers(CLIENTS // 2, warren)
    migration.move_publishers(moved, warren)
    migration.run("--reverse", "--no-wait")
    migration.move_consumers(CLIENTS // 2, rabbitmq)
    migration.run("--status")
    migration.move_publishers(moved, rabbitmq)
    assert "finished" in migration.run("--reverse", "--quiet-time", "5")
    migration.check()


def test_a_message_that_is_too_large_stays_and_the_others_move(rabbitmq, warren):
    bodies = [b"%d" % number for number in range(150)]
    with rabbitmq.connect() as connection, connection.channel() as channel:
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 3})
        for body in [*bodies[:75], bytes(200_000), *bodies[75:]]:
            channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=2))
    migration = Migration(rabbitmq, warren)
    with pytest.raises(subprocess.CalledProcessError) as failure:
        migration.run(*migration.addresses, "--quiet-time", "0")
    print(failure.value.output)
    assert "stuck (q)" in failure.value.output and "finished" not in failure.value.output
    assert rabbitmq.api("GET", "queues/%2F/q")["messages"] == 1
    with warren.connect() as connection, connection.channel() as channel:
        assert [channel.basic_get("q", auto_ack=True)[2] for _ in range(151)] == [*bodies, None]


def test_a_backlog_stays_in_order_while_its_link_pauses_and_resumes(rabbitmq, warren):
    bodies = [b"%d" % number for number in range(3000)]
    for kind in ("classic", "quorum"):
        with rabbitmq.connect() as connection, connection.channel() as channel:
            channel.queue_declare(kind, durable=True, arguments={"x-queue-type": kind})
            for body in bodies:
                channel.basic_publish("", kind, body)
        migration = Migration(rabbitmq, warren)
        migration.run(*migration.addresses, "--no-wait", "-o", "json")
        with warren.connect() as connection, connection.channel() as channel:
            channel.basic_qos(prefetch_count=10)
            for expected, (method, _, body) in zip(bodies, channel.consume(kind, inactivity_timeout=60)):
                assert body == expected
                if int(body) % 500 == 0:
                    connection.sleep(2)
                    assert warren.ready_messages(kind) <= 200
                channel.basic_ack(method.delivery_tag)
