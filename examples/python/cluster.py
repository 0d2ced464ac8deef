"""Publishes to a replicated queue through one node of a cluster, and consumes through another."""

import sys
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3


def open_channel(url):
    parameters = pika.URLParameters(url)
    parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
    return pika.BlockingConnection(parameters).channel()


publisher, consumer = map(open_channel, sys.argv[1:] or ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5674"])

publisher.queue_declare("orders", durable=True)
publisher.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
for number in range(1, 1001):
    # The confirm arrives when a majority of the nodes has the message on disk.
    publisher.basic_publish("", "orders", str(number).encode(), pika.BasicProperties(delivery_mode=2), mandatory=True)
print("1000 confirmed")

deliveries = consumer.consume("orders", inactivity_timeout=30)
for _ in range(1000):
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    consumer.basic_ack(method.delivery_tag)
print("1000 received")
publisher.connection.close()
consumer.connection.close()
