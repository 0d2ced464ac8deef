"""Delays without a delay exchange: expired messages of one queue are moved to another one."""

import os
import time
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

# No program consumes from "steeping". Its messages expire there and are moved to "ready".
channel.queue_declare("ready", durable=True)
to_ready = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "ready"}
channel.queue_declare("steeping", durable=True, arguments=to_ready)

start = time.monotonic()
for tea, delay_ms in [("black", 3000), ("green", 1000), ("white", 2000)]:
    properties = pika.BasicProperties(delivery_mode=2, expiration=str(delay_ms))
    channel.basic_publish("", "steeping", tea.encode(), properties)

deliveries = Queue()
channel.basic_consume("ready", lambda _, *delivery: deliveries.put(delivery))
for _ in range(3):
    method, _, body = deliveries.get()
    print(f"{time.monotonic() - start:.1f} s: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
