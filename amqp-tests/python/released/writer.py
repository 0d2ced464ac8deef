"""Lets a released program write all states into new data directories."""

from . import states
from .client import Client, call_api, soon
from .record import Record
from .states.base import Delay
from .states.cluster import LAST_NODE
from .states.unreplicated import Restarted

DELAY_S = 3600
# With these limits, a few megabytes make queues spill and cause a checkpoint.
TIGHT_LIMITS = """
    memory.messages_bytes = "1MiB"
    storage.log_bytes_max = "2MiB"
"""


def write(nodes, program, is_killed):
    """Leaves the nodes stopped, and a record in their folder."""
    now = nodes.clock.now()
    record = Record(is_killed, began=now, deadline=now + DELAY_S)

    nodes.start_all(program, TIGHT_LIMITS)
    # The clients stay connected while these lists exist, so the nodes stop with deliveries in progress.
    written = write_states(nodes, record, "checkpointed", states.EVERYWHERE)
    written += write_states(nodes, record, "large", states.LARGE + (states.OUTAGES if nodes.is_cluster else []))
    soon(lambda: check_logs(nodes, "checkpointed", are_messages_there=False))
    nodes.stop_all()

    nodes.start_all(program)
    written += write_states(nodes, record, "logged", states.EVERYWHERE)
    if nodes.is_cluster:
        stop_last_node(nodes, record)
    nodes.stop_all(kill=is_killed)
    check_logs(nodes, "logged", are_messages_there=True)

    record.ended = nodes.clock.now()
    record.save(nodes.folder)


def write_unreplicated(nodes, program, is_killed, kinds_by_node, settings=""):
    """Like `write`, for the queues that version 1 kept on one node. Each node declares its states in a vhost of its name."""
    now = nodes.clock.now()
    record = Record(is_killed, began=now, deadline=now + DELAY_S)

    nodes.start_all(program, settings)
    written = []
    for index, kinds in kinds_by_node.items():
        written += write_states(nodes, record, f"node{index + 1}", kinds, index)
    nodes.stop_all()

    nodes.start_all(program, settings)
    resumed = []
    for index, kinds in kinds_by_node.items():
        client = Client(nodes, f"node{index + 1}", index)
        resumed += [kind(client, record) for kind in kinds if issubclass(kind, Restarted)]
    for state in resumed:
        state.after_restart()
    for state in resumed:
        state.before_stop()
    nodes.stop_all(kill=is_killed)

    record.ended = nodes.clock.now()
    record.save(nodes.folder)


def write_states(nodes, record, vhost, kinds, index=0):
    call_api(nodes.host(index), "PUT", f"vhosts/{vhost}", {})
    call_api(nodes.host(index), "PUT", f"permissions/{vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
    client = Client(nodes, vhost, index)
    written = [kind(client, record) for kind in kinds]
    for state in written:
        began = nodes.clock.now()
        state.write()
        if isinstance(state, Delay):
            record.slack_s = max(record.slack_s, nodes.clock.now() - began)
        record.states.append((vhost, type(state).__name__))
    return written


def stop_last_node(nodes, record):
    client = Client(nodes, "large")
    outages = [kind(client, record) for kind in states.OUTAGES]
    for state in outages:
        state.before_outage()
    nodes.stop([LAST_NODE], kill=record.is_killed)
    for state in outages:
        state.during_outage()


def check_logs(nodes, vhost, are_messages_there):
    """Proves that the messages of a vhost are where its name says. Their IDs begin with that name."""
    for data_dir in nodes.data_dirs:
        found = any(f"{vhost}/quorum/".encode() in segment.read_bytes() for segment in data_dir.glob("log/*.log"))
        assert found == are_messages_there, f"the messages of the vhost {vhost} in the log of {data_dir.name}"
