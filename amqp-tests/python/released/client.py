"""What an application and an operator can do in one vhost. The checks use nothing else, so no internals can break them."""

import base64
import json
import time
import urllib.error
import urllib.request

import pika
from brokers import eventually

from .messages import Message, assert_same, message
from .nodes import AMQP_PORT, HTTP_PORT, PATIENCE_S

QUORUM = {"x-queue-type": "quorum"}


def soon(attempt):
    return eventually(attempt, PATIENCE_S)


def dead_letter_to(queue):
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}


class Client:
    """Is connected to one node until that node stops, so unacknowledged messages stay unacknowledged."""

    def __init__(self, nodes, vhost, index=0):
        self.nodes, self.vhost, self.index, self.host = nodes, vhost, index, nodes.host(index)
        self.channel = self.connect().channel()
        self.channel.confirm_delivery()

    def through(self, index):
        """Returns a client of another node. In version 1, a classic queue lives on the node that declared it."""
        return Client(self.nodes, self.vhost, index)

    def connect(self, user="guest", password="guest"):
        login = pika.PlainCredentials(user, password)
        limits = {"socket_timeout": PATIENCE_S, "stack_timeout": PATIENCE_S, "blocked_connection_timeout": PATIENCE_S}
        return pika.BlockingConnection(pika.ConnectionParameters(self.host, AMQP_PORT, self.vhost, login, heartbeat=0, **limits))

    def api(self, method, path, body=None):
        """VHOST in the path stands for the client's vhost."""
        return call_api(self.host, method, path.replace("VHOST", self.vhost), body)

    def set_policy(self, queue, definition):
        self.api("PUT", f"policies/VHOST/{queue}", {"pattern": f"^{queue}$", "apply-to": "queues", "definition": definition})

    def declare(self, queue, arguments=None):
        self.channel.queue_declare(queue, durable=True, arguments=arguments)

    def messages(self, queue, numbers, size=100):
        return [message(self.vhost, queue, number, size) for number in numbers]

    def publish(self, messages, channel=None):
        channel = channel or self.channel
        for one in messages:
            channel.basic_publish(one.exchange, one.routing_key, one.body, pika.BasicProperties(**one.properties))

    def count(self, queue):
        """Returns the number of ready messages."""
        return self.channel.queue_declare(queue, passive=True).method.message_count

    def browse(self, path):
        """Returns the HTTP API's descriptions of some messages, by their IDs."""
        page = self.api("GET", f"{path}?count=1000&truncate=1")
        return {row["properties"].get("message_id"): row for row in page["messages"]}

    def get(self, queue):
        """Waits for the next message, and returns its delivery tag and the message."""
        end = time.monotonic() + PATIENCE_S
        while not (delivery := self.channel.basic_get(queue))[0]:
            assert time.monotonic() < end, f"a message is missing in {queue}"
            time.sleep(0.05)
        return delivery[0].delivery_tag, Message.delivered(*delivery)

    def take(self, queue, count, arguments=None):
        """Consumes and acknowledges the next messages. Returns fewer if the others do not arrive."""
        taken = []
        with self.channel.connection.channel() as channel:
            # With this limit, and one acknowledgement at the end, no further message is delivered and requeued.
            channel.basic_qos(prefetch_count=count)
            tag = channel.basic_consume(queue, lambda _, *delivery: taken.append(delivery), arguments=arguments)
            end = time.monotonic() + PATIENCE_S
            while len(taken) < count and time.monotonic() < end:
                channel.connection.process_data_events(1)
            channel.basic_cancel(tag)
            channel.basic_ack(0, multiple=True)
        return [Message.delivered(*delivery) for delivery in taken]

    def expect(self, queue, expected):
        """Empties a queue, which must deliver exactly these messages in this order. Returns the deliveries."""
        found = self.take(queue, len(expected))
        assert_same(found, expected)
        assert self.count(queue) == 0, f"{queue} has further messages"
        return found


def call_api(host, method, path, body=None):
    headers = {"authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}", "content-type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{host}:{HTTP_PORT}/api/{path}", data, headers, method=method)
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            # This status asks for a later attempt, for example while a queue has no leader.
            if error.code != 503 or time.monotonic() > end:
                error.add_note(f"{method} {path}: {error.read().decode()}")
                raise
        time.sleep(0.2)
