"""Sends three messages with different delays, the longest first, and prints them as they arrive."""

import os
import time
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

# This exchange keeps each message for the time in its header x-delay, then routes it like a fanout exchange.
channel.exchange_declare("kettle", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_declare("tea", durable=True)
channel.queue_bind("tea", "kettle")

start = time.monotonic()
for tea, delay_ms in [("black", 3000), ("green", 1000), ("white", 2000)]:
    properties = pika.BasicProperties(delivery_mode=2, headers={"x-delay": delay_ms})
    channel.basic_publish("kettle", "", tea.encode(), properties)

deliveries = Queue()
channel.basic_consume("tea", lambda _, *delivery: deliveries.put(delivery))
for _ in range(3):
    method, _, body = deliveries.get()
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
