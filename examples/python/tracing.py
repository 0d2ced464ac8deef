"""Prints the life of one message. A policy with the key `trace` must apply to the queue `traced`."""

import json
import os
import uuid

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.confirm_delivery()
channel.queue_declare("traced", durable=True)
message_id = str(uuid.uuid4())
channel.basic_publish("", "traced", b"hello", pika.BasicProperties(message_id=message_id))
channel.basic_ack(channel.basic_get("traced")[0].delivery_tag)

channel.basic_qos(prefetch_count=100)
entries = channel.consume("warren.trace", arguments={"x-stream-offset": "1h", "x-stream-filter": message_id})
for _ in range(4):
    method, _, body = next(entries)
    print(json.loads(body)["event"])
    channel.basic_ack(method.delivery_tag)
channel.connection.close()
