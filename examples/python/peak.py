"""Sends a burst of 100 jobs to a queue that takes 80, and works them off at a steady pace."""

import os
import time
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("tickets", durable=True, arguments={"x-max-length": 80, "x-overflow": "reject-publish"})

accepted = 0
for number in range(100):
    try:
        channel.basic_publish("", "tickets", str(number).encode(), pika.BasicProperties(delivery_mode=2), mandatory=True)
        accepted += 1
    except pika.exceptions.NackError:
        pass  # the queue is full; a web shop would answer "please try again later"
print(f"{accepted} accepted, {100 - accepted} refused")

channel.basic_qos(prefetch_count=1)  # this worker gets its next job when it has finished the last one
deliveries = channel.consume("tickets", inactivity_timeout=30)
for _ in range(accepted):
    method, _, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    time.sleep(0.01)  # the slow database
    channel.basic_ack(method.delivery_tag)
print(f"{accepted} done, one at a time")
connection.close()
