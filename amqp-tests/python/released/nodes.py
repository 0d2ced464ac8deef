"""Nodes that keep their data directories while a test stops them, changes their program and sets their time."""

import hashlib
import urllib.request

from brokers import Brokers, eventually

from .clock import Clock

AMQP_PORT, HTTP_PORT, MQTT_PORT = 35672, 35673, 35676
# Only a failing test waits this long, so the limit can suit the busiest machine.
PATIENCE_S = 120


def count_voters(group):
    return sum(member["is_voter"] for member in group["members"])


class Nodes(Brokers):
    """Unlike `Brokers`, the `with` statement starts no node. It only kills those that are left at its end."""

    def __init__(self, folder, count):
        super().__init__(folder, count)
        self.indexes = range(count)
        self.is_cluster = count > 1
        self.data_dirs = [folder / f"data{index + 1}" for index in self.indexes]
        self.clock = Clock()
        self.log_starts = {}
        # The value of `cluster.replicas`. Without one, the program under test has a replica on each of three or five nodes.
        self.replicas = None
        self.lost = set()

    def __enter__(self):
        return self

    def __exit__(self, _, error, __):
        super().__exit__()
        if error:
            for index in self.log_starts:
                print(f"The last output of node{index + 1}:\n{self.output(index)[-5000:]}")

    def start(self, index, program, settings="", variables=None):
        # With a fixed number of shards, the data does not depend on the machine that wrote it.
        common = f"""
            node.shards = 2
            mqtt.bind = "{self.hosts[index]}:{MQTT_PORT}"
            storage.segment_bytes = "1MiB"
            storage.stall_timeout_ms = {PATIENCE_S * 1000}
        """
        if self.replicas:
            common += f"cluster.replicas = {self.replicas}\n"
        self.log(index).touch()
        self.log_starts[index] = self.log(index).stat().st_size
        super().start(index, program, common + settings, variables)

    def start_all(self, program, settings=""):
        for index in self.indexes:
            if index not in self.lost:
                self.start(index, program, settings)
        self.await_ready()

    def await_ready(self):
        eventually(self.check_ready, PATIENCE_S)
        if self.is_cluster:
            eventually(self.check_replicas, PATIENCE_S)

    def check_replicas(self):
        metadata, *groups = self.api("cluster")["groups"]
        assert count_voters(metadata) == len(self.hosts)
        assert {count_voters(group) for group in groups} == {self.replicas or len(self.hosts)}

    def lose(self, indexes):
        """Kills these nodes, and never starts them again. Their clients use the next node instead."""
        self.stop([index for index in indexes if index in self.processes], kill=True)
        self.lost.update(indexes)

    def host(self, index):
        return self.host(index + 1) if index % len(self.hosts) in self.lost else super().host(index)

    def check_ready(self):
        for index, process in self.processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"node{index + 1} has ended with the code {process.returncode}")
        assert all(self.is_ready(index) for index in self.indexes if index not in self.lost)

    def is_ready(self, index):
        try:
            with urllib.request.urlopen(f"http://{self.hosts[index]}:{HTTP_PORT}/readyz", timeout=10):
                return True
        except OSError:
            return False

    def stop(self, indexes, kill=False):
        """Stops these nodes at the same time, cleanly or with SIGKILL."""
        for index in indexes:
            (self.processes[index].kill if kill else self.processes[index].terminate)()
        for index in indexes:
            code = self.await_exit(index)
            assert kill or code == 0, f"node{index + 1} has not stopped cleanly"

    def stop_all(self, kill=False):
        self.stop(list(self.processes), kill)

    def await_exit(self, index):
        self.processes[index].wait(PATIENCE_S)
        return self.processes.pop(index).returncode

    def advance_time_to(self, now):
        assert not self.processes, "a node reads its clock file only when it starts"
        self.clock.advance_to(now, self.data_dirs)

    def output(self, index):
        """Returns what the node has printed since its last start."""
        return self.log(index).read_bytes()[self.log_starts[index] :].decode(errors="replace")

    def log(self, index):
        return self.folder / f"node{index + 1}.log"

    def digests(self, index):
        """Returns the name and a hash of each file of the node."""
        files = (path for path in self.data_dirs[index].rglob("*") if path.is_file())
        return {str(file.relative_to(self.folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
