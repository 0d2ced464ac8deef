"""Schedules two reminders, cancels one and replaces the other."""

import os

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
channel = pika.BlockingConnection(pika.URLParameters(url)).channel()
channel.confirm_delivery()
channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_declare("reminders", durable=True)
channel.queue_bind("reminders", "later")


def remind(order, delay_ms, text):
    headers = {"x-delay": delay_ms, "x-delay-id": order, "x-delay-replace": True}
    channel.basic_publish("later", "", text.encode(), pika.BasicProperties(delivery_mode=2, headers=headers))


def cancel(order):
    properties = pika.BasicProperties(headers={"x-delay-id": order, "x-delay-cancel": True})
    try:
        channel.basic_publish("later", "", b"", properties, mandatory=True)
        print(f"{order}: cancelled")
    except pika.exceptions.UnroutableError:
        print(f"{order}: too late to cancel")


remind("order-7", 600_000, "order 7 is unpaid")
remind("order-8", 600_000, "order 8 is unpaid")
cancel("order-7")
remind("order-8", 500, "order 8 is urgent")

method, _, body = next(channel.consume("reminders"))
print(f"received: {body.decode()}")
channel.basic_ack(method.delivery_tag)
cancel("order-8")
channel.connection.close()
