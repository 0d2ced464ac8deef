"""Shows that two small customers do not wait for the backlog of a large one."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("work", durable=True, arguments={"x-tenant-header": "customer"})
customers = ["acme"] * 5 + ["bakery", "cafe"] * 2
for customer in customers:
    properties = pika.BasicProperties(delivery_mode=2, headers={"customer": customer})
    channel.basic_publish("", "work", b"job", properties, mandatory=True)

channel.basic_qos(prefetch_count=1)
deliveries = channel.consume("work", inactivity_timeout=30)
served = []
for _ in customers:
    method, properties, _ = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    served.append(properties.headers["customer"])
    channel.basic_ack(method.delivery_tag)
print(*served)
connection.close()
