"""Publishes three events. Each queue gets those whose routing key matches its pattern."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

channel.exchange_declare("sales", "topic", durable=True)
patterns = {"sales.billing": "order.paid.*", "sales.europe": "*.*.eu", "sales.audit": "#"}
for queue, pattern in patterns.items():
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, "sales", pattern)

for key in ["order.paid.eu", "order.paid.us", "refund.sent.eu"]:
    channel.basic_publish("sales", key, b"", mandatory=True)

for queue in patterns:
    keys = []
    while method := channel.basic_get(queue, auto_ack=True)[0]:
        keys.append(method.routing_key)
    print(f"{queue}: {', '.join(keys)}")
connection.close()
