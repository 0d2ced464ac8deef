"""A server that squares numbers, and a client that waits for its answers."""

import os
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))


def answer(channel, method, request, body):
    reply = pika.BasicProperties(correlation_id=request.correlation_id)
    channel.basic_publish("", request.reply_to, str(int(body) ** 2).encode(), reply)
    channel.basic_ack(method.delivery_tag)


server = connection.channel()
server.queue_declare("square", durable=True)
server.basic_consume("square", answer)

# Replies to this address come straight back to the channel that consumes it, without a queue.
REPLY_TO = "amq.rabbitmq.reply-to"
client, replies = connection.channel(), Queue()
client.basic_consume(REPLY_TO, lambda _, method, reply, body: replies.put((reply.correlation_id, body)), auto_ack=True)
for number in (3, 12):
    request = pika.BasicProperties(reply_to=REPLY_TO, correlation_id=f"request {number}")
    client.basic_publish("", "square", str(number).encode(), request)
    correlation_id, body = replies.get(timeout=30)
    print(f"{correlation_id}: {body.decode()}")
connection.close()
