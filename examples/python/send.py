"""Sends three messages to the queue "hello"."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

# Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
channel.queue_declare("hello", durable=True)

persistent = pika.BasicProperties(delivery_mode=2)  # the message survives a restart too
for number in range(1, 4):
    # Mandatory: if no queue takes the message, the broker returns it instead of dropping it.
    channel.basic_publish("", "hello", f"message {number}".encode(), persistent, mandatory=True)
    print(f"sent message {number}")
connection.close()
