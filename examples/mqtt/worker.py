"""Prints the readings of all sensors. Press Ctrl-C to end it."""

import os
import time

import pika

connection = pika.Connection(pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")))
channel = connection.channel()
channel.queue_declare("readings", durable=True)
channel.queue_bind("readings", "amq.topic", "sensors.*.temperature")  # MQTT's / is AMQP's dot


def handle(channel, method, properties, body):
    print(f"{method.routing_key}: {body.decode()}")
    channel.basic_ack(method.delivery_tag)


try:
    channel.basic_consume("readings", handle)
    print("waiting for readings")
    while channel.is_open:
        time.sleep(1)
except KeyboardInterrupt:
    connection.close()
