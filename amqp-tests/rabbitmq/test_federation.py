"""Federation between Warren and RabbitMQ, with either on each side, also while they are killed in turn."""

import contextlib
import itertools
import os
import select
import socket
import threading
import time

import pika
import pytest

from conftest import PORTS, eventually, start_rabbitmq, start_warren

MESSAGES = int(os.environ.get("WARREN_TEST_MESSAGES", "100000"))
KILLS = 20
CUT_S = 60
PAIRS = list(itertools.product(["warren", "rabbitmq"], repeat=2))
PERSISTENT = pika.BasicProperties(delivery_mode=2)
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def brokers(tmp_path_factory, request):
    """Two of each kind, by kind and side. Both sides of RabbitMQ are one broker, which takes long to start."""
    rabbitmq = start_rabbitmq(tmp_path_factory, request, ["rabbitmq_federation", "rabbitmq_federation_management"])
    return {"rabbitmq": [rabbitmq, rabbitmq], "warren": [start_warren(tmp_path_factory, request) for _ in range(2)]}


class Site:
    """A new vhost."""

    def __init__(self, broker):
        self.broker, self.vhost = broker, f"site{next(NUMBERS)}"
        broker.api("PUT", f"vhosts/{self.vhost}", {"description": ""})
        broker.api("PUT", f"permissions/{self.vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"})

    @contextlib.contextmanager
    def channel(self):
        with self.broker.connect(self.vhost) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            yield channel

    def subscribe(self, kind, key, arguments=None, queue_type="classic"):
        with self.channel() as channel:
            channel.exchange_declare("x", kind, durable=True)
            channel.queue_declare("q", durable=True, arguments={"x-queue-type": queue_type})
            channel.queue_bind("q", "x", key, arguments)

    def federate(self, upstream, name, port=None, **keys):
        value = {"uri": f"amqp://guest:guest@127.0.0.1:{port or upstream.broker.port}/{upstream.vhost}", "reconnect-delay": 1}
        value |= {key.replace("_", "-"): it for key, it in keys.items()}
        self.broker.api("PUT", f"parameters/federation-upstream/{self.vhost}/u", {"value": value})
        self.broker.api("PUT", f"policies/{self.vhost}/p", {"pattern": f"^{name}$", "definition": {"federation-upstream": "u"}})
        eventually(lambda: [link["status"] for link in self.list("federation-links")] == ["running"])

    def list(self, kind):
        return self.broker.api("GET", f"{kind}/{self.vhost}")

    def bound_keys(self):
        return sorted(binding["routing_key"] for binding in self.list("bindings") if binding["destination_type"] == "exchange")

    def publish(self, key, body, headers=None, exchange="x"):
        with self.channel() as channel:
            channel.basic_publish(exchange, key, body, pika.BasicProperties(delivery_mode=2, headers=headers, user_id="guest"))

    def take(self):
        with self.channel() as channel:
            return eventually(lambda: (got := channel.basic_get("q", auto_ack=True))[0] and got[1:])

    def close(self):
        self.broker.api("DELETE", f"vhosts/{self.vhost}")


@pytest.fixture
def site(brokers, request):
    def create(kind, side):
        created = Site(brokers[kind][side])
        request.addfinalizer(created.close)
        return created

    return create


@pytest.mark.parametrize(("upstream", "downstream"), PAIRS)
@pytest.mark.parametrize(("kind", "queue_type"), [("direct", "classic"), ("topic", "quorum"), ("fanout", "classic"), ("headers", "quorum")])
def test_wanted_messages_cross_and_the_link_cleans_up(site, upstream, downstream, kind, queue_type):
    up, down = site(upstream, 0), site(downstream, 1)
    key, headers = ("*.paid" if kind == "topic" else "order.paid"), {"state": "paid"}
    down.subscribe(kind, key, headers if kind == "headers" else None, queue_type)
    down.federate(up, "x", queue_type=queue_type)
    eventually(lambda: up.bound_keys() == [key])
    if kind != "fanout":
        up.publish("order.open", "unwanted", {"state": "open"})
    up.publish("order.paid", "wanted", headers)
    properties, body = down.take()
    name = up.broker.api("GET", "cluster-name")["name"]
    uri = f"amqp://127.0.0.1:{up.broker.port}/{up.vhost}"
    entry = {"uri": uri, "exchange": "x", "redelivered": False, "cluster-name": name, "vhost": up.vhost}
    assert (body, properties.user_id, properties.headers["x-received-from"]) == (b"wanted", None, [entry])
    with down.channel() as channel:
        channel.queue_delete("q")
    eventually(lambda: up.bound_keys() == [])
    down.broker.api("DELETE", f"policies/{down.vhost}/p")
    eventually(lambda: up.list("queues") == [])


