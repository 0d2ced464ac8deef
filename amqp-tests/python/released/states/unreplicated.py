"""Durable classic queues, which version 1 kept on the node that declared them, unless a policy migrated them to a group.

A migration moved the messages from the queue on the node, the predecessor, to a new replicated queue, the successor. The
conversion merges the two. These states need the program of version 1, and the saved directories have none of them.
"""

import dataclasses
import random
import re

from ..client import soon
from .base import Delay, State
from .queues import MIB

MIRRORED = frozendict({"ha-mode": "all"})


class Restarted(State):
    """The writer restarts the released program after `write`, because a queue skips message numbers at each start."""

    def after_restart(self):
        raise NotImplementedError

    def before_stop(self):
        """Runs when `after_restart` has run for all states, so that they wait for the node at the same time."""


def by_priority(messages):
    return sorted(messages, key=lambda message: -message.properties["priority"])


class QueuesOfEachGroup(Restarted):
    """Consecutive queues belong to different groups. In each, 0 is consumed, a client holds 1, and the rest is untouched."""

    QUEUES = tuple(f"plain-{number}" for number in range(4))

    def write(self):
        for queue in self.QUEUES:
            self.client.declare(queue)
            self.client.publish(self.client.messages(queue, range(3)))

    def after_restart(self):
        for queue in self.QUEUES:
            self.client.channel.basic_ack(self.client.get(queue)[0])
            self.client.get(queue)
            self.client.publish(self.client.messages(queue, [3, 4]))

    def use(self):
        for queue in self.QUEUES:
            self.client.publish(self.client.messages(queue, [5]))

    def check(self):
        for queue in self.QUEUES:
            held, *untouched, new = self.client.expect(queue, self.client.messages(queue, range(1, 6)))
            assert held.is_redelivered
            if not self.record.is_copy:
                assert not new.is_redelivered
                # After a kill, an unreplicated queue does not know which messages it has delivered.
                assert self.record.is_killed or not any(message.is_redelivered for message in untouched)


class AllPriorities(Restarted):
    """Each of the three runs publishes the priorities at both ends, and around 127, above which no queue was migrated."""

    PRIORITIES = (128, 0, 255, 1, 127, 254)

    def messages(self, run):
        count = len(self.PRIORITIES)
        messages = self.client.messages("priorities-255", range(run * count, (run + 1) * count))
        return [message.with_properties(priority=priority) for message, priority in zip(messages, self.PRIORITIES, strict=True)]

    def write(self):
        self.client.declare("priorities-255", {"x-max-priority": 255})
        self.client.publish(self.messages(0))

    def after_restart(self):
        self.client.set_policy("priorities-255", dict(MIRRORED))
        self.client.publish(self.messages(1))

    def use(self):
        self.client.publish(self.messages(2))

    def check(self):
        self.client.expect("priorities-255", by_priority(self.messages(0) + self.messages(1) + self.messages(2)))


def with_random_body(message):
    return dataclasses.replace(message, body=random.Random(message.id).randbytes(len(message.body)))


class LargeMessage(State):
    """The message 1 is larger than one response of the node from which it is copied."""

    def messages(self):
        first, last = self.client.messages("large-message", [0, 2])
        return [first, with_random_body(*self.client.messages("large-message", [1], 5 * MIB + 1)), last]

    def write(self):
        self.client.declare("large-message")
        self.client.publish(self.messages()[:2])

    def use(self):
        self.client.publish(self.messages()[2:])

    def check(self):
        self.client.expect("large-message", self.messages())


class IncompressibleBacklog(State):
    """A copy of this queue takes as much disk space as its messages."""

    COUNT = 100

    def messages(self):
        return [with_random_body(message) for message in self.client.messages("incompressible", range(self.COUNT), MIB)]

    def write(self):
        self.client.declare("incompressible")
        self.client.publish(self.messages())

    def use(self):
        assert self.client.count("incompressible") == self.COUNT

    def check(self):
        self.client.expect("incompressible", self.messages())


