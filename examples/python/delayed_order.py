"""Publishes an order with a confirm, delays it by two seconds, and acknowledges it."""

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

# An order waits in "checkout.delay" until its TTL ends. The dead-letter exchange then routes it to "checkout.due".
delay = {"x-message-ttl": 2000, "x-dead-letter-exchange": "checkout", "x-dead-letter-routing-key": "due"}
channel.exchange_declare("checkout", "direct", durable=True)
channel.queue_declare("checkout.delay", durable=True, arguments=delay)
channel.queue_declare("checkout.due", durable=True)
channel.queue_bind("checkout.delay", "checkout", "new")
channel.queue_bind("checkout.due", "checkout", "due")

start = time.monotonic()
persistent = pika.BasicProperties(delivery_mode=2)
channel.basic_publish("checkout", "new", b"order 42", persistent, mandatory=True)
print("confirmed order 42")

method, _, body = next(channel.consume("checkout.due", inactivity_timeout=30))
if method is None:
    raise TimeoutError("no message has arrived for 30 seconds")
print(f"received {body.decode()} after {time.monotonic() - start:.0f} seconds")
channel.basic_ack(method.delivery_tag)
connection.close()
