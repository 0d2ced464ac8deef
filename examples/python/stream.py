"""Appends three events to a stream and reads two. The next run continues where this one stopped."""

import os

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.confirm_delivery()
channel.queue_declare("events", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "7D"})
for event in ["created", "paid", "shipped"]:
    channel.basic_publish("", "events", event.encode())

channel.basic_qos(prefetch_count=500)  # streams need a prefetch count
# The broker stores the offset under the name. "first" applies only while none is stored.
deliveries = channel.consume("events", arguments={"x-stream-consumer-name": "billing", "x-stream-offset": "first"})
for _ in range(2):
    method, properties, body = next(deliveries)
    print(f"offset {int(properties.headers['x-stream-offset'])}: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
channel.connection.close()
