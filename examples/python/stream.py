"""Appends three events to a stream and reads two. The next run continues where this one stopped."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("events", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "7D"})
for event in ["created", "paid", "shipped"]:
    channel.basic_publish("", "events", event.encode())
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")

channel.basic_qos(prefetch_count=500)  # streams need a prefetch count
# The broker stores the offset under the name. "first" applies only while none is stored.
start = {"x-stream-consumer-name": "billing", "x-stream-offset": "first"}
deliveries = Queue()
channel.basic_consume("events", lambda _, *delivery: deliveries.put(delivery), arguments=start)
for _ in range(2):
    method, properties, body = deliveries.get()
    print(f"offset {int(properties.headers['x-stream-offset'])}: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
