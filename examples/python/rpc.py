"""A server that squares numbers, and a client that waits for its answers."""

import os
import time
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)


def answer(channel, method, request, body):
    reply = pika.BasicProperties(correlation_id=request.correlation_id)
    # Not mandatory: if the client has gone, its reply is no longer needed.
    channel.basic_publish("", request.reply_to, str(int(body) ** 2).encode(), reply)
    channel.basic_ack(method.delivery_tag)


server = connection.channel()
server.confirm_delivery()
server.queue_declare("square", durable=True)
server.basic_consume("square", answer)

# Replies to this address come straight back to the channel that consumes it, without a queue.
REPLY_TO = "amq.rabbitmq.reply-to"
client, replies = connection.channel(), {}
client.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
client.basic_consume(REPLY_TO, lambda _, method, reply, body: replies.update({reply.correlation_id: body}), auto_ack=True)
for number in (3, 12):
    request = pika.BasicProperties(reply_to=REPLY_TO, correlation_id=f"request {number}")
    client.basic_publish("", "square", str(number).encode(), request, mandatory=True)
    deadline = time.monotonic() + 30
    while request.correlation_id not in replies:
        if time.monotonic() > deadline:
            raise TimeoutError("no reply has arrived for 30 seconds")
        connection.process_data_events(time_limit=1)  # calls the callbacks of the server and of the client
    print(f"{request.correlation_id}: {replies.pop(request.correlation_id).decode()}")
connection.close()
