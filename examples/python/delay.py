"""Sends three messages with different delays, the longest first, and prints them as they arrive."""

import os
import time
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

# This exchange keeps each message for the time in its header x-delay, then routes it like a fanout exchange.
channel.exchange_declare("kettle", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_declare("tea", durable=True)
channel.queue_bind("tea", "kettle")

start = time.monotonic()
for tea, delay_ms in [("black", 3000), ("green", 1000), ("white", 2000)]:
    properties = pika.BasicProperties(delivery_mode=2, headers={"x-delay": delay_ms})
    channel.basic_publish("kettle", "", tea.encode(), properties, mandatory=True)

deliveries = channel.consume("tea", inactivity_timeout=30)
for _ in range(3):
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
