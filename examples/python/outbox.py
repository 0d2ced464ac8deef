"""Saves each order with its message in one database transaction. A relay publishes the messages, and fails once."""

import os
import sqlite3
import warnings

import pika

warnings.filterwarnings("ignore", "BlockingConnection")  # deprecated in pika 1.5, whose new API is missing in 1.3
parameters = pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672"))
parameters.blocked_connection_timeout = 30  # seconds that a publish may wait while the broker blocks publishers
connection = pika.BlockingConnection(parameters)
channel = connection.channel()
channel.confirm_delivery()  # basic_publish waits for the confirm, and raises an exception for a nack or a return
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
        channel.basic_publish("", "paid", body.encode(), pika.BasicProperties(delivery_mode=2, headers=headers), mandatory=True)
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
