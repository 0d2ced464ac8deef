"""Delayed delivery with a durable queue whose expired messages are dead-lettered (behaviours 186, 188, 191-196)."""

import time

import pika
import pytest

# For a busy machine. The simulation and `scripts/bench --waits` have the tight limits.
LATENESS_MAX_S = 1
ROUNDING_TOLERANCE_S = 0.002  # both sides round their clocks to milliseconds


def run(channel, unique, delays_ms):
    """Publishes one message per delay and returns the lateness of the latest delivery. Fails if one is early."""
    exchange, delay, target = unique("x"), unique("delay"), unique("target")
    channel.exchange_declare(exchange, "direct", durable=True)
    arguments = {"x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": "due"}
    channel.queue_declare(delay, durable=True, arguments=arguments)
    channel.queue_declare(target, durable=True)
    channel.queue_bind(delay, exchange, "wait")
    channel.queue_bind(target, exchange, "due")
    sent = []
    for number, delay_ms in enumerate(delays_ms):
        before = time.monotonic()
        properties = pika.BasicProperties(delivery_mode=2, expiration=str(delay_ms))
        channel.basic_publish(exchange, "wait", str(number).encode(), properties, mandatory=True)
        sent.append((before, time.monotonic()))
    late_s, arrived = 0.0, []
    for method, properties, body in channel.consume(target, inactivity_timeout=20):
        assert method, f"only {len(arrived)} of {len(sent)} messages arrived"
        now, number = time.monotonic(), int(body)
        before, after = sent[number]
        delay_ms = delays_ms[number]
        assert now - before + ROUNDING_TOLERANCE_S >= delay_ms / 1000, f"{number} is early"
        late_s = max(late_s, now - after - delay_ms / 1000)
        check_dead_letter(method, properties, exchange, delay, delay_ms)
        channel.basic_ack(method.delivery_tag)
        arrived.append(number)
        if len(arrived) == len(sent):
            break
    channel.cancel()
    assert sorted(arrived) == list(range(len(sent)))
    channel.queue_delete(delay)
    channel.queue_delete(target)
    channel.exchange_delete(exchange)
    return late_s


def check_dead_letter(method, properties, exchange, delay, delay_ms):
    assert (method.exchange, method.routing_key, method.redelivered) == (exchange, "due", False)
    assert (properties.expiration, properties.delivery_mode) == (None, 2)
    (death,) = properties.headers["x-death"]
    assert death.pop("time")
    assert death == {
        "count": 1,
        "reason": "expired",
        "queue": delay,
        "exchange": exchange,
        "routing-keys": ["wait"],
        "original-expiration": str(delay_ms),
    }
    assert properties.headers["x-first-death-queue"] == delay
    assert properties.headers["x-first-death-reason"] == "expired"
    assert properties.headers["x-first-death-exchange"] == exchange


@pytest.mark.parametrize(
    "delays_ms", [[1500, 300, 900, 100, 600, 1200, 300, 2000, 50, 700], [400] * 10], ids=["mixed", "equal"]
)
def test_delayed_messages_arrive_on_time(channel, unique, delays_ms):
    channel.confirm_delivery()
    assert run(channel, unique, delays_ms) <= LATENESS_MAX_S
