"""Schedules two reminders, cancels one and replaces the other."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms, returns = Queue(), []
channel.confirm_delivery(confirms.put)
channel.add_on_return_callback(lambda *returned: returns.append(returned))
channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
channel.queue_declare("reminders", durable=True)
channel.queue_bind("reminders", "later")


def publish(text, headers, mandatory=False):
    """Waits for the confirm. Returns False if the broker has returned the message before it."""
    returns.clear()
    channel.basic_publish("later", "", text.encode(), pika.BasicProperties(delivery_mode=2, headers=headers), mandatory)
    if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
        raise RuntimeError("the broker has refused the message")
    return not returns


def remind(order, delay_ms, text):
    publish(text, {"x-delay": delay_ms, "x-delay-id": order, "x-delay-replace": True})


def cancel(order):
    was_waiting = publish("", {"x-delay-id": order, "x-delay-cancel": True}, mandatory=True)
    print(f"{order}: cancelled" if was_waiting else f"{order}: too late to cancel")


remind("order-7", 600_000, "order 7 is unpaid")
remind("order-8", 600_000, "order 8 is unpaid")
cancel("order-7")
remind("order-8", 500, "order 8 is urgent")

deliveries = Queue()
channel.basic_consume("reminders", lambda _, *delivery: deliveries.put(delivery))
method, _, body = deliveries.get()
print(f"received: {body.decode()}")
channel.basic_ack(method.delivery_tag)
cancel("order-8")
connection.close()
