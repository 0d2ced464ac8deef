"""Saves each order with its message in one database transaction. A relay publishes the messages, and fails once."""

import os
import sqlite3
from queue import Queue

import pika

url = os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")
connection = pika.Connection(pika.URLParameters(url))
channel = connection.channel()
confirms = Queue()
channel.confirm_delivery(confirms.put)
channel.queue_declare("paid", durable=True, arguments={"x-producer-sequences": "increasing"})

database = sqlite3.connect(":memory:")
# AUTOINCREMENT never uses the ID of a deleted row again. The queue would take that message for a duplicate.
database.executescript("CREATE TABLE orders (name); CREATE TABLE outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, body)")


def pay(order):
    with database:
        database.execute("INSERT INTO orders VALUES (?)", [order])
        database.execute("INSERT INTO outbox (body) VALUES (?)", [f"{order} is paid"])


def relay(fails_at=None):
    for row, body in database.execute("SELECT id, body FROM outbox ORDER BY id").fetchall():
        headers = {"x-producer-name": "shop-outbox", "x-sequence-number": row}
        channel.basic_publish("", "paid", body.encode(), pika.BasicProperties(delivery_mode=2, headers=headers))
        if not isinstance(confirms.get(timeout=30).method, pika.spec.Basic.Ack):
            raise RuntimeError("the broker has refused the message")
        print(f"published row {row}")
        if row == fails_at:
            return  # like a crash: the message is in the queue, and its row is still in the outbox
        with database:
            database.execute("DELETE FROM outbox WHERE id = ?", [row])


for number in (1, 2, 3):
    pay(f"order {number}")
relay(fails_at=2)
relay()

while body := channel.basic_get("paid", auto_ack=True)[2]:
    print(f"received: {body.decode()}")
channel.queue_delete("paid")  # the next run has a new database, whose IDs begin at 1 again
connection.close()
