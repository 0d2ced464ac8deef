"""Delays of each kind. All end at the same deadline, so the checker has to wait only once."""

import pika
import pytest

from ..client import QUORUM, dead_letter_to
from ..messages import assert_same
from .base import Delay

COUNT = 3


class DelayQueue(Delay):
    """Messages expire in the queue `name`, and are dead-lettered to a queue on another node."""

    name: str

    def messages(self):
        return self.client.messages(self.name, range(COUNT))

    def write(self):
        self.client.through(1).declare(f"{self.name}.due")
        self.begin(dead_letter_to(f"{self.name}.due"))

    def begin(self, arguments):
        """Declares the queue with these arguments and its own, and publishes the messages."""
        raise NotImplementedError

    def announced_ms(self):
        queue = self.client.api("GET", f"queues/VHOST/{self.name}")
        ttl_ms = queue["arguments"].get("x-message-ttl") or queue["effective_policy_definition"]["message-ttl"]
        return [row["expires_ms"] or row["arrived_ms"] + ttl_ms for row in self.waiting()]

    def waiting(self):
        return self.client.browse(f"queues/VHOST/{self.name}/messages").values()

    def progress(self):
        return self.client.count(f"{self.name}.due"), COUNT

    def check(self):
        due = f"{self.name}.due"
        for message in self.client.expect(due, [message.routed("", due) for message in self.messages()]):
            (death,) = message.added_headers["x-death"]
            assert (death["queue"], death["reason"], death["count"]) == (self.name, "expired", 1)


class TtlArgument(DelayQueue):
    name = "ttl"

    def begin(self, arguments):
        self.client.declare(self.name, arguments | {"x-message-ttl": self.remaining_ms()})
        self.client.publish(self.messages())


class QuorumTtl(TtlArgument):
    name = "ttl-quorum"

    def begin(self, arguments):
        super().begin(arguments | QUORUM)


class TtlPolicy(DelayQueue):
    name = "ttl-policy"

    def begin(self, arguments):
        definition = {key.removeprefix("x-"): value for key, value in arguments.items()}
        self.client.set_policy(self.name, definition | {"message-ttl": self.remaining_ms()})
        self.client.declare(self.name)
        self.client.publish(self.messages())


class Expiration(DelayQueue):
    """The messages wait behind one that never expires."""

    name = "expiration"

    def begin(self, arguments):
        self.client.declare(self.name, arguments)
        self.client.publish(self.client.messages(self.name, [COUNT]))
        expiration = str(self.remaining_ms())
        self.client.publish(message.with_properties(expiration=expiration) for message in self.messages())

    def announced_ms(self):
        lasting, *expiring = (row["expires_ms"] for row in self.waiting())
        assert lasting is None
        return expiring

    def check(self):
        super().check()
        self.client.expect(self.name, self.client.messages(self.name, [COUNT]))


class DelayedRetry(Delay):
    name, arguments = "retry", frozendict()

    def write(self):
        client = self.client
        client.declare(self.name, self.arguments | {"x-delayed-retry-type": "all", "x-delayed-retry-min": self.remaining_ms()})
        client.publish(client.messages(self.name, range(COUNT)))
        for _ in range(COUNT):
            client.channel.basic_reject(client.get(self.name)[0])
        # The confirm of a later message shows that the rejections are on disk too.
        client.publish(client.messages(self.name, [COUNT]))

    def progress(self):
        return self.client.count(self.name) - 1, COUNT

    def check(self):
        found = self.client.expect(self.name, self.client.messages(self.name, range(COUNT + 1)))
        assert [message.added_headers.get("x-delivery-count", 0) for message in found] == [1] * COUNT + [0]


class QuorumDelayedRetry(DelayedRetry):
    name, arguments = "retry-quorum", QUORUM


