"""A worker that fails twice. The broker waits before each new attempt, longer each time."""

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

channel.queue_declare("payments.failed", durable=True)
arguments = {
    "x-delayed-retry-type": "all",  # wait after every failure
    "x-delayed-retry-min": 1000,  # 1 s at first
    "x-delayed-retry-multiplier": 2,  # then 2 s, 4 s, 8 s
    "x-delivery-limit": 4,  # after 4 retries the message is moved to "payments.failed"
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "payments.failed",
}
channel.queue_declare("payments", durable=True, arguments=arguments)
channel.basic_publish("", "payments", b"42 euros", pika.BasicProperties(delivery_mode=2), mandatory=True)

start = time.monotonic()
for method, properties, body in channel.consume("payments", inactivity_timeout=30):
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    failures = (properties.headers or {}).get("x-delivery-count", 0)
    print(f"{time.monotonic() - start:.1f} s: attempt {failures + 1}")
    if failures == 2:
        channel.basic_ack(method.delivery_tag)
        break
    channel.basic_nack(method.delivery_tag)  # back to the queue
connection.close()
