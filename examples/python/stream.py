"""Appends three events to a stream and reads two. The next run continues where this one stopped."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("events", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "7D"})
for event in ["created", "paid", "shipped"]:
    channel.basic_publish("", "events", event.encode(), mandatory=True)

channel.basic_qos(prefetch_count=500)  # streams need a prefetch count
# The broker stores the offset under the name. "first" applies only while none is stored.
start = {"x-stream-consumer-name": "billing", "x-stream-offset": "first"}
deliveries = channel.consume("events", arguments=start, inactivity_timeout=30)
for _ in range(2):
    method, properties, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(f"offset {int(properties.headers['x-stream-offset'])}: {body.decode()}")
    channel.basic_ack(method.delivery_tag)
connection.close()
