"""Sends a burst of 100 jobs to a queue that takes 80, and works them off at a steady pace."""

import os
import time
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("tickets", durable=True, arguments={"x-max-length": 80, "x-overflow": "reject-publish"})

accepted = 0
for number in range(100):
    channel.basic_publish("", "tickets", str(number).encode(), pika.BasicProperties(delivery_mode=2))
    # After a nack, a web shop would answer "please try again later".
    accepted += isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack)
print(f"{accepted} accepted, {100 - accepted} refused")

channel.basic_qos(prefetch_count=1)  # this worker gets its next job when it has finished the last one
deliveries = Queue()
channel.basic_consume("tickets", lambda _, *delivery: deliveries.put(delivery))
for _ in range(accepted):
    method, _, body = deliveries.get()
    time.sleep(0.01)  # the slow database
    channel.basic_ack(method.delivery_tag)
print(f"{accepted} done, one at a time")
connection.close()
