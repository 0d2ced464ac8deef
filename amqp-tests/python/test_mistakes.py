"""For a typical mistake, the error or its log line says what is allowed, or what to do."""

import pika
import pytest
from brokers import Brokers, eventually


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
# RabbitMQ has these errors too.
HINTED = [
    (declare({"x-message-ttl": "60000"}), "an integer of milliseconds"),
    (declare({"x-message-ttl": -1}), "use an integer of milliseconds"),
    (declare({"x-expires": 0}), "an integer of 1 or more"),
    (declare({"x-max-length": "10"}), "an integer of 0 or more"),
    (declare({"x-max-priority": 300}), "from 0 to 255"),
    (declare({"x-overflow": "reject"}), "drop-head, reject-publish or reject-publish-dlx"),
    (declare({"x-queue-type": "replicated"}), "classic, quorum or stream"),
    (declare({"x-queue-type": 1}), "use one of the strings"),
    (declare({"x-single-active-consumer": "true"}), "the boolean true or false"),
    (declare({"x-dead-letter-exchange": 1}), "use a string"),
    (declare({"x-dead-letter-routing-key": "k"}), "together with x-dead-letter-exchange"),
    (declare({"x-queue-type": "quorum", "x-dead-letter-strategy": "once"}), "at-most-once or at-least-once"),
    (declare({"x-max-age": "7D"}), "it needs x-queue-type stream"),
    (declare({**STREAM, "x-max-age": "7d"}), "such as 7D"),
    (declare({**STREAM, "x-message-ttl": 1}), "it needs x-queue-type classic or quorum"),
    (declare({"x-queue-type": "quorum"}, durable=False), "must be durable"),
    (in_turn(declare({}), declare({"x-max-length": 1})), " --argument='x-max-length=1'`"),
    (lambda channel, _: channel.queue_declare("amq.mine"), "choose another name"),
    (declare_exchange("Topic"), "use direct, fanout, topic"),
    (declare_exchange("x-delayed-message"), "set x-delayed-type"),
    (declare_exchange("x-consistent-hash", {"hash-property": "type"}), "message_id, correlation_id or timestamp"),
    (consume({"x-priority": "high"}), "use an integer"),
    (consume({"x-consumer-timeout": -1}), "0 for no limit"),
    (consume({"x-stream-offset": "start"}, "stream"), "use first, last, next"),
    (publish(expiration="1m"), "a string of digits"),
    (publish({"CC": "key"}), "an array of strings"),
    (in_turn(lambda channel, _: channel.basic_ack(1), declare({})), "settle each delivery once"),
    (lambda channel, _: channel.tx_commit(), "send tx.select first"),
]
OWN = [
    (declare({"x-cache-size": 0}), "from 1 to 1000000"),
    (declare({"x-producer-sequences": "dedup"}), "deduplicate, detect-gaps or increasing, got the string 'dedup'"),
    (declare({"x-producer-sequences": True}), "deduplicate, detect-gaps or increasing"),
    (declare({"x-message-group-property": "message_id"}), "app_id or correlation_id"),
    (declare({"x-message-group-max-unacked": 2}), "it needs x-message-group-header or x-message-group-property"),
    (declare({"x-tenant-header": 5}), "expected a string of 1 to 255 bytes, got the integer '5'"),
    (declare_exchange("direct", {"x-transaction-timeout": "5"}), "an integer of 1 or more"),
    (consume({"x-stream-filter": 5}, "stream"), "an array of strings"),
    (publish({"x-delay": 1000, "x-delay-id": 7}), "a string of 1 to 255 bytes"),
    (publish({"x-delay-id": "7", "x-delay-cancel": "true"}), "the boolean true or false"),
    (publish({"x-transaction-id": "1", "x-transaction-action": "PREPARE"}), "prepare, commit or rollback"),
    (publish({"x-transaction-action": "prepare"}), "it is missing"),
]


@pytest.fixture(scope="module")
def brokers(tmp_path_factory):
    with Brokers(tmp_path_factory.mktemp("brokers"), 1) as started:
        yield started


def reply_text(brokers, name, mistake):
    """Makes a mistake on a connection with this name, which its queue or exchange has too."""
    channel = brokers.channel(0, name)
    with channel.connection, pytest.raises(pika.exceptions.ChannelClosedByBroker) as error:
        mistake(channel, name)
    return error.value.reply_text


@pytest.mark.parametrize(("mistake", "remedy"), OWN)
def test_an_error_of_our_own_says_what_is_allowed(brokers, unique, mistake, remedy):
    text = reply_text(brokers, unique("mistake"), mistake)
    assert remedy in text and not text.endswith("...")


@pytest.mark.parametrize(("mistake", "remedy"), HINTED)
def test_the_hint_for_an_error_of_rabbitmq_is_only_in_the_log(brokers, unique, mistake, remedy):
    name = unique("mistake")
    assert remedy not in reply_text(brokers, name, mistake)

    def attempt():
        lines = (brokers.folder / "node1.log").read_text().splitlines()
        assert any(f'client_name="{name}"' in line and remedy in line.partition(" hint=")[2] for line in lines)

    eventually(attempt)
