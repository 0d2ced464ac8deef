"""Publishes to a replicated queue through one node of a cluster, and consumes through another."""

import sys
from queue import Queue

import pika

urls = sys.argv[1:] or ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5674"]
connections = [pika.Connection(pika.URLParameters(url)) for url in urls]
publisher, consumer = [connection.channel() for connection in connections]

publisher.queue_declare("orders", durable=True, arguments={"x-queue-type": "quorum"})
confirms = Queue()
publisher.confirm_delivery(confirms.put)
for number in range(1, 1001):
    publisher.basic_publish("", "orders", str(number).encode(), pika.BasicProperties(delivery_mode=2))
    # The confirm arrives when a majority of the nodes has the message on disk.
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")
print("1000 confirmed")

deliveries = Queue()
consumer.basic_consume("orders", lambda _, *delivery: deliveries.put(delivery))
for method, _, body in iter(deliveries.get, None):
    consumer.basic_ack(method.delivery_tag)
    if body == b"1000":
        break
print("1000 received")
for connection in connections:
    connection.close()