class DelayedExchange(Delay):
    """Of the named delays, one is replaced and one cancelled before the upgrade, and one is cancelled after it."""

    # The number of each message that must arrive, and its name.
    ARRIVING = frozendict({0: None, 1: "kept", 2: "replaced"})

    def message(self, number, name):
        (message,) = self.client.messages("delayed", [number])
        return message.routed("later", f"due.{number}").with_headers({"x-delay-id": name} if name else {})

    def delay(self, message, delay_ms, **headers):
        self.client.publish([message.with_headers({"x-delay": delay_ms, **headers})])

    def cancel(self, name):
        """The broker returns a cancellation that finds no message, and pika then raises an exception."""
        properties = pika.BasicProperties(headers={"x-delay-id": name, "x-delay-cancel": True})
        self.client.channel.basic_publish("later", "", b"", properties, mandatory=True)

    def write(self):
        client = self.client
        client.channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "topic"})
        client.through(2).declare("later.due")
        client.channel.queue_bind("later.due", "later", "due.*")
        for number, name in enumerate(["replaced", "cancelled-before", "cancelled-after"], start=len(self.ARRIVING)):
            self.delay(self.message(number, name), self.remaining_ms())
        self.cancel("cancelled-before")
        delay_ms = self.remaining_ms()
        for number, name in self.ARRIVING.items():
            replace = {"x-delay-replace": True} if name else {}
            self.delay(self.message(number, name), delay_ms + number, **replace)

    def use(self):
        self.cancel("cancelled-after")
        with pytest.raises(pika.exceptions.UnroutableError):
            self.cancel("cancelled-before")

    def announced_ms(self):
        return [row["deliver_at_ms"] for row in self.client.browse("exchanges/VHOST/later/delayed").values()]

    def progress(self):
        return self.client.count("later.due"), len(self.ARRIVING)

    def check(self):
        found = self.client.take("later.due", len(self.ARRIVING))
        for message in found:
            # The length of the delay depends on when it began.
            del message.properties["headers"]["x-delay"]
            message.properties["headers"].pop("x-delay-replace", None)
        assert_same(found, [self.message(number, name) for number, name in self.ARRIVING.items()])
        assert self.client.count("later.due") == 0 and not self.client.browse("exchanges/VHOST/later/delayed")


class HalfMessages(Delay):
    """Two transactions are open, and their first check is due at the deadline. Two others have an outcome."""

    NAMES = ("committed", "rolled-back", "open-commit", "open-rollback")
    OPEN = NAMES[2:]

    def message(self, name):
        (message,) = self.client.messages("half", [self.NAMES.index(name)])
        return message.routed("shop", name)

    def send(self, action, name):
        self.client.publish([self.message(name).with_headers({"x-transaction-id": name, "x-transaction-action": action})])

    def write(self):
        client = self.client
        client.declare("shop.checks")
        client.declare("shop.orders")
        arguments = {
            "x-transaction-check-queue": "shop.checks",
            "x-transaction-check-interval": 3_600_000,
            "x-transaction-timeout": self.remaining_ms(),
        }
        client.channel.exchange_declare("shop", "fanout", durable=True, arguments=arguments)
        client.channel.queue_bind("shop.orders", "shop")
        for name in self.NAMES:
            self.send("prepare", name)
        self.send("commit", "committed")
        self.send("rollback", "rolled-back")

    def announced_ms(self):
        return [row["next_check_ms"] for row in self.client.browse("exchanges/VHOST/shop/transactions").values()]

    def progress(self):
        return self.client.count("shop.checks"), len(self.OPEN)

    def check(self):
        checks = self.client.take("shop.checks", len(self.OPEN))
        found = [(check.properties["headers"]["x-transaction-id"], check.body) for check in checks]
        assert found == [(name, self.message(name).body) for name in self.OPEN]
        # The outcomes are remembered: repeating one has no effect, and reversing one is refused.
        self.send("commit", "committed")
        with pytest.raises(pika.exceptions.NackError):
            self.send("commit", "rolled-back")
        self.send("rollback", "open-rollback")
        self.send("commit", "open-commit")
        self.client.expect("shop.orders", [self.message("committed"), self.message("open-commit")])


class RememberedId(Delay):
    """A queue drops the repetitions of a message until it forgets the ID."""

    def message(self):
        return self.client.messages("cache-ttl", [0])[0].with_headers({"x-deduplication-header": "once"})

    def write(self):
        self.client.declare("cache-ttl", {"x-message-deduplication": True, "x-cache-ttl": self.remaining_ms()})
        self.client.publish([self.message()])

    def progress(self):
        self.client.publish([self.message()])
        return self.client.count("cache-ttl") - 1, 1

    def check(self):
        self.client.expect("cache-ttl", [self.message()] * 2)
