"""Schedules two reminders, cancels one and replaces the other."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_declare("reminders", durable=True)
channel.queue_bind("reminders", "later")


def publish(text, headers):
    properties = pika.BasicProperties(delivery_mode=2, headers=headers)
    channel.basic_publish("later", "", text.encode(), properties, mandatory=True)


def remind(order, delay_ms, text):
    publish(text, {"x-delay": delay_ms, "x-delay-id": order, "x-delay-replace": True})


def cancel(order):
    try:
        publish("", {"x-delay-id": order, "x-delay-cancel": True})
        print(f"{order}: cancelled")
    except pika.exceptions.UnroutableError:  # the broker returns a cancellation that finds no message
        print(f"{order}: too late to cancel")


remind("order-7", 600_000, "order 7 is unpaid")
remind("order-8", 600_000, "order 8 is unpaid")
cancel("order-7")
remind("order-8", 500, "order 8 is urgent")

deliveries = channel.consume("reminders", inactivity_timeout=30)
method, _, body = next(deliveries)
if method is None:
    raise TimeoutError("no message has arrived for 30 seconds")
print(f"received: {body.decode()}")
channel.basic_ack(method.delivery_tag)
cancel("order-8")
connection.close()
