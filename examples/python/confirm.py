"""Shows what a confirm guarantees: run `publish`, kill the broker, start it again, run `count`."""

import os
import sys
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

if sys.argv[1] == "publish":
    confirms = Queue()
    channel.confirm_delivery(confirms.put)
    channel.queue_declare("confirmed", durable=True)
    for number in range(1000):
        channel.basic_publish("", "confirmed", str(number).encode(), pika.BasicProperties(delivery_mode=2))
        if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
            raise RuntimeError("the broker has refused the message")
    print("1000 confirmed")
else:
    queue = channel.queue_declare("confirmed", passive=True).method
    print(f"{queue.message_count} waiting")
    channel.queue_delete("confirmed")
connection.close()
