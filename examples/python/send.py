"""Sends three messages to the queue "hello"."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

# The broker answers each message with a confirm. pika receives it on a thread of its own and puts it here.
confirms = Queue()
channel.confirm_delivery(confirms.put)

# Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
channel.queue_declare("hello", durable=True)

for number in range(1, 4):
    persistent = pika.BasicProperties(delivery_mode=2)  # the message survives a restart too
    channel.basic_publish("", "hello", f"message {number}".encode(), persistent)
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")
    print(f"sent message {number}")
connection.close()
