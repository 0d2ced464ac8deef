"""Old and new workers share a replicated queue while its arguments change and nodes are killed."""

import itertools
import threading
import time

import pika
from brokers import Brokers, eventually

OLD = {"x-message-ttl": 600_000, "x-dead-letter-exchange": "dead"}
NEW = {"x-message-ttl": 900_000, "x-dead-letter-exchange": "failed"}


class Workers:
    """Each worker connects to the nodes in turn, declares the queue, publishes a message and consumes some."""

    def __init__(self, brokers):
        self.brokers, self.threads, self.is_stopping = brokers, [], False
        self.confirmed, self.received, self.refusals, self.rounds = set(), set(), [], {}

    def start(self, name, arguments):
        self.rounds[name] = 0
        self.threads.append(threading.Thread(target=self.work, args=(name, arguments), daemon=True))
        self.threads[-1].start()

    def work(self, name, arguments):
        for number in itertools.takewhile(lambda _: not self.is_stopping, itertools.count()):
            try:
                channel = self.brokers.channel(number, name)
                with channel.connection:
                    channel.queue_declare("jobs", durable=True, arguments=arguments)
                    channel.confirm_delivery()
                    channel.basic_publish("", "jobs", f"{name} {number}", pika.BasicProperties(delivery_mode=2))
                    self.confirmed.add(f"{name} {number}".encode())
                    # Leaves a backlog.
                    self.consume(channel, number % 2)
                self.rounds[name] += 1
            except pika.exceptions.ChannelClosedByBroker as error:
                self.refusals.append(error)
            except pika.exceptions.AMQPError:
                pass
            time.sleep(0.02)

    def consume(self, channel, count):
        for method, _, body in itertools.islice(channel.consume("jobs", inactivity_timeout=1), count):
            if method is None:
                return
            self.received.add(body)
            channel.basic_ack(method.delivery_tag)

    def await_progress(self):
        before = dict(self.rounds)

        def check():
            assert self.refusals or all(self.rounds[name] >= count + 6 for name, count in before.items())

        eventually(check, 60)

    def stop(self):
        self.is_stopping = True
        for thread in self.threads:
            thread.join()


def test_no_declaration_is_refused_and_no_message_is_lost(tmp_path):
    with Brokers(tmp_path, 3) as brokers:
        brokers.run("warren declare exchange failed fanout && warren declare queue parked && warren declare binding failed parked")
        workers = Workers(brokers)
        workers.start("old", OLD)
        workers.await_progress()

        # The remedy for a worker that comes too early is the command that changes the queue.
        try:
            brokers.channel(1).queue_declare("jobs", durable=True, arguments=NEW)
        except pika.exceptions.ChannelClosedByBroker:
            pass
        hint = next(failure["hint"] for failure in brokers.api("failures") if failure["reason"] == "precondition_failed")
        brokers.kill(0)
        eventually(lambda: brokers.run(hint.split("`")[1]), 60)
        workers.start("new", NEW)
        for index in (0, 2, 1):
            if index != 0:
                brokers.kill(index)
            workers.await_progress()
            brokers.start(index)
            eventually(brokers.check_leaders, 60)
        workers.await_progress()
        workers.stop()

        assert workers.refusals == []
        assert brokers.api("queues/%2F/jobs")["arguments"].items() >= NEW.items()
        workers.consume(brokers.channel(), None)
        assert workers.confirmed <= workers.received

        def check_note():
            notes = [finding["evidence"] for finding in brokers.api("findings") if finding["kind"] == "previous_arguments"]
            assert notes and all("'old'" in note and "'new'" not in note for note in notes), notes

        eventually(check_note)
        assert "The client 'old'" in brokers.run("warren alter queue jobs --forget-previous --dry-run")
