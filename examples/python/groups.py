"""Shows that an unacknowledged message holds back its own order, and no other."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
channel.queue_declare("steps", durable=True, arguments={"x-queue-type": "quorum", "x-message-group-header": "order"})
for order, step in [("7", "created"), ("7", "paid"), ("8", "created"), ("8", "paid")]:
    properties = pika.BasicProperties(delivery_mode=2, headers={"order": order})
    channel.basic_publish("", "steps", f"order {order} {step}".encode(), properties)

channel.basic_qos(prefetch_count=50)
deliveries = Queue()
channel.basic_consume("steps", lambda _, *delivery: deliveries.put(delivery))


def receive():
    method, _, body = deliveries.get()
    print(body.decode())
    return method.delivery_tag


slow = receive()
channel.basic_ack(receive())
channel.basic_ack(receive())
channel.basic_ack(slow)  # only now order 7 continues
channel.basic_ack(receive())
connection.close()
