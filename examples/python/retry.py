"""A worker that fails twice. The broker waits before each new attempt, longer each time."""

import os
import time
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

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
channel.basic_publish("", "payments", b"42 euros", pika.BasicProperties(delivery_mode=2))

start = time.monotonic()
deliveries = Queue()
channel.basic_consume("payments", lambda _, *delivery: deliveries.put(delivery))
while True:
    method, properties, body = deliveries.get()
    failures = (properties.headers or {}).get("x-delivery-count", 0)
    print(f"{time.monotonic() - start:.1f} s: attempt {failures + 1}")
    if failures == 2:
        channel.basic_ack(method.delivery_tag)
        break
    channel.basic_nack(method.delivery_tag)  # back to the queue
connection.close()
