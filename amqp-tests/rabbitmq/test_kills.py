"""A shovel moves a million messages from RabbitMQ while the two brokers are killed in turn."""

import bisect
import collections
import os

import pika

from conftest import eventually

MESSAGES = int(os.environ.get("WARREN_TEST_MESSAGES", "1000000"))
KILLS = 10
PREFETCH = 1000


def fill(broker):
    persistent = pika.BasicProperties(delivery_mode=2)
    with broker.connect() as connection:
        channel = connection.channel()
        channel.queue_declare("q", durable=True, arguments={"x-queue-mode": "lazy"})
        for number in range(MESSAGES):
            # The confirm of the last message shows that all are on disk.
            if number == MESSAGES - 1:
                channel.confirm_delivery()
            channel.basic_publish("", "q", str(number), persistent)


def drain(broker):
    """Yields the number of each message, and whether it is marked as a possible duplicate."""
    count = broker.ready_messages("q")
    with broker.connect() as connection:
        for _, (_, properties, body) in zip(range(count), connection.channel().consume("q", auto_ack=True)):
            yield int(body), "x-shovel-redelivered" in (properties.headers or {})


def test_kills_lose_no_message(rabbitmq, warren):
    fill(rabbitmq)
    shovel = {"src-uri": rabbitmq.uri, "src-queue": "q", "dest-uri": "amqp://", "dest-queue": "q", "src-prefetch-count": PREFETCH}
    warren.api("PUT", "parameters/shovel/%2F/s", {"value": shovel})
    # Positions in the destination queue. A kill of Warren may cut off unconfirmed messages before its position.
    kills = []
    for kill in range(1, KILLS + 1):
        position = max([MESSAGES * kill // (KILLS + 2), *(last + 3 * PREFETCH for last in kills)])
        eventually(lambda: warren.ready_messages("q") > position)
        kills.append(warren.ready_messages("q"))
        victim = (warren, rabbitmq)[kill % 2]
        victim.kill()
        victim.start()
    eventually(lambda: rabbitmq.ready_messages("q") == 0 and rabbitmq.api("GET", "queues/%2F/q")["messages"] == 0)
    expected, previous, duplicates = 0, -1, collections.Counter()
    for position, (number, is_marked) in enumerate(drain(warren)):
        if number == expected:
            expected += 1
        else:
            assert number < expected, "a message is lost or overtaken"
            assert is_marked
        # The step back counts, because the repetition after one kill may last beyond the next.
        if number <= previous:
            duplicates[bisect.bisect(kills, position + PREFETCH)] += previous - number + 1
        previous = number
    print("duplicates by kill (odd: RabbitMQ, even: Warren):", dict(duplicates))
    assert expected == MESSAGES
    # A killed source also repeats messages whose acknowledgements were not on its disk, which no shovel can prevent.
    assert all(duplicates[kill] <= PREFETCH for kill in range(2, KILLS + 1, 2))
