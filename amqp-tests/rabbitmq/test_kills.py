"""A shovel moves a million messages from RabbitMQ while the two brokers are killed in turn."""

import bisect
import collections
import os

import pika
import pytest

from conftest import eventually

MESSAGES = int(os.environ.get("WARREN_TEST_MESSAGES", "1000000"))
KILLS = 10
PREFETCH = 1000
# A busy classic queue keeps up to this many acknowledgements in memory (`queue_index_max_journal_entries`), also
# committed ones. A quorum queue frees prefetch only for acknowledgements that are on disk.
UNWRITTEN_ACKS_MAX = {"classic": 32768, "quorum": 0}
ARGUMENTS = {"classic": {"x-queue-mode": "lazy"}, "quorum": {"x-queue-type": "quorum"}}


def fill(broker, kind):
    with broker.connect() as connection:
        channel = connection.channel()
        channel.queue_declare("q", durable=True, arguments=ARGUMENTS[kind])
        for number in range(MESSAGES):
            # The confirm of the last message shows that all are on disk.
            if number == MESSAGES - 1:
                channel.confirm_delivery()
            headers = {"x-producer-name": "p", "x-sequence-number": number}
            channel.basic_publish("", "q", str(number), pika.BasicProperties(delivery_mode=2, headers=headers))


def drain(broker):
    """Yields the number of each message, and whether it is marked as a possible duplicate."""
    count = broker.ready_messages("q")
    with broker.connect() as connection:
        for _, (_, properties, body) in zip(range(count), connection.channel().consume("q", auto_ack=True)):
            yield int(body), "x-shovel-redelivered" in properties.headers


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_kills_lose_no_message_and_repeat_a_limited_number(rabbitmq, warren, kind):
    fill(rabbitmq, kind)
    with warren.connect() as connection, connection.channel() as channel:
        for queue, arguments in {"q": {}, "unique": {"x-producer-sequences": "deduplicate"}}.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            channel.queue_bind(queue, "amq.direct", "q")
    shovel = {"src-uri": rabbitmq.uri, "src-queue": "q", "dest-uri": "amqp://", "dest-exchange": "amq.direct", "src-prefetch-count": PREFETCH}
    warren.api("PUT", "parameters/shovel/%2F/s", {"value": shovel})
    # Positions in the destination queue. A kill of Warren may cut off unconfirmed messages before its position.
    kills = []
    for kill in range(1, KILLS + 1):
        # New messages show that the repetition after the previous kill is over.
        moved = max(MESSAGES * kill // (KILLS + 2), warren.ready_messages("unique") + 5 * PREFETCH)
        eventually(lambda: warren.ready_messages("unique") > moved)
        kills.append(warren.ready_messages("q"))
        victim = (warren, rabbitmq)[kill % 2]
        victim.kill()
        victim.start()
    eventually(lambda: rabbitmq.ready_messages("q") == 0 and rabbitmq.api("GET", "queues/%2F/q")["messages"] == 0)
    seen, highest, duplicates = set(), -1, collections.Counter()
    for position, (number, is_marked) in enumerate(drain(warren)):
        assert number > highest or is_marked
        # After a restart, a quorum queue may deliver new messages before it requeues those of its lost consumer.
        assert number <= highest + 1 or kind == "quorum", "a message is lost or overtaken"
        if number in seen:
            duplicates[bisect.bisect(kills, position + PREFETCH)] += 1
        seen.add(number)
        highest = max(highest, number)
    print(kind, "queue, duplicates by kill (odd: RabbitMQ, even: Warren):", dict(duplicates))
    assert len(seen) == warren.ready_messages("unique") == MESSAGES
    for kill, count in duplicates.items():
        assert count <= PREFETCH + (UNWRITTEN_ACKS_MAX[kind] if kill % 2 else 0)
