"""Publishes a message if, and only if, its order is in the database, although the producer fails twice."""

import os
import sqlite3
import uuid
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
channel.queue_declare("shop.checks", durable=True)
arguments = {"x-transaction-check-queue": "shop.checks", "x-transaction-timeout": 1000}
channel.exchange_declare("shop", "fanout", durable=True, arguments=arguments)
channel.queue_declare("shipping", durable=True)
channel.queue_bind("shipping", "shop")

database = sqlite3.connect(":memory:")
database.executescript("CREATE TABLE paid (name); CREATE TABLE outcomes (id PRIMARY KEY, action)")


def send(action, transaction, text=""):
    headers = {"x-transaction-id": transaction, "x-transaction-action": action}
    properties = pika.BasicProperties(delivery_mode=2, headers=headers)
    channel.basic_publish("shop", "", text.encode(), properties, mandatory=True)


def pay(order, fails_after=None):
    transaction = str(uuid.uuid4())
    send("prepare", transaction, order)
    if fails_after == "prepare":
        return
    with database:
        database.execute("INSERT INTO outcomes VALUES (?, 'commit')", [transaction])
        database.execute("INSERT INTO paid VALUES (?)", [order])
    if fails_after != "database":
        send("commit", transaction)


def decide(transaction):
    # The first row wins. A producer that is only slow then fails on the primary key, so the rollback is safe.
    with database:
        database.execute("INSERT INTO outcomes VALUES (?, 'rollback') ON CONFLICT DO NOTHING", [transaction])
    return database.execute("SELECT action FROM outcomes WHERE id = ?", [transaction]).fetchone()[0]


pay("order 1")
pay("order 2", fails_after="database")
pay("order 3", fails_after="prepare")

# In an application, every instance consumes checks all the time.
deliveries = channel.consume("shop.checks", inactivity_timeout=30)
while True:
    method, properties, body = next(deliveries)
    if method is None:
        raise TimeoutError("no message has arrived for 30 seconds")
    transaction = properties.headers["x-transaction-id"]
    action = decide(transaction)
    send(action, transaction)
    channel.basic_ack(method.delivery_tag)
    print(f"check of {body.decode()}: {action}")
    if body == b"order 3":
        break

while body := channel.basic_get("shipping", auto_ack=True)[2]:
    print(f"shipping {body.decode()}")
connection.close()
