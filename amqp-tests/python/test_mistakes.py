"""The error for a typical mistake says what is allowed, or what to do."""

import pika
import pytest


def declare(arguments, **options):
    return lambda channel, name: channel.queue_declare(name, arguments=arguments, **{"durable": True, **options})


def declare_exchange(kind, arguments=None):
    return lambda channel, name: channel.exchange_declare(name, kind, arguments=arguments)


def consume(arguments, kind="classic"):
    def run(channel, name):
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": kind})
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume(name, print, arguments=arguments)

    return run


def publish(headers=None, **properties):
    def run(channel, name):
        arguments = {"x-delayed-type": "fanout", "x-transaction-check-queue": "checks"}
        channel.exchange_declare(name, "x-delayed-message", arguments=arguments)
        channel.confirm_delivery()
        channel.basic_publish(name, "", b"", pika.BasicProperties(headers=headers, **properties))

    return run


def in_turn(*steps):
    return lambda channel, name: [step(channel, name) for step in steps]


STREAM = {"x-queue-type": "stream"}
MISTAKES = [
    (declare({"x-message-ttl": "60000"}), "an integer of milliseconds"),
    (declare({"x-message-ttl": -1}), "{value_negative,-1}. Hint: use an integer of milliseconds"),
    (declare({"x-expires": 0}), "an integer of 1 or more"),
    (declare({"x-max-length": "10"}), "an integer of 0 or more"),
    (declare({"x-max-priority": 300}), "from 0 to 255"),
    (declare({"x-overflow": "reject"}), "drop-head, reject-publish or reject-publish-dlx"),
    (declare({"x-queue-type": "replicated"}), "classic, quorum or stream"),
    (declare({"x-queue-type": 1}), "{unacceptable_type,signedint}. Hint: use one of the strings"),
    (declare({"x-single-active-consumer": "true"}), "the boolean true or false"),
    (declare({"x-dead-letter-exchange": 1}), "use a string"),
    (declare({"x-dead-letter-routing-key": "k"}), "together with x-dead-letter-exchange"),
    (declare({"x-queue-type": "quorum", "x-dead-letter-strategy": "once"}), "at-most-once or at-least-once"),
    (declare({"x-max-age": "7D"}), "it needs x-queue-type stream"),
    (declare({**STREAM, "x-max-age": "7d"}), "such as 7D"),
    (declare({**STREAM, "x-message-ttl": 1}), "it needs x-queue-type classic or quorum"),
    (declare({"x-queue-type": "quorum"}, durable=False), "must be durable"),
    (declare({"x-cache-size": 0}), "from 1 to 1000000"),
    (declare({"x-producer-sequences": "dedup"}), "deduplicate, detect-gaps or increasing, got the string 'dedup'"),
    (declare({"x-producer-sequences": True}), "deduplicate, detect-gaps or increasing"),
    (declare({"x-message-group-property": "message_id"}), "app_id or correlation_id"),
    (declare({"x-message-group-max-unacked": 2}), "it needs x-message-group-header or x-message-group-property"),
    (declare({"x-tenant-header": 5}), "expected a string of 1 to 255 bytes, got the integer '5'"),
    (in_turn(declare({}), declare({"x-max-length": 1})), "declare it as before, or delete it first"),
    (lambda channel, _: channel.queue_declare("amq.mine"), "choose another name"),
    (declare_exchange("Topic"), "use direct, fanout, topic"),
    (declare_exchange("x-delayed-message"), "set x-delayed-type"),
    (declare_exchange("x-consistent-hash", {"hash-property": "type"}), "message_id, correlation_id or timestamp"),
    (declare_exchange("direct", {"x-transaction-timeout": "5"}), "an integer of 1 or more"),
    (consume({"x-priority": "high"}), "use an integer"),
    (consume({"x-consumer-timeout": -1}), "0 for no limit"),
    (consume({"x-stream-offset": "start"}, "stream"), "use first, last, next"),
    (consume({"x-stream-filter": 5}, "stream"), "an array of strings"),
    (publish(expiration="1m"), "a string of digits"),
    (publish({"CC": "key"}), "an array of strings"),
    (publish({"x-delay": 1000, "x-delay-id": 7}), "a string of 1 to 255 bytes"),
    (publish({"x-delay-id": "7", "x-delay-cancel": "true"}), "the boolean true or false"),
    (publish({"x-transaction-id": "1", "x-transaction-action": "PREPARE"}), "prepare, commit or rollback"),
    (publish({"x-transaction-action": "prepare"}), "it is missing"),
    (in_turn(lambda channel, _: channel.basic_ack(1), declare({})), "settle each delivery once"),
    (lambda channel, _: channel.tx_commit(), "send tx.select first"),
]


@pytest.mark.parametrize(("mistake", "remedy"), MISTAKES)
def test_an_error_says_what_is_allowed(connection, unique, mistake, remedy):
    name = unique("mistake")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
        mistake(connection.channel(), name)
    assert remedy in error.value.reply_text and not error.value.reply_text.endswith("...")
    channel = connection.channel()
    channel.queue_delete(name)
    channel.exchange_delete(name)
