"""Publishes one message, of which two subscribers each get a copy."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

channel.exchange_declare("news", "fanout", durable=True)
for queue in ["news.mail", "news.archive"]:
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, "news")

channel.basic_publish("news", "", b"we have opened", mandatory=True)  # the publisher knows only the exchange

for queue in ["news.mail", "news.archive"]:
    subscriber = connection.channel()
    method, _, body = next(subscriber.consume(queue, auto_ack=True, inactivity_timeout=30))
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(f"{queue}: {body.decode()}")
connection.close()
