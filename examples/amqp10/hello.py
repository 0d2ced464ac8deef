"""Declares a queue, and sends and receives three messages over AMQP 1.0."""

import os
import signal
from urllib.parse import urlsplit

from rabbitmq_amqp_python_client import AMQPMessagingHandler, Environment, Message, OutcomeState, QuorumQueueSpecification


class Finished(Exception):
    pass


class Printer(AMQPMessagingHandler):
    def on_amqp_message(self, event):
        text = bytes(event.message.body).decode()
        print("received", text)
        self.delivery_context.accept(event)  # only now does the broker remove the message
        if text == "message 3":
            raise Finished


broker = urlsplit(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
connection = Environment(uri=f"amqp://guest:guest@{broker.hostname}:{broker.port}/").connection()
connection.dial()
connection.management().declare_queue(QuorumQueueSpecification(name="greetings"))

publisher = connection.publisher("/queues/greetings")
for number in (1, 2, 3):
    delivery = publisher.publish(Message(body=f"message {number}".encode(), durable=True))
    if delivery.remote_state != OutcomeState.ACCEPTED:
        raise RuntimeError(f"the broker has not stored message {number}: {delivery.remote_state}")
    print("sent message", number)  # the message is on disk

signal.alarm(30)  # `run` has no timeout, so this ends the program if a message is missing
try:
    connection.consumer("/queues/greetings", message_handler=Printer()).run()
except Finished:
    connection.close()
