"""Prints the life of one message. A policy with the key `trace` must apply to the queue `traced`."""

import json
import os
import uuid
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("traced", durable=True)
message_id = str(uuid.uuid4())
channel.basic_publish("", "traced", b"hello", pika.BasicProperties(message_id=message_id))
if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
    raise RuntimeError("the broker has refused the message")
channel.basic_ack(channel.basic_get("traced")[0].delivery_tag)

channel.basic_qos(prefetch_count=100)
entries, wanted = Queue(), {"x-stream-offset": "1h", "x-stream-filter": message_id}
channel.basic_consume("warren.trace", lambda _, *entry: entries.put(entry), arguments=wanted)
for _ in range(4):
    method, _, body = entries.get()
    print(json.loads(body)["event"])
    channel.basic_ack(method.delivery_tag)
connection.close()
