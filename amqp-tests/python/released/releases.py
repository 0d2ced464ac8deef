"""The released commits, and the cases in which the data of each must open."""

import dataclasses
import os
import pathlib

from brokers import ROOT

FIXTURES = ROOT / "amqp-tests/fixtures/released"


@dataclasses.dataclass(frozen=True)
class Release:
    version: int
    commit: str

    def __str__(self):
        return f"version{self.version}"

    def program(self):
        cache = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
        program = cache / "warren/released" / self.commit / "warren"
        assert program.exists(), f"{program} is missing: run scripts/build-released {self.commit}"
        return program

    def archive(self, case):
        return FIXTURES / str(self.version) / f"{case}.tar.xz"


@dataclasses.dataclass(frozen=True)
class Case:
    node_count: int
    is_killed: bool

    def __str__(self):
        return f"{'node' if self.node_count == 1 else 'cluster'}-{'killed' if self.is_killed else 'stopped'}"


def read_releases():
    rows = (line.partition("#")[0].split() for line in (FIXTURES / "commits").read_text().splitlines())
    return [Release(int(version), commit) for version, commit in filter(None, rows)]


RELEASES = read_releases()
CASES = [Case(node_count, is_killed) for node_count in (1, 3) for is_killed in (False, True)]
