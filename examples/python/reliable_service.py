"""An order service that loses no order when a node fails. Start it with the argument `work` or `publish`."""

import collections
import contextlib
import itertools
import os
import socket
import sys
import time
import warnings

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
URLS = os.environ.get("AMQP_URLS", "amqp://127.0.0.1:5672,amqp://127.0.0.1:5673,amqp://127.0.0.1:5674").split(",")
ORDERS = 200
ATTEMPTS_MAX = 3


def declare(channel):
    """Creates the exchange and the queues, unless they exist."""
    channel.exchange_declare("orders", "direct", durable=True)
    queues = {
        "delay": {"x-message-ttl": 2000, "x-dead-letter-exchange": "orders", "x-dead-letter-routing-key": "work"},
        "work": {"x-dead-letter-exchange": "orders", "x-dead-letter-routing-key": "delay"},
        "parked": {},
    }
    for key, arguments in queues.items():
        channel.queue_declare(f"orders.{key}", durable=True, arguments=arguments)
        channel.queue_bind(f"orders.{key}", "orders", key)


def with_failover(task, state):
    """Runs `task` until it succeeds. After each failure, runs it again on a connection to the next node."""
    for url in itertools.cycle(URLS):
        parameters = pika.URLParameters(url)
        parameters.heartbeat = 30  # notices a node that has stopped answering; must be longer than `ship` takes
        parameters.blocked_connection_timeout = 10  # leaves a node that blocks publishers
        node = f"{parameters.host}:{parameters.port}"
        try:
            with pika.BlockingConnection(parameters) as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                declare(channel)
                print(f"connected to {node}")
                return task(channel, state)
        # pika reports a timeout of the handshake and an unknown host name outside of its AMQPError.
        except (pika.exceptions.AMQPError, AMQPConnectorException, socket.gaierror) as error:
            print(f"failure on {node}, trying the next node: {error!r}")
            time.sleep(1)


def publish(channel, key, body, properties):
    """Returns when the broker has stored the order. Raises an exception for a nack or a return."""
    properties.delivery_mode = 2  # persistent
    channel.basic_publish("orders", key, body, properties, mandatory=True)


def publish_orders(channel, unconfirmed):
    """An order leaves `unconfirmed` only after its confirm, so a failover repeats the order that had none."""
    while unconfirmed:
        publish(channel, "delay", b"one teapot", pika.BasicProperties(message_id=str(unconfirmed[0])))
        if (number := unconfirmed.popleft()) % 50 == 0:
            print(f"{number} orders confirmed")
        channel.connection.sleep(0.1)  # leaves you time to kill a node


def work(channel, ledger):
    channel.basic_qos(prefetch_count=10)
    for method, properties, body in channel.consume("orders.work"):
        order_id = properties.message_id
        attempt = count_rejections(properties) + 1
        if order_id in ledger.shipped:
            print(f"order {order_id} is a duplicate, skipped")
        elif try_to_ship(order_id, attempt):
            ledger.record(order_id)
        elif attempt < ATTEMPTS_MAX:
            channel.basic_reject(method.delivery_tag, requeue=False)  # dead-letters it to "orders.delay"
            continue
        else:
            publish(channel, "parked", body, properties)
            print(f"order {order_id} is parked")
        # Last of all: until this acknowledgement, any failure makes the broker deliver the order again.
        channel.basic_ack(method.delivery_tag)
    raise pika.exceptions.ConsumerCancelled()


def try_to_ship(order_id, attempt):
    """Any exception is a failed attempt. Otherwise one bad order would crash the worker at each of its starts."""
    try:
        ship(order_id, attempt)
        return True
    except Exception as error:
        print(f"order {order_id} failed in attempt {attempt}: {error}")
        return False


def count_rejections(properties):
    """Reads from the header `x-death` how often a worker has rejected the order."""
    deaths = (properties.headers or {}).get("x-death", [])
    return sum(int(death["count"]) for death in deaths if death["reason"] == "rejected")


def ship(order_id, attempt):
    """Stands for the real work. Orders 50 and 150 fail once. Orders 100 and 200 always fail, as does an invalid ID."""
    if not order_id.isdecimal():
        raise ValueError("invalid ID")
    if int(order_id) % 100 == 0 or (int(order_id) % 50 == 0 and attempt == 1):
        raise RuntimeError("out of stock")


class Ledger:
    """Stands for a database table with the order ID as its primary key. The file has a line for each shipped order."""

    def __init__(self):
        self.file = open("ledger.txt", "a+")
        self.file.seek(0)
        self.shipped = set(self.file.read().splitlines())

    def record(self, order_id):
        print(order_id, file=self.file, flush=True)
        os.fsync(self.file.fileno())
        self.shipped.add(order_id)


if sys.argv[1:] == ["publish"]:
    with_failover(publish_orders, collections.deque(range(1, ORDERS + 1)))
elif sys.argv[1:] == ["work"]:
    with contextlib.suppress(KeyboardInterrupt):
        with_failover(work, Ledger())
else:
    sys.exit("the argument must be work or publish")
