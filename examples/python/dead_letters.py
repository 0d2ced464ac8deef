"""A consumer rejects a message, which then waits in another queue with the reason."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()

channel.queue_declare("labels.failed", durable=True)
to_failed = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "labels.failed"}
channel.queue_declare("labels", durable=True, arguments=to_failed)
channel.basic_publish("", "labels", b"no street", pika.BasicProperties(delivery_mode=2))

channel.basic_consume("labels", lambda _, method, *message: channel.basic_reject(method.delivery_tag, requeue=False))

failed = Queue()
channel.basic_consume("labels.failed", lambda _, *delivery: failed.put(delivery))
method, properties, body = failed.get(timeout=30)
death = properties.headers["x-death"][0]
print(f"{body.decode()}: {death['reason']} in {death['queue']}")
channel.basic_ack(method.delivery_tag)
connection.close()