class Migrations(Restarted):
    """A queue without priorities, and two with them. Each step publishes six messages, two for each of three priorities."""

    name: str
    arguments = frozendict()
    FIRST_RUN, SECOND_RUN, AFTER_POLICY, AFTER_UPGRADE = range(4)

    def queues(self):
        """Returns the name and the highest priority of each queue."""
        return {self.name: None, f"{self.name}-9": 9, f"{self.name}-127": 127}

    def messages(self, queue, *steps):
        highest = self.queues()[queue] or 9
        numbers = [number for step in steps for number in range(6 * step, 6 * step + 6)]
        messages = zip(numbers, self.client.messages(queue, numbers), strict=True)
        return [message.with_properties(priority=(0, highest, 4)[number % 3]) for number, message in messages]

    def in_order(self, queue, messages):
        return by_priority(messages) if self.queues()[queue] else messages

    def publish(self, step):
        for queue in self.queues():
            self.client.publish(self.messages(queue, step))

    def old_messages(self, queue):
        return self.in_order(queue, self.messages(queue, self.FIRST_RUN, self.SECOND_RUN))

    def write(self):
        for queue, highest in self.queues().items():
            self.client.declare(queue, dict(self.arguments) | ({"x-max-priority": highest} if highest else {}))
        self.publish(self.FIRST_RUN)

    def after_restart(self):
        self.publish(self.SECOND_RUN)
        for queue in self.queues():
            self.before_policy(queue)
            self.client.set_policy(queue, dict(MIRRORED))

    def before_policy(self, queue):
        pass

    def use(self):
        self.publish(self.AFTER_UPGRADE)

    def expect(self, queue, old):
        """`old` are the messages from before the policy that the queue must still have."""
        return self.client.expect(queue, self.in_order(queue, old + self.messages(queue, self.AFTER_POLICY, self.AFTER_UPGRADE)))


def await_log_line(client, text, queue):
    """Only the log of the queue's node tells how far a migration is."""

    def attempt():
        assert re.search(rf"{text}.* vhost={client.vhost} queue={queue}$", client.nodes.output(client.index), re.MULTILINE)

    soon(attempt)


class CompletedMigrations(Migrations):
    """The successor has all messages, and has delivered the first two: one is acknowledged, and one has failed."""

    name = "migrated"
    arguments = frozendict({"x-delivery-limit": 5})

    def before_stop(self):
        for queue in self.queues():
            await_log_line(self.client, "queue migrated", queue)
            self.client.channel.basic_ack(self.client.get(queue)[0])
            self.client.channel.basic_reject(self.client.get(queue)[0])
        self.publish(self.AFTER_POLICY)

    def check(self):
        for queue in self.queues():
            failed, *others = self.expect(queue, self.old_messages(queue)[1:])
            assert failed.is_redelivered and failed.added_headers["x-delivery-count"] == 1
            assert not any(message.added_headers.get("x-delivery-count") for message in others)


class MigrationsWithHeldMessages(Migrations):
    """An open transaction has acknowledged five messages, so they stay in the predecessor. The successor has the others."""

    name = "split"
    HELD = 5

    def before_policy(self, queue):
        channel = self.client.channel.connection.channel()
        channel.tx_select()
        for message in self.old_messages(queue)[: self.HELD]:
            method, properties, _ = channel.basic_get(queue)
            assert properties.message_id == message.id
            channel.basic_ack(method.delivery_tag)

    def before_stop(self):
        for queue in self.queues():
            await_log_line(self.client, "queue migrated", queue)
            assert self.client.count(queue) == len(self.old_messages(queue)) - self.HELD
        self.publish(self.AFTER_POLICY)

    def check(self):
        for queue in self.queues():
            old = self.old_messages(queue)
            held, passed = old[: self.HELD], old[self.HELD :]
            # Version 1 would have passed the held messages on after the others too.
            found = self.expect(queue, passed + held)
            assert all(message.is_redelivered for message in found if message in held)


