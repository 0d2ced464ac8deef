"""Repeats some messages, as a producer does after a failure. The queue stores each number once."""

import os
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("invoices", durable=True, arguments={"x-producer-sequences": "detect-gaps"})

for number in [1, 2, 3, 2, 3, 4, 6]:  # 2 and 3 are repeated, and 5 is lost
    headers = {"x-producer-name": "billing-1", "x-sequence-number": number}
    properties = pika.BasicProperties(delivery_mode=2, headers=headers)
    # A duplicate is confirmed like its first copy.
    channel.basic_publish("", "invoices", f"invoice {number}".encode(), properties, mandatory=True)

while body := channel.basic_get("invoices", auto_ack=True)[2]:
    print(body.decode())
connection.close()
