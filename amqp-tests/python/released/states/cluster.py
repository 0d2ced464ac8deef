"""What only a cluster has. The writer stops the last node before the others, and these states arise around that moment."""

import time

from ..client import QUORUM, dead_letter_to, soon
from ..messages import assert_same
from ..nodes import PATIENCE_S
from .base import State
from .queues import MIB
from .transfers import await_kept, reject_all

LAST_NODE = 2


class Outage(State):
    """`write` prepares the state, and the writer calls the other two methods around the stop of the last node."""

    def before_outage(self):
        pass

    def during_outage(self):
        raise NotImplementedError

    def await_arrival(self, queue, count):
        """The transfer goes on when all nodes are back. The checker's kill must not interrupt it, which may repeat messages."""

        def attempt():
            assert self.client.count(queue) >= count

        soon(attempt)

    def expect(self, queue, expected, may_repeat):
        """Like `Client.expect`, but can allow repetitions that are marked as redelivered."""
        found = {}
        while len(found) < len(expected) or self.client.count(queue) > 0:
            tag, message = self.client.get(queue)
            self.client.channel.basic_ack(tag)
            assert message.id not in found or (may_repeat and message.is_redelivered), f"{message.id} has arrived twice"
            found.setdefault(message.id, message)
        assert_same(list(found.values()), expected)


class Migration(Outage):
    """A policy has asked for replicas of a queue, and its node stops when only a part of the messages has been copied.

    Nothing can hold a migration at that point. But it commits only one megabyte at a time, so this backlog keeps it busy
    many times longer than the writer needs to see its beginning and stop the node.
    """

    OLD, NEW = 96, 3

    def messages(self):
        old = self.client.messages("migrating", range(self.OLD), MIB)
        return old + self.client.messages("migrating", range(self.OLD, self.OLD + self.NEW))

    def write(self):
        home = self.client.through(LAST_NODE)
        home.declare("migrating")
        home.publish(self.messages()[: self.OLD])

    def before_outage(self):
        self.client.set_policy("migrating", {"ha-mode": "all"})
        # The count is that of the old queue at first, and then that of the replicated one, which rises from 0.
        end = time.monotonic() + PATIENCE_S
        while not 0 < self.client.count("migrating") < self.OLD:
            assert time.monotonic() < end, "the migration was not seen in progress"

    def during_outage(self):
        assert 0 < self.client.count("migrating") < self.OLD, "the messages must be partly on each side"
        self.client.publish(self.messages()[self.OLD :])

    def use(self):
        self.await_arrival("migrating", self.OLD + self.NEW)

    def check(self):
        # A kill of the released program leaves the batch in flight on both sides.
        self.expect("migrating", self.messages(), may_repeat=self.record.is_killed)


class UnequalLogs(Outage):
    """Only two of three nodes have the last messages and the last declaration. There is a queue for each Raft group."""

    QUEUES = tuple(f"unequal-{number}" for number in range(4))

    def write(self):
        for queue in self.QUEUES:
            self.client.declare(queue, QUORUM)
            self.client.publish(self.client.messages(queue, range(2)))

    def during_outage(self):
        self.client.declare("declared-late")
        self.client.publish(self.client.messages("declared-late", range(2)))
        for queue in self.QUEUES:
            self.client.take(queue, 1)
            self.client.publish(self.client.messages(queue, range(2, 4)))

    def check(self):
        client = self.client.through(LAST_NODE)
        client.expect("declared-late", client.messages("declared-late", range(2)))
        for queue in self.QUEUES:
            client.expect(queue, client.messages(queue, range(1, 4)))


class UnavailableTarget(Outage):
    """Dead letters wait for an unreplicated queue whose node is down."""

    def write(self):
        self.client.through(LAST_NODE).declare("unavailable")
        self.client.declare("to-unavailable", dead_letter_to("unavailable"))

    def during_outage(self):
        reject_all(self.client, "to-unavailable", 3)
        await_kept(self.client, "to-unavailable", 3)

    def use(self):
        self.await_arrival("unavailable", 3)

    def check(self):
        # Version 1 may repeat such dead letters when their target is back, even without a crash.
        expected = [message.routed("", "unavailable") for message in self.client.messages("to-unavailable", range(3))]
        self.expect("unavailable", expected, may_repeat=True)
