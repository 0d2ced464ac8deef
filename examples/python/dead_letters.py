"""A consumer rejects a message, which then waits in another queue with the reason."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

channel.queue_declare("labels.failed", durable=True)
to_failed = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "labels.failed"}
channel.queue_declare("labels", durable=True, arguments=to_failed)
channel.basic_publish("", "labels", b"no street", pika.BasicProperties(delivery_mode=2), mandatory=True)

channel.basic_consume("labels", lambda _, method, *message: channel.basic_reject(method.delivery_tag, requeue=False))

method, properties, body = next(channel.consume("labels.failed", inactivity_timeout=30))
if method is None:
    raise TimeoutError("no message has arrived for 30 seconds")
death = properties.headers["x-death"][0]
print(f"{body.decode()}: {death['reason']} in {death['queue']}")
channel.basic_ack(method.delivery_tag)
connection.close()
