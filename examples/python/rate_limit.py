"""Publishes six text messages at once, and receives five per second, although three workers are free."""

import os
import time
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
channel.queue_declare("sms", durable=True, arguments={"x-delivery-rate": 5})

channel.basic_qos(prefetch_count=1)
deliveries = Queue()
for _ in range(3):
    channel.basic_consume("sms", lambda _, *delivery: deliveries.put(delivery))

start = time.monotonic()
for number in range(6):
    channel.basic_publish("", "sms", f"text {number}".encode(), pika.BasicProperties(delivery_mode=2))
for _ in range(6):
    method, _, body = deliveries.get()
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
