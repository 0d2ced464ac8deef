"""Prints the messages of the queue "hello" as they arrive. Press Ctrl-C to end it."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.queue_declare("hello", durable=True)

channel.basic_qos(prefetch_count=10)  # at most 10 unacknowledged messages at a time
try:
    # A worker waits for as long as it takes. If the broker fails, the missing heartbeats raise an exception.
    for method, properties, body in channel.consume("hello"):
        print(f"received {body.decode()}")
        channel.basic_ack(method.delivery_tag)  # done: the broker deletes the message
    raise RuntimeError("the broker has cancelled the consumer, for instance because the queue was deleted")
except KeyboardInterrupt:
    connection.close()
