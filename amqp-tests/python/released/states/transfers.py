"""Messages that have left their publisher or their queue, and cannot reach their target yet."""

from ..client import QUORUM, dead_letter_to, soon
from .base import State

AT_LEAST_ONCE = QUORUM | {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}


def reject_all(client, queue, count):
    client.publish(client.messages(queue, range(count)))
    for _ in range(count):
        client.channel.basic_reject(client.get(queue)[0], requeue=False)


def await_kept(client, source, count):
    """Waits until the released program has set aside this many messages of a source."""

    def attempt():
        assert sum(row["count"] for row in client.api("GET", "undeliverable/VHOST") if row["source"] == source) == count

    soon(attempt)


def expect_rejected(client, source, target, count, route=None):
    expected = [message.routed(*route or ("", target)) for message in client.messages(source, range(count))]
    for message in client.expect(target, expected):
        (death,) = message.added_headers["x-death"]
        assert (death["queue"], death["reason"], death["count"]) == (source, "rejected", 1)


class AtLeastOnce(State):
    """Dead letters wait for a queue that is full, and for one that is missing. They arrive without an operator."""

    def write(self):
        client = self.client
        client.set_policy("full", {"max-length": 1, "overflow": "reject-publish"})
        client.declare("full")
        for target, waiting in (("full", 3), ("missing", 4)):
            client.declare(f"to-{target}", AT_LEAST_ONCE | dead_letter_to(target))
            reject_all(client, f"to-{target}", 4)
            await_kept(client, f"to-{target}", waiting)

    def check(self):
        assert self.client.count("full") == 1
        self.client.api("DELETE", "policies/VHOST/full")
        self.client.declare("missing")
        for target in ("full", "missing"):
            expect_rejected(self.client, f"to-{target}", target, 4)


class AtLeastOnceFanOut(State):
    """One of two targets has its copies, and must not get them again. The source was deleted while the others waited."""

    def write(self):
        client = self.client
        client.set_policy("fan-full", {"max-length": 1, "overflow": "reject-publish"})
        client.channel.exchange_declare("fan", "fanout", durable=True)
        for target in ("fan-full", "fan-free"):
            client.declare(target)
            client.channel.queue_bind(target, "fan")
        client.declare("to-fan", AT_LEAST_ONCE | {"x-dead-letter-exchange": "fan", "x-dead-letter-routing-key": "all"})
        reject_all(client, "to-fan", 3)
        await_kept(client, "to-fan", 2)
        client.channel.queue_delete("to-fan")

    def check(self):
        self.client.api("DELETE", "policies/VHOST/fan-full")
        # A program may leave the dead letters of a deleted queue to an operator.
        self.client.api("POST", "undeliverable/VHOST/messages/retry", {"filter": {"source": "to-fan"}})
        for target in ("fan-full", "fan-free"):
            expect_rejected(self.client, "to-fan", target, 3, route=("fan", "all"))


class Undeliverable(State):
    """Dead letters whose exchange is missing. They arrive when an operator has declared it and retries them."""

    def write(self):
        self.client.declare("misrouted", {"x-dead-letter-exchange": "repaired", "x-dead-letter-routing-key": "retried"})
        reject_all(self.client, "misrouted", 3)
        await_kept(self.client, "misrouted", 3)

    def check(self):
        client = self.client
        rows = client.browse("undeliverable/VHOST/messages")
        for message in client.messages("misrouted", range(3)):
            description = rows[message.id]["undeliverable"]
            assert (description["source"], description["reason"]) == ("misrouted", "no_exchange")
        client.channel.exchange_declare("repaired", "fanout", durable=True)
        client.declare("retried")
        client.channel.queue_bind("retried", "repaired")
        client.api("POST", "undeliverable/VHOST/messages/retry", {"filter": {"source": "misrouted"}})
        expect_rejected(client, "misrouted", "retried", 3, route=("repaired", "retried"))


class UnroutableDelayed(State):
    """No queue was bound to a delayed exchange when the delay of a message ended."""

    def messages(self):
        return [one.routed("unbound", "late").with_headers({"x-delay": 1}) for one in self.client.messages("unbound", [0])]

    def write(self):
        self.client.channel.exchange_declare("unbound", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
        self.client.publish(self.messages())
        await_kept(self.client, "unbound", 1)

    def check(self):
        self.client.declare("bound-late")
        self.client.channel.queue_bind("bound-late", "unbound", "late")
        self.client.api("POST", "undeliverable/VHOST/messages/retry", {"filter": {"source": "unbound", "reason": "no_route"}})
        # The broker negates the header of a message that has waited.
        self.client.expect("bound-late", [message.with_headers({"x-delay": -1}) for message in self.messages()])


class Shovels(State):
    """One shovel runs. Another has a backlog, because its destination is missing."""

    def write(self):
        client = self.client
        client.declare("running.to")
        for name in ("running", "waiting"):
            client.declare(f"{name}.from")
            definition = {
                "src-uri": f"amqp:///{client.vhost}",
                "src-queue": f"{name}.from",
                "dest-uri": f"amqp:///{client.vhost}",
                "dest-queue": f"{name}.to",
                "dest-predeclared": True,
                "dest-publish-properties": {"app_id": name},
            }
            client.api("PUT", f"parameters/shovel/VHOST/{name}", {"value": definition})
        client.publish(client.messages("waiting.from", range(3)))

    def check(self):
        client = self.client
        client.publish(client.messages("running.from", range(3)))
        client.declare("waiting.to")
        # The shovel's own next attempt can be half a minute away.
        soon(lambda: client.api("DELETE", "shovels/vhost/VHOST/waiting/restart"))
        for name in ("running", "waiting"):
            sent = client.messages(f"{name}.from", range(3))
            client.expect(f"{name}.to", [message.routed("", f"{name}.to").with_properties(app_id=name) for message in sent])
