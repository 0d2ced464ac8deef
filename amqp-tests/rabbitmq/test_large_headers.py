"""RabbitMQ delivers a header that `x-death` has grown beyond `frame_max`. It must not cost the messages around it."""

import subprocess

import pika
import pytest

from conftest import PROGRAM, eventually

QUORUM = {"x-queue-type": "quorum"}
BODIES = [b"large header", *(b"%d" % number for number in range(100))]


def fill(rabbitmq):
    with rabbitmq.connect() as connection, connection.channel() as channel:
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True, arguments=QUORUM)
        expiring = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"}
        channel.queue_declare("expiring", durable=True, arguments=expiring)
        channel.basic_publish("", "expiring", BODIES[0], pika.BasicProperties(delivery_mode=2, headers={"trace": "t" * 130_950}))
        eventually(lambda: rabbitmq.ready_messages("q") == 1)
        channel.queue_delete("expiring")
        for body in BODIES[1:]:
            channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=2))


@pytest.mark.parametrize("way", ["shovel", "link", "migration"])
def test_all_messages_arrive_once(rabbitmq, warren, way):
    fill(rabbitmq)
    if way == "migration":
        command = [PROGRAM, "migrate", rabbitmq.uri, "--http", rabbitmq.http, "--quiet-time", "0"]
        subprocess.run(command, env={"WARREN_NODE": warren.http, "HOME": warren.folder}, timeout=300, check=True)
    with warren.connect() as connection, connection.channel() as channel:
        channel.queue_declare("q", durable=True, arguments=QUORUM)
        if way == "shovel":
            value = {"src-uri": rabbitmq.uri, "src-queue": "q", "dest-uri": "amqp://", "dest-queue": "q"}
            warren.api("PUT", "parameters/shovel/%2F/s", {"value": value})
        elif way == "link":
            warren.api("PUT", "parameters/federation-upstream/%2F/u", {"value": {"uri": rabbitmq.uri}})
            warren.api("PUT", "policies/%2F/p", {"pattern": "^q$", "definition": {"federation-upstream": "u"}})
        deliveries = channel.consume("q", auto_ack=True, inactivity_timeout=30)
        assert [next(deliveries)[2] for _ in BODIES] == BODIES
    eventually(lambda: rabbitmq.api("GET", "queues/%2F/q")["messages"] == 0)
    assert warren.ready_messages("q") == 0
