"""Shows that two small customers do not wait for the backlog of a large one."""

import os

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.confirm_delivery()
channel.queue_declare("work", durable=True, arguments={"x-tenant-header": "customer"})
customers = ["acme"] * 5 + ["bakery", "cafe"] * 2
for customer in customers:
    channel.basic_publish("", "work", b"job", pika.BasicProperties(delivery_mode=2, headers={"customer": customer}))

channel.basic_qos(prefetch_count=1)
deliveries, served = channel.consume("work"), []
for _ in customers:
    method, properties, _ = next(deliveries)
    served.append(properties.headers["customer"])
    channel.basic_ack(method.delivery_tag)
print(*served)
channel.connection.close()
