"""Prints the messages of the queue "hello" as they arrive. Press Ctrl-C to end it."""

import os
import time

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
channel.queue_declare("hello", durable=True)


def handle(channel, method, properties, body):
    print(f"received {body.decode()}")
    channel.basic_ack(method.delivery_tag)  # done: the broker deletes the message


channel.basic_qos(prefetch_count=10)  # at most 10 unacknowledged messages at a time
try:
    channel.basic_consume("hello", handle)  # pika calls `handle` on a thread of its own
    while channel.is_open:
        time.sleep(1)
except KeyboardInterrupt:
    connection.close()
