"""Messages that wait in queues and streams, and what these remember about messages that have left."""

from ..client import QUORUM, dead_letter_to, soon
from ..messages import assert_same
from .base import State

MIB = 1024 * 1024


class Backlogs(State):
    """Queues of each type, with a consumed head and a gap. In a cluster, each node has an unreplicated one."""

    def queues(self):
        unreplicated = [(f"classic-{index}", index, None) for index in self.client.nodes.indexes]
        return [*unreplicated, ("quorum", 1, QUORUM), ("mirrored", 2, None)]

    def write(self):
        self.client.set_policy("mirrored", {"ha-mode": "all"})
        for queue, index, arguments in self.queues():
            client = self.client.through(index)
            client.declare(queue, arguments)
            client.publish(client.messages(queue, range(12)))
            tags = [client.get(queue)[0] for _ in range(4)]
            for number in (0, 1, 3):
                client.channel.basic_ack(tags[number])
            client.channel.basic_nack(tags[2])
            # The confirm of a later message shows that the acknowledgements are on disk too.
            client.publish(client.messages(queue, [12]))

    def use(self):
        for queue, _, _ in self.queues():
            for name, row in self.client.browse(f"queues/VHOST/{queue}/messages").items():
                arrived = self.client.nodes.clock.from_api(row["arrived_ms"])
                assert self.record.began - 1 <= arrived <= self.record.ended + 1, f"the arrival time of {name} has changed"
            self.client.publish(self.client.messages(queue, [13]))

    def check(self):
        for queue, _, _ in self.queues():
            self.client.expect(queue, self.client.messages(queue, [2, *range(4, 14)]))


class LargeBacklogs(State):
    """Exceeds the memory and the log of the writer's first run. Chunks of 4 MiB and more are files of their own."""

    def queues(self):
        return [("large", 1, None), ("large-quorum", 0, QUORUM)]

    def messages(self, queue):
        return self.client.messages(queue, [0], 5 * MIB) + self.client.messages(queue, range(1, 100), 60_000)

    def write(self):
        for queue, index, arguments in self.queues():
            client = self.client.through(index)
            client.declare(queue, arguments)
            client.publish(self.messages(queue))

    def check(self):
        for queue, _, _ in self.queues():
            self.client.expect(queue, self.messages(queue))


class SharedBodies(State):
    """The log has one copy of a body that goes to several queues, and it writes a large body ahead of its record."""

    QUEUES = frozendict({"shared-a": None, "shared-b": None, "shared-quorum": QUORUM})

    def messages(self):
        messages = self.client.messages("shared", [0], 20_000) + self.client.messages("shared", [1], 2 * MIB + 1)
        return [message.routed("shared", "all") for message in messages]

    def write(self):
        self.client.channel.exchange_declare("shared", "fanout", durable=True)
        for queue, arguments in self.QUEUES.items():
            self.client.declare(queue, arguments)
            self.client.channel.queue_bind(queue, "shared")
        self.client.publish(self.messages())

    def check(self):
        for queue in self.QUEUES:
            self.client.expect(queue, self.messages())


class FailedDeliveries(State):
    """Message 0 has failed twice, and 1 once. A client holds both when the node stops, which is not a failure."""

    QUEUES = frozendict({"failed": {}, "failed-quorum": QUORUM})

    def write(self):
        client = self.client
        for queue, arguments in self.QUEUES.items():
            client.declare(f"{queue}.dead")
            client.declare(queue, arguments | dead_letter_to(f"{queue}.dead") | {"x-delivery-limit": 2})
            client.publish(client.messages(queue, range(2)))
            for failures in (2, 1):
                for _ in range(failures):
                    client.channel.basic_reject(client.get(queue)[0])
                client.get(queue)
            client.publish(client.messages(queue, [2]))

    def check(self):
        client = self.client
        for queue in self.QUEUES:
            tags, found = zip(*(client.get(queue) for _ in range(3)), strict=True)
            assert_same(found, client.messages(queue, range(3)))
            assert [message.added_headers.get("x-delivery-count", 0) for message in found] == [2, 1, 0]
            assert found[0].is_redelivered and found[1].is_redelivered
            client.channel.basic_reject(tags[0])
            client.expect(f"{queue}.dead", [found[0].routed("", f"{queue}.dead")])


class Priorities(State):
    QUEUES = frozendict(
        {"priorities": {"x-max-priority": 9}, "priorities-200": {"x-max-priority": 200}, "priorities-quorum": QUORUM}
    )

    def messages(self, queue):
        messages = self.client.messages(queue, range(9))
        return [message.with_properties(priority=(1, 9, 5)[number % 3]) for number, message in enumerate(messages)]

    def write(self):
        for queue, arguments in self.QUEUES.items():
            self.client.declare(queue, arguments)
            self.client.publish(self.messages(queue)[:6])

    def use(self):
        for queue in self.QUEUES:
            self.client.publish(self.messages(queue)[6:])

    def check(self):
        for queue in self.QUEUES:
            self.client.expect(queue, sorted(self.messages(queue), key=lambda message: -message.properties["priority"]))


