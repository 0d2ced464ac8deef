"""Sends three messages to the queue "hello"."""

import os

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.BlockingConnection(pika.URLParameters(url))
channel = connection.channel()
channel.confirm_delivery()  # basic_publish now returns only when the broker has stored the message

# Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
channel.queue_declare("hello", durable=True)

for number in range(1, 4):
    persistent = pika.BasicProperties(delivery_mode=2)  # the message survives a restart too
    channel.basic_publish("", "hello", f"message {number}".encode(), persistent)
    print(f"sent message {number}")
connection.close()
