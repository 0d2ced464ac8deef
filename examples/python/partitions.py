"""Three workers subscribe to all six partitions of a topic, and get two each."""

import functools
import os
import time
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
received = []


def handle(worker, index, channel, method, properties, body):
    received.append((worker, index))
    channel.basic_ack(method.delivery_tag)


# Each worker would be a process of its own.
connections = {worker: pika.BlockingConnection(parameters) for worker in "ABC"}
for worker, connection in connections.items():
    channel = connection.channel()
    channel.basic_qos(prefetch_count=10)
    for index in range(6):
        callback = functools.partial(handle, worker, index)
        channel.basic_consume(f"parcels-{index}", callback, arguments={"x-partition-index": index})

# All messages with one routing key go to the same partition, and stay in order.
publisher = connections["A"].channel()
publisher.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
for parcel in range(100):
    publisher.basic_publish("parcels", f"parcel-{parcel}", b"scanned", pika.BasicProperties(delivery_mode=2), mandatory=True)

deadline = time.monotonic() + 30
while len(received) < 100:
    if time.monotonic() > deadline:
        raise TimeoutError(f"only {len(received)} messages have arrived in 30 seconds")
    for connection in connections.values():
        connection.process_data_events(time_limit=0.1)
for worker, connection in connections.items():
    print(f"worker {worker} has the partitions {sorted({index for name, index in received if name == worker})}")
    connection.close()
