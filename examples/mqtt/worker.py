"""Prints the readings of all sensors. Press Ctrl-C to end it."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.queue_declare("readings", durable=True)
channel.queue_bind("readings", "amq.topic", "sensors.*.temperature")  # MQTT's / is AMQP's dot

print("waiting for readings")
try:
    for method, properties, body in channel.consume("readings"):
        print(f"{method.routing_key}: {body.decode()}")
        channel.basic_ack(method.delivery_tag)
    raise RuntimeError("the broker has cancelled the consumer, for instance because the queue was deleted")
except KeyboardInterrupt:
    connection.close()
