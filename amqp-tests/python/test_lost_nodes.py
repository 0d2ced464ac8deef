"""The README's programs, unchanged and without a policy: no confirmed order is lost or early, whichever nodes are lost."""

import contextlib
import itertools
import re
import shutil
import subprocess
import time

import pika
import pytest
from brokers import Brokers, eventually, long
from example_programs import ENVIRONMENT, TIMEOUT_S, newest_pika, rust

DELAY_S = 2
# The slower one first, so that its orders are still waiting when the nodes are lost.
CLIENTS = {"pika": newest_pika, "lapin": rust}
each_loss = pytest.mark.parametrize("is_wiped", [False, True], ids=["killed", "wiped"])


class Order:
    """One run of a program. It has a new vhost, so that it declares its queues through its own node."""

    def __init__(self, brokers, example, index, vhost):
        self.brokers, self.index, self.vhost = brokers, index, vhost
        self.command = example("delayed_order")
        brokers.run(f"warren declare vhost {vhost} && warren set permissions guest -V {vhost}")

    def start(self):
        environment = ENVIRONMENT | {"AMQP_URL": self.brokers.url(self.index) + self.vhost}
        self.began = time.monotonic()
        self.program = subprocess.Popen(self.command, env=environment, stdout=subprocess.PIPE, text=True)
        return self.program

    def await_confirm(self):
        assert self.program.stdout.readline() == "confirmed order 42\n"

    def interrupt(self):
        self.program.kill()
        assert self.program.stdout.read() == "", "the test was too slow to stop the program during the delay"

    def check_program_receives(self):
        assert self.program.wait(TIMEOUT_S) == 0
        assert int(re.fullmatch(r"received order 42 after (\d+) seconds\n", self.program.stdout.read())[1]) >= DELAY_S


def check_orders_survive(brokers, lost, is_wiped):
    """Each program runs twice: through a lost node, which takes the program with it, and through a node that stays."""
    survivor = next(index for index in range(len(brokers.hosts)) if index not in lost)
    stem = "without-" + "-".join(map(str, lost))
    doomed, surviving = (
        [Order(brokers, example, index, f"{stem}.{client}.{index}") for client, example in CLIENTS.items()]
        for index in (lost[0], survivor)
    )
    with contextlib.ExitStack() as programs:
        # One client after the other, so that no program receives its order while the test waits for a slower program.
        for pair in zip(doomed, surviving, strict=True):
            for order in pair:
                programs.callback(programs.enter_context(order.start()).kill)
            pair[0].await_confirm()
            pair[0].interrupt()
            pair[1].await_confirm()
        for index in lost:
            brokers.kill(index)
        for index in lost if is_wiped else ():
            shutil.rmtree(brokers.folder / f"data{index + 1}")
            brokers.start(index)

        for order in doomed:
            with pika.BlockingConnection(pika.URLParameters(brokers.url(survivor) + order.vhost)) as connection:
                assert next(connection.channel().consume("checkout.due", inactivity_timeout=TIMEOUT_S))[2] == b"order 42"
                assert time.monotonic() - order.began >= DELAY_S
        for order in surviving:
            order.check_program_receives()


def lose_in_turn(folder, count, losses, is_wiped):
    with Brokers(folder, count) as brokers:
        for lost in losses:
            eventually(lambda: brokers.run(f"warren cluster status --wait 5 --nodes {count}"), TIMEOUT_S)
            check_orders_survive(brokers, lost, is_wiped)
            for index in () if is_wiped else lost:
                brokers.start(index)


def test_an_order_survives_the_node_that_has_confirmed_it(tmp_path):
    with Brokers(tmp_path, 3) as brokers:
        check_orders_survive(brokers, [0], is_wiped=True)


@long
@each_loss
def test_an_order_survives_any_of_three_nodes(tmp_path, is_wiped):
    lose_in_turn(tmp_path, 3, itertools.combinations(range(3), 1), is_wiped)


@long
@each_loss
def test_an_order_survives_any_two_of_five_nodes(tmp_path, is_wiped):
    lose_in_turn(tmp_path, 5, itertools.combinations(range(5), 2), is_wiped)
