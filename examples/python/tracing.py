"""Prints the life of one message. A policy with the key `trace` must apply to the queue `traced`."""

import json
import os
import uuid
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("traced", durable=True)
message_id = str(uuid.uuid4())
channel.basic_publish("", "traced", b"hello", pika.BasicProperties(message_id=message_id), mandatory=True)
channel.basic_ack(channel.basic_get("traced")[0].delivery_tag)

channel.basic_qos(prefetch_count=100)
wanted = {"x-stream-offset": "1h", "x-stream-filter": message_id}
entries = channel.consume("warren.trace", arguments=wanted, inactivity_timeout=30)
for _ in range(4):
    method, _, body = next(entries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(json.loads(body)["event"])
    channel.basic_ack(method.delivery_tag)
connection.close()
