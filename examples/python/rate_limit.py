"""Publishes six text messages at once, and receives five per second, although the worker could take all of them."""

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
channel.queue_declare("sms", durable=True, arguments={"x-delivery-rate": 5})

start = time.monotonic()
for number in range(6):
    channel.basic_publish("", "sms", f"text {number}".encode(), pika.BasicProperties(delivery_mode=2), mandatory=True)

channel.basic_qos(prefetch_count=10)
deliveries = channel.consume("sms", inactivity_timeout=30)
for _ in range(6):
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