class Tenants(State):
    """A fair queue keeps the messages of each tenant apart, and lets the tenants take turns."""

    def messages(self):
        messages = self.client.messages("fair", range(6))
        return [message.with_headers({"tenant": tenant}) for message, tenant in zip(messages, "aaabbb", strict=True)]

    def tenant(self, message):
        return message.properties["headers"]["tenant"]

    def write(self):
        self.client.declare("fair", {"x-tenant-header": "tenant"})
        self.client.publish(self.messages())

    def check(self):
        rows = self.client.api("GET", "queues/VHOST/fair/tenants")
        assert sorted(row["tenant"] for row in rows) == ["a", "b"]
        found = self.client.take("fair", 6)
        # A tenant loses its turn while its messages are read from disk, so only the order within each tenant is fixed.
        assert_same(sorted(found, key=self.tenant), self.messages())
        assert self.client.count("fair") == 0


class MessageGroups(State):
    """Message 1 is parked, because a client holds message 0 of the same group when the node stops."""

    def messages(self):
        messages = self.client.messages("groups", range(3))
        return [message.with_headers({"group": group}) for message, group in zip(messages, "aab", strict=True)]

    def write(self):
        self.client.declare("groups", {"x-message-group-header": "group"})
        self.client.publish(self.messages())
        self.client.get("groups")
        self.client.get("groups")

    def check(self):
        (tag, first), (_, second) = self.client.get("groups"), self.client.get("groups")
        self.client.channel.basic_ack(tag)
        assert_same([first, self.client.get("groups")[1], second], self.messages())


class Transactions(State):
    """A transaction across two queues was committed. Another is open when the node stops, and must leave no trace."""

    QUEUES = frozendict({"tx": None, "tx-quorum": QUORUM})

    def write(self):
        for queue, arguments in self.QUEUES.items():
            self.client.through(1).declare(queue, arguments)
        channel = self.client.channel.connection.channel()
        channel.tx_select()
        for number in range(2):
            for queue in self.QUEUES:
                self.client.publish(self.client.messages(queue, [number]), channel)
            if number == 0:
                channel.tx_commit()

    def check(self):
        for queue in self.QUEUES:
            self.client.expect(queue, self.client.messages(queue, [0]))


class Duplicates(State):
    """Queues remember the IDs and sequence numbers of the messages 0, 1 and 3. Message 0 is consumed, and 2 is a gap."""

    IDS = frozendict({"x-message-deduplication": True, "x-cache-size": 100})
    SEQUENCES = frozendict({"x-producer-sequences": "detect-gaps"})
    QUEUES = frozendict({"ids": IDS, "ids-quorum": IDS | QUORUM, "sequences": SEQUENCES, "sequences-quorum": SEQUENCES | QUORUM})

    def messages(self, queue, numbers):
        return [
            message.with_headers({"x-deduplication-header": message.id, "x-producer-name": "till", "x-sequence-number": number})
            for number, message in zip(numbers, self.client.messages(queue, numbers), strict=True)
        ]

    def write(self):
        for queue, arguments in self.QUEUES.items():
            self.client.declare(queue, arguments)
            self.client.publish(self.messages(queue, [0, 1]))
            self.client.take(queue, 1)
            self.client.publish(self.messages(queue, [3]))

    def check(self):
        for queue in self.QUEUES:
            self.client.publish(self.messages(queue, range(5)))
            self.client.expect(queue, self.messages(queue, [1, 3, 2, 4]))


class Streams(State):
    """One consumer has stored its offset by acknowledging, and an operator has set that of another."""

    OFFSETS = frozendict({"billing": 104, "search": 107})

    def read(self, name, count):
        return self.client.take("stream", count, {"x-stream-consumer-name": name, "x-stream-offset": "first"})

    def check_offsets(self):
        assert {row["name"]: row["offset"] for row in self.client.api("GET", "queues/VHOST/stream/offsets")} == self.OFFSETS

    def write(self):
        client = self.client
        client.declare("stream", {"x-queue-type": "stream", "x-stream-initial-offset": 100})
        client.publish(client.messages("stream", range(100, 104)))
        with client.channel.connection.channel() as reader:
            reader.basic_qos(prefetch_count=10)
            arguments = {"x-stream-consumer-name": "billing", "x-stream-offset": "first"}
            deliveries = reader.consume("stream", arguments=arguments, inactivity_timeout=60)
            for _ in range(4):
                reader.basic_ack(next(deliveries)[0].delivery_tag)
        client.publish(client.messages("stream", range(104, 109)))
        client.api("PUT", "queues/VHOST/stream/offsets/search", {"offset": 107})
        soon(self.check_offsets)
        client.publish(client.messages("stream", [109]))

    def use(self):
        self.client.publish(self.client.messages("stream", [110]))

    def check(self):
        soon(self.check_offsets)
        for name, first in (self.OFFSETS | {"newcomer": 100}).items():
            found = self.read(name, 111 - first)
            assert_same(found, self.client.messages("stream", range(first, 111)))
            *old, new = (message.added_headers["x-stream-offset"] for message in found)
            # A stream skips offsets when it starts from a copy of its data.
            assert old == list(range(first, 110)) and new >= 110
