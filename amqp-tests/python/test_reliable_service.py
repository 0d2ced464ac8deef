"""The README's part on mirrored queues and the tutorial "A reliable service", with their own commands and a killed leader."""

import contextlib
import os
import random
import re
import shlex
import signal
import socket
import subprocess

import pytest
from brokers import PROGRAM, ROOT, eventually
from example_programs import TIMEOUT_S, blocks, newest_pika, with_pika_and_lapin

TUTORIAL = "docs/tutorials/reliable-service"
# The options of scripts/cluster for the ports of the first node, with the defaults that the documents use.
PORTS = {"--port": 5672, "--management-port": 15672, "--metrics-port": 15692, "--peer-port": 25682}


def find_free_ports(count):
    """Returns the first of these consecutive ports. They are below the range from which the system assigns ports."""
    while True:
        first = random.randrange(10_000, 15_000)
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first


class Reader:
    """Runs the commands of a page in a folder and on ports of its own, because a reader's broker may be running."""

    def __init__(self, folder):
        first = find_free_ports(3 * len(PORTS))
        self.ports = {default + node: first + 3 * kind + node for kind, default in enumerate(PORTS.values()) for node in range(3)}
        self.folder, self.programs = folder, []
        self.environment = {
            **os.environ,
            "PATH": f"{PROGRAM.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "WARREN_BENCH_BIN": str(PROGRAM),
            "WARREN_NODE": f"http://127.0.0.1:{self.ports[15672]}",
            "AMQP_URL": f"amqp://127.0.0.1:{self.ports[5672]}",
        }

    def run(self, commands):
        """Returns the lines that the commands print."""
        commands = re.sub(r"(?<=127.0.0.1:)\d+", lambda port: str(self.ports[int(port[0])]), commands)
        options = " ".join(f"{option} {self.ports[default]}" for option, default in PORTS.items())
        commands = commands.replace("scripts/cluster", f"{shlex.quote(str(ROOT))}/scripts/cluster {options}")
        commands = re.sub(r"/tmp/pika/bin/python examples/python/(\w+).py", lambda name: shlex.join(newest_pika(name[1])), commands)
        done = subprocess.run(
            ["bash", "-ec", commands], cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=3 * TIMEOUT_S
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.splitlines()

    def expect(self, commands, expected):
        """Repeats commands that only read, until they print the expected words."""

        def attempt():
            assert " ".join(self.run(commands)).split() == expected.split()

        eventually(attempt, TIMEOUT_S)

    def start(self, command, first_node):
        """Starts the service in another terminal, and returns it with a function that waits for a text in its output."""
        urls = [f"amqp://127.0.0.1:{self.ports[5672 + (first_node - 1 + index) % 3]}" for index in range(3)]
        log = self.folder / f"program{len(self.programs)}.log"
        with log.open("w") as file:
            environment = {**self.environment, "AMQP_URLS": ",".join(urls)}
            self.programs.append(subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file, stderr=file))

        def await_output(text):
            def attempt():
                assert text in log.read_text()

            eventually(attempt, TIMEOUT_S)

        return self.programs[-1], await_output

    def leader_of(self, queue):
        return int(self.run(f"warren list queues --filter ^{queue}$ --columns node --output tsv")[1].removeprefix("node"))

    def signal_node(self, node, number):
        os.kill(int((self.folder / f"cluster-data/node{node}/pid").read_text()), number)


@pytest.fixture
def reader(tmp_path):
    # A reader may work in a folder whose path is too long for a Unix socket.
    folder = tmp_path / ("deep" * 30)
    folder.mkdir()
    reader = Reader(folder)
    yield reader
    for program in reader.programs:
        program.kill()
        program.wait()
    reader.run("for node in 1 2 3; do scripts/cluster kill $node || true; done")


def test_an_order_survives_its_node_as_in_the_readme(reader):
    _install, start, publish_and_kill, get, expected, stop = blocks("README", "Mirrored queues")
    reader.run(start)
    reader.run(publish_and_kill)
    reader.expect(get, expected)
    reader.run(stop)


@with_pika_and_lapin
def test_no_order_is_missing_after_the_leader_was_killed(example, reader):
    reader.run(blocks(TUTORIAL, "Start a cluster")[-1])
    # The queues have a leader only after a first worker has declared them.
    worker, await_worker = reader.start(example("reliable_service", "work"), first_node=1)
    await_worker("connected to")
    worker.kill()

    # Both programs use the leader, which is the hardest case. It is paused before it is killed, so that the publisher is
    # certain to be waiting for a confirm.
    leader = reader.leader_of("orders.delay")
    _, await_worker = reader.start(example("reliable_service", "work"), first_node=leader)
    publisher, await_publisher = reader.start(example("reliable_service", "publish"), first_node=leader)
    await_publisher("50 orders confirmed")
    reader.signal_node(leader, signal.SIGSTOP)
    reader.run(f"sleep 0.5; scripts/cluster kill {leader}")
    await_publisher("trying the next node")
    await_worker("trying the next node")
    assert publisher.wait(2 * TIMEOUT_S) == 0

    await_worker("order 150 failed in attempt 1")
    await_worker("order 200 failed in attempt 3")
    await_worker("order 200 is parked")
    restart, count, counted = blocks(TUTORIAL, "Check that nothing is missing")
    reader.run(restart.replace("--rolling 1", f"--rolling {leader}"))
    reader.expect(count, counted)
    ledger = (reader.folder / "ledger.txt").read_text().split()
    assert sorted(map(int, ledger)) == [order for order in range(1, 201) if order % 100]

    duplicate, skipped = blocks(TUTORIAL, "Send a duplicate")
    reader.run(duplicate)
    await_worker(skipped.strip())
    reader.run("warren move orders.parked orders.work --yes")
    await_worker("order 100 failed in attempt 3: out of stock\norder 100 is parked\norder 200 failed in attempt 3")
    reader.expect(count, counted)
