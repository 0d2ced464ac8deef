"""Shows that two small customers do not wait for the backlog of a large one."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("work", durable=True, arguments={"x-tenant-header": "customer"})
customers = ["acme"] * 5 + ["bakery", "cafe"] * 2
for customer in customers:
    channel.basic_publish("", "work", b"job", pika.BasicProperties(delivery_mode=2, headers={"customer": customer}))
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")

channel.basic_qos(prefetch_count=1)
deliveries = Queue()
channel.basic_consume("work", lambda _, *delivery: deliveries.put(delivery))
served = []
for _ in customers:
    method, properties, _ = deliveries.get()
    served.append(properties.headers["customer"])
    channel.basic_ack(method.delivery_tag)
print(*served)
connection.close()