class WaitingMigrations(Migrations):
    """The single active consumer holds a message, so the predecessor has all old messages, and the successor the new ones."""

    name = "waiting"
    arguments = frozendict({"x-single-active-consumer": True})

    def before_policy(self, queue):
        channel = self.client.channel.connection.channel()
        channel.basic_qos(prefetch_count=1)
        method, _, _ = next(channel.consume(queue, inactivity_timeout=60))
        assert method

    def before_stop(self):
        for queue in self.queues():
            await_log_line(self.client, "migration is waiting for a consumer", queue)
        self.publish(self.AFTER_POLICY)

    def check(self):
        for queue in self.queues():
            assert self.expect(queue, self.old_messages(queue))[0].is_redelivered


class FairMigration(MigrationsWithHeldMessages):
    """A fair queue has a lane for each tenant instead of each priority. All these messages have the same tenant."""

    name = "split-fair"
    arguments = frozendict({"x-tenant-property": "app_id"})

    def queues(self):
        return {self.name: None}


class DeduplicationAfterMigration(Restarted):
    """A queue that dropped duplicates was not migrated, but a later policy could give producer sequences to a successor."""

    def messages(self, numbers):
        messages = zip(numbers, self.client.messages("sequences-later", numbers), strict=True)
        return [message.with_headers({"x-producer-name": "till", "x-sequence-number": number}) for number, message in messages]

    def write(self):
        self.client.declare("sequences-later")
        self.client.publish(self.messages([0, 1]))

    def after_restart(self):
        self.client.set_policy("sequences-later", dict(MIRRORED))

    def before_stop(self):
        await_log_line(self.client, "queue migrated", "sequences-later")
        self.client.set_policy("sequences-later", dict(MIRRORED) | {"producer-sequences": "deduplicate"})
        self.client.publish(self.messages([2, 3, 2]))

    def use(self):
        self.client.publish(self.messages([3, 4]))

    def check(self):
        self.client.publish(self.messages([2, 4]))
        self.client.expect("sequences-later", self.messages(range(5)))


class RetriesAfterMigration(Restarted, Delay):
    """A migrated message and a newer one wait for their retry in the successor. The third message is ready."""

    name = "migrated-retry"

    def write(self):
        self.client.declare(self.name)
        self.client.publish(self.client.messages(self.name, [0]))

    def after_restart(self):
        self.client.set_policy(self.name, dict(MIRRORED))

    def before_stop(self):
        client = self.client
        await_log_line(client, "queue migrated", self.name)
        client.publish(client.messages(self.name, [1]))
        client.set_policy(self.name, dict(MIRRORED) | {"delayed-retry-type": "all", "delayed-retry-min": self.remaining_ms()})
        for _ in range(2):
            client.channel.basic_reject(client.get(self.name)[0])
        client.publish(client.messages(self.name, [2]))

    def progress(self):
        return self.client.count(self.name) - 1, 2

    def check(self):
        found = self.client.expect(self.name, self.client.messages(self.name, range(3)))
        assert [message.added_headers.get("x-delivery-count", 0) for message in found] == [1, 1, 0]


class MirroredTransientQueues(Restarted):
    """One queue was mirrored from its declaration, and one was migrated. Both keep their messages, even transient ones."""

    QUEUES = ("transient-mirrored", "transient-migrated")

    def messages(self, queue, numbers):
        return [message.with_properties(delivery_mode=1) for message in self.client.messages(queue, numbers)]

    def write(self):
        self.client.set_policy("transient-mirrored", dict(MIRRORED))

    def after_restart(self):
        for queue in self.QUEUES:
            self.client.channel.queue_declare(queue, durable=False)
            self.client.publish(self.messages(queue, [0, 1]))
        self.client.set_policy("transient-migrated", dict(MIRRORED))

    def before_stop(self):
        await_log_line(self.client, "queue migrated", "transient-migrated")
        for queue in self.QUEUES:
            self.client.publish(self.messages(queue, [2, 3]))

    def use(self):
        for queue in self.QUEUES:
            self.client.publish(self.messages(queue, [4]))

    def check(self):
        for queue in self.QUEUES:
            self.client.expect(queue, self.messages(queue, range(5)))
