"""Three workers subscribe to all six partitions of a topic, and get two each."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
deliveries = Queue()
# Each worker would be a process of its own.
connections = {worker: pika.Connection(pika.URLParameters(url)) for worker in "ABC"}
for worker, connection in connections.items():
    channel = connection.channel()
    channel.basic_qos(prefetch_count=10)
    for index in range(6):
        channel.basic_consume(
            f"parcels-{index}",
            lambda channel, method, *_, found=(worker, index): deliveries.put((*found, channel, method)),
            arguments={"x-partition-index": index},
        )

# All messages with one routing key go to the same partition, and stay in order.
publisher = connections["A"].channel()
for parcel in range(100):
    publisher.basic_publish("parcels", f"parcel-{parcel}", b"scanned", pika.BasicProperties(delivery_mode=2))

served = {worker: set() for worker in connections}
for _ in range(100):
    worker, index, channel, method = deliveries.get()
    served[worker].add(index)
    channel.basic_ack(method.delivery_tag)
for worker, connection in connections.items():
    print(f"worker {worker} has the partitions {sorted(served[worker])}")
    connection.close()
