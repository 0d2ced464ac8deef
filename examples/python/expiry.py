"""Delays without a delay exchange: expired messages of one queue are moved to another one."""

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

# No program consumes from "steeping". Its messages expire there and are moved to "ready".
channel.queue_declare("ready", durable=True)
to_ready = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "ready"}
channel.queue_declare("steeping", durable=True, arguments=to_ready)

start = time.monotonic()
for tea, delay_ms in [("black", 3000), ("green", 1000), ("white", 2000)]:
    properties = pika.BasicProperties(delivery_mode=2, expiration=str(delay_ms))
    channel.basic_publish("", "steeping", tea.encode(), properties, mandatory=True)

deliveries = channel.consume("ready", inactivity_timeout=30)
for _ in range(3):
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
