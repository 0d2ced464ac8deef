"""Shows what a confirm guarantees: run `publish`, kill the broker, start it again, run `count`."""

import os
import sys

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.BlockingConnection(pika.URLParameters(url))
channel = connection.channel()

if sys.argv[1] == "publish":
    channel.confirm_delivery()  # basic_publish now waits for the confirm
    channel.queue_declare("confirmed", durable=True)
    for number in range(1000):
        channel.basic_publish("", "confirmed", str(number).encode(), pika.BasicProperties(delivery_mode=2))
    print("1000 confirmed")
else:
    queue = channel.queue_declare("confirmed", passive=True).method
    print(f"{queue.message_count} waiting")
    channel.queue_delete("confirmed")
connection.close()
