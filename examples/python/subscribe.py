"""Publishes one message, of which two subscribers each get a copy."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

channel.exchange_declare("news", "fanout", durable=True)
for queue in ["news.mail", "news.archive"]:
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, "news")

channel.basic_publish("news", "", b"we have opened")  # the publisher knows only the exchange

for queue in ["news.mail", "news.archive"]:
    bodies = Queue()
    channel.basic_consume(queue, lambda _, method, properties, body: bodies.put(body), auto_ack=True)
    print(f"{queue}: {bodies.get(timeout=30).decode()}")
connection.close()
