"""Publishes to a replicated queue through one node of a cluster, and consumes through another."""

import sys

import pika

urls = sys.argv[1:] or ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5674"]
connections = [pika.BlockingConnection(pika.URLParameters(url)) for url in urls]
publisher, consumer = [connection.channel() for connection in connections]

publisher.queue_declare("orders", durable=True, arguments={"x-queue-type": "quorum"})
publisher.confirm_delivery()
for number in range(1, 1001):
    # Returns when a majority of the nodes has the message on disk.
    publisher.basic_publish("", "orders", str(number).encode(), pika.BasicProperties(delivery_mode=2), mandatory=True)
print("1000 confirmed")

for method, _, body in consumer.consume("orders"):
    consumer.basic_ack(method.delivery_tag)
    if body == b"1000":
        break
print("1000 received")
for connection in connections:
    connection.close()
