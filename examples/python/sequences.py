"""Repeats some messages, as a producer does after a failure. The queue stores each number once."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("invoices", durable=True, arguments={"x-producer-sequences": "detect-gaps"})

for number in [1, 2, 3, 2, 3, 4, 6]:  # 2 and 3 are repeated, and 5 is lost
    headers = {"x-producer-name": "billing-1", "x-sequence-number": number}
    channel.basic_publish("", "invoices", f"invoice {number}".encode(), pika.BasicProperties(headers=headers))
    # A duplicate is confirmed like its first copy.
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")

while body := channel.basic_get("invoices", auto_ack=True)[2]:
    print(body.decode())
connection.close()
