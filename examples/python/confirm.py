"""Shows what a confirm guarantees: run `publish`, kill the broker, start it again, run `count`."""

import os
import sys
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return

if sys.argv[1:] == ["publish"]:
    channel.queue_declare("confirmed", durable=True)
    persistent = pika.BasicProperties(delivery_mode=2)
    for number in range(1000):
        channel.basic_publish("", "confirmed", str(number).encode(), persistent, mandatory=True)
    print("1000 confirmed")
elif sys.argv[1:] == ["count"]:
    queue = channel.queue_declare("confirmed", passive=True).method
    print(f"{queue.message_count} waiting")
    channel.queue_delete("confirmed")
else:
    sys.exit("the argument must be publish or count")
connection.close()