@pytest.mark.parametrize(("upstream", "downstream"), PAIRS)
@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_a_queue_fetches_for_its_consumer_without_using_up_a_delivery_limit(site, upstream, downstream, queue_type):
    up, down = site(upstream, 0), site(downstream, 1)
    down.subscribe("direct", "", queue_type=queue_type)
    down.federate(up, "q", prefetch_count=2)
    with up.channel() as channel:
        for number in range(100):
            channel.basic_publish("", "q", str(number), PERSISTENT)
    assert up.broker.ready_messages("q", up.vhost) == 100
    with down.channel() as channel:
        channel.basic_qos(prefetch_count=1)
        for number, (method, properties, body) in zip(range(100), channel.consume("q", inactivity_timeout=60)):
            assert int(body) == number
            # RabbitMQ's quorum queues take a delivery back if it crosses the cancel. It is the first one after the pause.
            assert not properties.headers["x-received-from"][0]["redelivered"] or (upstream, queue_type) == ("rabbitmq", "quorum")
            channel.basic_ack(method.delivery_tag)


@pytest.mark.parametrize("kinds", [["warren", "rabbitmq"], ["warren", "warren", "rabbitmq"]], ids=["pair", "ring"])
def test_each_site_of_a_circle_gets_a_message_once(site, kinds):
    sites = [site(kind, side % 2) for side, kind in enumerate(kinds)]
    for it in sites:
        it.subscribe("topic", f"#.{it.vhost}.#")
    for it, upstream in zip(sites, sites[1:] + sites):
        it.federate(upstream, "x", max_hops=len(sites) - 1)
    for it in sites:
        eventually(lambda: it.bound_keys() == sorted(f"#.{other.vhost}.#" for other in sites if other is not it))
    # A second copy would arrive before the message of the next round.
    for number, origin in enumerate(sites * 2):
        origin.publish(".".join(it.vhost for it in sites), str(number))
        assert [int(it.take()[1]) for it in sites] == [number] * len(sites)


class Line:
    """Forwards connections to a port. While it is cut, it drops all bytes without closing anything."""

    def __init__(self, port):
        self.port, self.target, self.cut_until = next(PORTS), port, 0
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            threading.Thread(target=self.forward, args=[self.listener.accept()[0]], daemon=True).start()

    def forward(self, near):
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", self.target)) as far:
            is_cut = False
            while data := (source := select.select([near, far], [], [])[0][0]).recv(65536):
                is_cut |= time.monotonic() < self.cut_until
                if not is_cut:
                    (far if source is near else near).sendall(data)


def publish_committed(site, numbers):
    """A commit confirms many messages at once, for which pika's blocking client has no other way."""
    with site.broker.connect(site.vhost) as connection:
        channel = connection.channel()
        channel.tx_select()
        for number in numbers:
            channel.basic_publish("x", "k", str(number), PERSISTENT)
        channel.tx_commit()
    return True


@pytest.mark.parametrize(("upstream", "downstream"), [pair for pair in PAIRS if "warren" in pair])
def test_kills_and_a_cut_line_lose_no_message_and_keep_the_order(site, upstream, downstream):
    up, down = site(upstream, 0), site(downstream, 1)
    line = Line(up.broker.port)
    down.subscribe("direct", "k")
    # RabbitMQ would delete its queue upstream when a failed link restarts in order.
    down.federate(up, "x", line.port, resource_cleanup_mode="never")
    eventually(lambda: up.bound_keys() == ["k"])
    batch = MESSAGES // (KILLS + 1) + 1
    for step, first in enumerate(range(0, MESSAGES, batch)):
        before = eventually(lambda: [down.broker.ready_messages("q", down.vhost)])[0]
        eventually(lambda: publish_committed(up, range(first, min(first + batch, MESSAGES))))
        # The failure comes while the link is at work.
        end = time.monotonic() + 300
        while down.broker.ready_messages("q", down.vhost) == before:
            assert time.monotonic() < end, down.list("federation-links")
        if step == KILLS // 2:
            line.cut_until = time.monotonic() + CUT_S
        else:
            victim = (up, down)[step % 2].broker
            victim.kill()
            victim.start()
    seen, highest, repetitions = set(), -1, 0
    with down.channel() as channel:
        for method, _, body in channel.consume("q", auto_ack=True, inactivity_timeout=180):
            assert method, f"{MESSAGES - len(seen)} messages are missing"
            number = int(body)
            assert number <= highest + 1, "a message is lost or overtaken"
            repetitions += number in seen
            seen.add(number)
            highest = max(highest, number)
            if len(seen) == MESSAGES:
                break
    print(f"from {upstream} to {downstream}: {repetitions} repetitions")
