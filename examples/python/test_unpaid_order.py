"""Tests a delay of 30 minutes without waiting for it. The fixture `warren` is a broker without queues."""

import pika
import pytest


@pytest.mark.filterwarnings("ignore:BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
def test_an_unpaid_order_is_cancelled(warren):
    with pika.BlockingConnection(pika.URLParameters(warren.amqp_url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        # An order waits in "unpaid" until its time to live ends, and then moves to "cancelled".
        delay = {"x-message-ttl": 30 * 60_000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "cancelled"}
        channel.queue_declare("unpaid", durable=True, arguments=delay)
        channel.queue_declare("cancelled", durable=True)
        channel.basic_publish("", "unpaid", b"order 7", mandatory=True)  # the 30 minutes have begun with the confirm

        warren.advance(minutes=29)
        assert channel.basic_get("cancelled", auto_ack=True)[2] is None
        warren.advance(minutes=1)
        assert channel.basic_get("cancelled", auto_ack=True)[2] == b"order 7"
