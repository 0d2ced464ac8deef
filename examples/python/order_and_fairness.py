"""Demonstrates message groups and fair queues, each beside a plain queue with the same load.

1. 50 workers process the steps of 10,000 orders. They reject messages and crash at random.
2. One noisy tenant fills a queue, then 200 quiet tenants send one job each.

Needs pika 1.5 or newer, where each channel has a thread of its own. A worker is one channel, and sleeps instead of
working. This is a load generator with temporary queues, so it publishes without confirms: do not copy that.
The exit code is 1 if the queue with groups has processed an order out of sequence.
"""

import argparse
import collections
import os
import random
import statistics
import sys
import threading
import time
import uuid

import pika

if not hasattr(pika, "Connection"):
    sys.exit(f"this program needs pika 1.5 or newer, not {pika.__version__}")

WORKERS = 50
STEPS = [b"created", b"paid", b"packed", b"shipped"]
REJECT_CHANCE = 0.05
CRASH_CHANCE = 0.002
QUIET_TENANTS = 200
JOB_S = 0.02


class Workers:
    """A temporary queue and its consumers. `finish(channel, tag, headers, body)` is called after `work_s()` seconds,
    for one worker at a time. It returns True to let that worker crash."""

    def __init__(self, arguments, work_s, finish):
        self.connection = pika.Connection(pika.URLParameters(os.environ.get("AMQP_URL", "amqp://127.0.0.1:5672")))
        self.channel = self.connection.channel()
        self.queue, self.work_s, self.finish = f"demonstration-{uuid.uuid4()}", work_s, finish
        self.turn = threading.Condition()
        self.channel.queue_declare(self.queue, exclusive=True, arguments=arguments)

    def publish(self, body, **headers):
        self.channel.basic_publish("", self.queue, body, pika.BasicProperties(headers=headers))

    def start(self, count):
        for _ in range(count):
            channel = self.connection.channel()
            channel.basic_qos(prefetch_count=1)
            channel.basic_consume(self.queue, self.work)

    def work(self, channel, method, properties, body):
        time.sleep(self.work_s())
        with self.turn:
            has_crashed = self.finish(channel, method.delivery_tag, properties.headers, body)
            self.turn.notify()
        if has_crashed:
            self.start(1)
            channel.close()

    def run_until(self, is_done):
        with self.turn:
            while not is_done():
                if not self.turn.wait(timeout=30):
                    raise TimeoutError("no message has arrived for 30 seconds")
        self.connection.close()


def process_orders(title, arguments, orders):
    """Returns the number of orders whose steps were not processed exactly once and in sequence."""
    processed, counts = collections.defaultdict(list), collections.Counter()

    def finish(channel, tag, headers, step):
        if random.random() < CRASH_CHANCE:
            counts["crashes"] += 1
            return True
        if random.random() < REJECT_CHANCE:
            counts["rejects"] += 1
            channel.basic_reject(tag, requeue=True)
        else:
            counts["done"] += 1
            processed[headers["order"]].append(step)
            channel.basic_ack(tag)
        return False

    workers = Workers(arguments, lambda: random.uniform(0, 0.01), finish)
    for order in range(orders):
        for step in STEPS:
            workers.publish(step, order=order)
    workers.start(WORKERS)
    workers.run_until(lambda: counts["done"] >= orders * len(STEPS))
    wrong = sum(processed[order] != STEPS for order in range(orders))
    print(f"  {title}: {wrong} orders out of sequence ({counts['rejects']} rejects, {counts['crashes']} crashes)")
    return wrong


def serve_tenants(title, arguments, backlog):
    waits_s, noisy_waiting = {"noisy": [], "quiet": []}, 0

    def finish(channel, tag, headers, sent):
        nonlocal noisy_waiting
        kind = headers["customer"].split("-")[0]
        waits_s[kind].append(time.monotonic() - float(sent) - JOB_S)
        channel.basic_ack(tag)
        if kind == "quiet":
            noisy_waiting = backlog - len(waits_s["noisy"])
        # A quiet job arrives after every second noisy one, so the load adapts to the speed of the machine.
        elif len(waits_s["noisy"]) % 2 == 0 and quiet:
            send(quiet.pop())

    def send(customer):
        workers.publish(str(time.monotonic()).encode(), customer=customer)

    workers = Workers(arguments, lambda: JOB_S, finish)
    quiet = [f"quiet-{number}" for number in range(QUIET_TENANTS)]
    for _ in range(backlog):
        send("noisy")
    workers.start(WORKERS)
    workers.run_until(lambda: sum(map(len, waits_s.values())) >= backlog + QUIET_TENANTS)
    print(f"  {title}: {noisy_waiting} noisy jobs were still waiting when the last quiet one was done")
    for kind, waits in waits_s.items():
        print(f"    wait of {kind} jobs: median {statistics.median(waits) * 1000:.0f} ms, longest {max(waits) * 1000:.0f} ms")


parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--orders", type=int, default=10_000)
parser.add_argument("--backlog", type=int, default=20_000, help="jobs of the noisy tenant")
options = parser.parse_args()
if options.backlog < 2 * QUIET_TENANTS:
    parser.error(f"the backlog must be at least {2 * QUIET_TENANTS}")

print(f"{WORKERS} workers, {options.orders} orders of {len(STEPS)} messages, random failures")
process_orders("plain queue", {}, options.orders)
out_of_sequence = process_orders("message groups", {"x-message-group-header": "order"}, options.orders)

print(f"{WORKERS} workers, one noisy tenant with {options.backlog} jobs, {QUIET_TENANTS} quiet tenants")
serve_tenants("plain queue", {}, options.backlog)
serve_tenants("fair queue", {"x-tenant-header": "customer"}, options.backlog)
sys.exit(1 if out_of_sequence else 0)
