"""Shows that an unacknowledged message holds back its own order, and no other."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("steps", durable=True, arguments={"x-queue-type": "quorum", "x-message-group-header": "order"})
for order, step in [("7", "created"), ("7", "paid"), ("8", "created"), ("8", "paid")]:
    properties = pika.BasicProperties(delivery_mode=2, headers={"order": order})
    channel.basic_publish("", "steps", f"order {order} {step}".encode(), properties, mandatory=True)

channel.basic_qos(prefetch_count=50)
deliveries = channel.consume("steps", inactivity_timeout=30)


def receive():
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    print(body.decode())
    return method.delivery_tag


slow = receive()
channel.basic_ack(receive())
channel.basic_ack(receive())
channel.basic_ack(slow)  # only now order 7 continues
channel.basic_ack(receive())
connection.close()
