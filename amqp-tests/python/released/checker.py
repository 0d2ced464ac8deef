"""Opens the data that `writer` has left, and checks all of it."""

import contextlib
import time

from . import states
from .client import Client
from .record import Record
from .states.base import Delay

# How far the times of the nodes and of the test may differ.
PRECISION_S = 1
# How late a delay may be seen to end on a busy machine. It must stay well below the minute that is to be noticed.
LATENESS_S_MAX = 40
# How long before the deadline the second start should be complete.
LEAD_S = 8


def check(nodes, program, lost=()):
    """Starts the program twice, with a kill in between, because what it has converted must be on disk by then.

    The nodes in `lost` are missing at the second start, so the others must have copies of all their queues.
    """
    record = Record.load(nodes.folder)

    nodes.advance_time_to(halfway(record))
    began = time.monotonic()
    nodes.start_all(program)
    start_s = time.monotonic() - began
    use_states(nodes, record)
    nodes.stop_all(kill=True)
    nodes.lose(lost)

    # The first start tells how slow this machine is. A delay that is a minute too short must be over at the second one.
    nodes.advance_time_to(record.deadline - min(LEAD_S + 1.5 * start_s, 50))
    nodes.start_all(program)
    opened = open_states(nodes, record)
    delays = [state for state in opened if isinstance(state, Delay)]
    watch = Watch(delays, nodes.clock, record)
    for state in opened:
        watch.poll()
        if state not in delays:
            with named(state):
                state.check()
    while watch.running:
        time.sleep(0.1)
        watch.poll()
    for delay in delays:
        with named(delay):
            delay.check()
    nodes.stop_all(kill=True)


def check_running(nodes):
    """A faster check, of nodes that were started `halfway`. It compares the deadlines, and does not wait for them."""
    record = Record.load(nodes.folder)
    for state in use_states(nodes, record):
        if not isinstance(state, Delay):
            with named(state):
                state.check()


def use_states(nodes, record):
    opened = open_states(nodes, record)
    for state in opened:
        with named(state):
            state.use()
            if isinstance(state, Delay):
                check_announcement(state, nodes.clock, record)
    return opened


def halfway(record):
    return (record.began + record.deadline) / 2


def open_states(nodes, record):
    # Through another node than the writer's, so that each must know the states of the others.
    clients = {vhost: Client(nodes, vhost, index=1) for vhost in {vhost for vhost, _ in record.states}}
    return [states.BY_NAME[name](clients[vhost], record) for vhost, name in record.states]


def check_announcement(delay, clock, record):
    """Compares the deadlines that the broker shows. Unlike watching them pass, this is exact on the slowest machine."""
    assert delay.progress()[0] == 0, "a delay has ended after half of its time"
    announced = delay.announced_ms()
    assert announced != [], "the waiting messages are not shown"
    for deadline_ms in announced or []:
        moved_s = clock.from_api(deadline_ms) - record.deadline
        # MQTT rounds its delays up to whole seconds.
        assert -PRECISION_S <= moved_s <= record.slack_s + 1 + PRECISION_S, f"a deadline has moved by {moved_s:.0f} s"


class Watch:
    """Sees the delays end. It fails for one that ends early, or is still running too long after the deadline."""

    INTERVAL_S = 1

    def __init__(self, delays, clock, record):
        self.running, self.clock, self.deadline = delays, clock, record.deadline
        # Nodes whose start has lasted beyond the deadline are not to blame for that.
        self.expected_by = max(record.deadline + record.slack_s, clock.now())
        self.next_poll = clock.now()

    def poll(self):
        if self.clock.now() >= self.next_poll:
            self.running = [delay for delay in self.running if not self.has_ended(delay)]
            self.next_poll = self.clock.now() + self.INTERVAL_S

    def has_ended(self, delay):
        with named(delay):
            # Each time is taken on the side on which a slow answer cannot be mistaken for a wrong deadline.
            late_s = self.clock.now() - self.expected_by
            ended, total = delay.progress()
            early_s = self.deadline - self.clock.now()
            assert ended == 0 or early_s <= PRECISION_S, f"a delay has ended at least {early_s:.0f} s early"
            assert ended >= total or late_s <= LATENESS_S_MAX, f"a delay is still running {late_s:.0f} s after its deadline"
            return ended >= total


@contextlib.contextmanager
def named(state):
    try:
        yield
    except Exception as error:
        error.add_note(f"in the state {type(state).__name__} of the vhost {state.client.vhost}")
        raise
