"""Declared objects. Most are checked by their effect, because a definition that is only listed would be of no use."""

import pika
import pytest

from .base import State


class Users(State):
    PERMISSIONS = frozendict({"configure": "^$", "write": r"^amq\.topic$", "read": "^allowed$"})

    @property
    def user(self):
        return f"ann-{self.client.vhost}"

    def write(self):
        client = self.client
        client.declare("allowed")
        client.declare("forbidden")
        client.api("PUT", f"users/{self.user}", {"password": "first", "tags": "management"})
        client.api("PUT", f"users/{self.user}", {"password": "sësame", "tags": "monitoring"})
        client.api("PUT", f"permissions/VHOST/{self.user}", self.PERMISSIONS)
        client.api("PUT", f"topic-permissions/VHOST/{self.user}", {"exchange": "amq.topic", "write": r"^ann\.", "read": ""})

    def check(self):
        assert self.client.api("GET", f"users/{self.user}")["tags"] == ["monitoring"]
        assert self.client.api("GET", f"permissions/VHOST/{self.user}").items() >= self.PERMISSIONS.items()
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            self.client.connect(self.user, "first")
        with self.client.connect(self.user, "sësame") as connection:
            reader, writer = connection.channel(), connection.channel()
            reader.basic_get("allowed")
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
                reader.basic_get("forbidden")
            writer.confirm_delivery()
            writer.basic_publish("amq.topic", "ann.orders", b"")
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
                writer.basic_publish("amq.topic", "bob.orders", b"")


class Bindings(State):
    """A topic exchange feeds a queue and a headers exchange, and has an alternate exchange. One binding was removed."""

    def write(self):
        channel = self.client.channel
        channel.exchange_declare("others", "fanout", durable=True)
        channel.exchange_declare("by-header", "headers", durable=True, internal=True)
        channel.exchange_declare("by-topic", "topic", durable=True, arguments={"alternate-exchange": "others"})
        for queue in ("orders", "even", "others"):
            self.client.declare(queue)
        channel.queue_bind("orders", "by-topic", "order.*")
        channel.queue_bind("orders", "by-topic", "invoice.*")
        channel.queue_unbind("orders", "by-topic", "invoice.*")
        channel.exchange_bind("by-header", "by-topic", "order.#")
        channel.queue_bind("even", "by-header", "", {"x-match": "all", "flag": True})
        channel.queue_bind("others", "others")

    def check(self):
        keys = ["order.new", "order.paid", "order.new.urgent", "invoice.new"]
        sent = [one.routed("by-topic", key) for one, key in zip(self.client.messages("routed", range(4)), keys, strict=True)]
        self.client.publish(sent)
        for queue, numbers in {"orders": [0, 1], "even": [0, 2], "others": [3]}.items():
            self.client.expect(queue, [sent[number] for number in numbers])


class Partitions(State):
    """A consistent hash exchange sends each key to the same queue as before, so the messages of a key stay in order."""

    QUEUES = ("partition-0", "partition-1", "partition-2")
    KEYS = 12

    def publish(self, numbers):
        messages = zip(numbers, self.client.messages("partitions", numbers), strict=True)
        self.client.publish(message.routed("partitions", f"key-{number % self.KEYS}") for number, message in messages)

    def write(self):
        self.client.channel.exchange_declare("partitions", "x-consistent-hash", durable=True)
        for queue in self.QUEUES:
            self.client.declare(queue)
            self.client.channel.queue_bind(queue, "partitions", "1")
        self.publish(range(self.KEYS))

    def check(self):
        self.publish(range(self.KEYS, 2 * self.KEYS))
        counts = {queue: count for queue in self.QUEUES if (count := self.client.count(queue))}
        assert sum(counts.values()) == 2 * self.KEYS and len(counts) > 1
        for queue, count in counts.items():
            keys = [message.routing_key for message in self.client.take(queue, count)]
            assert keys[: count // 2] == keys[count // 2 :]


class Parameters(State):
    def values(self):
        return {
            "global-parameters/owner-of-VHOST": {"team": "shop"},
            # No policy uses this upstream, so nothing connects to it.
            "parameters/federation-upstream/VHOST/origin": {"uri": "amqp:///%2F", "max-hops": 2},
        }

    def write(self):
        for path, value in self.values().items():
            self.client.api("PUT", path, {"value": value})
        self.client.api("PUT", "vhost-limits/VHOST/max-queues", {"value": 500})

    def check(self):
        for path, value in self.values().items():
            assert self.client.api("GET", path)["value"] == value
        assert [row["value"] for row in self.client.api("GET", "vhost-limits/VHOST")] == [{"max-queues": 500}]


class QueueSettings(State):
    """Three queues keep two messages each: because of a policy, an operator policy, and an altered argument."""

    def write(self):
        client = self.client
        client.set_policy("by-policy", {"max-length": 2})
        client.api("PUT", "operator-policies/VHOST/cap", {"pattern": "^by-operator$", "definition": {"max-length": 2}})
        client.declare("by-policy")
        client.declare("by-operator")
        client.declare("altered", {"x-max-length": 1})
        client.api("PATCH", "queues/VHOST/altered", {"arguments": {"x-max-length": 2}})

    def check(self):
        # Clients may still declare an altered queue with its previous arguments.
        self.client.declare("altered", {"x-max-length": 1})
        for queue in ("by-policy", "by-operator", "altered"):
            self.client.publish(self.client.messages(queue, range(3)))
            self.client.expect(queue, self.client.messages(queue, [1, 2]))


class PausedAndDeletedQueues(State):
    def write(self):
        client = self.client
        for queue in ("paused", "purged", "deleted"):
            client.declare(queue)
            client.publish(client.messages(queue, range(2)))
        client.api("PUT", "queues/VHOST/paused/pause")
        client.channel.queue_purge("purged")
        client.channel.queue_delete("deleted")
        client.publish(client.messages("purged", [2]))

    def check(self):
        client = self.client
        assert client.channel.basic_get("paused")[0] is None
        client.api("PUT", "queues/VHOST/paused/resume")
        client.expect("paused", client.messages("paused", range(2)))
        client.expect("purged", client.messages("purged", [2]))
        assert "deleted" not in [row["name"] for row in client.api("GET", "queues/VHOST?columns=name")]
