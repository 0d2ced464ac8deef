"""Publishes three events. Each queue gets those whose routing key matches its pattern."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)

channel.exchange_declare("sales", "topic", durable=True)
patterns = {"sales.billing": "order.paid.*", "sales.europe": "*.*.eu", "sales.audit": "#"}
for queue, pattern in patterns.items():
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, "sales", pattern)

for key in ["order.paid.eu", "order.paid.us", "refund.sent.eu"]:
    channel.basic_publish("sales", key, b"")
    confirms.get(timeout=30)  # the message has reached all its queues

for queue in patterns:
    keys = []
    while method := channel.basic_get(queue, auto_ack=True)[0]:
        keys.append(method.routing_key)
    print(f"{queue}: {', '.join(keys)}")
connection.close()
