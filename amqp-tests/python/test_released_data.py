"""The program under test opens the data of each released version, whole. The package `released` writes and checks it.

The saved directories are always tested. With WARREN_TEST_LONG, so are the real programs from `scripts/build-released`.
"""

import os
import re
import shutil
import socket

import pytest
from brokers import PROGRAM
from released import archives, checker, writer
from released.client import soon
from released.nodes import AMQP_PORT, Nodes
from released.releases import CASES, RELEASES

each_release = pytest.mark.parametrize("release", RELEASES, ids=str)
each_case = pytest.mark.parametrize("case", CASES, ids=str)


def long(test):
    """Hides a test from pytest unless the long tests are wanted. A skipped test would count as a failure in CI."""
    test.__test__ = bool(os.environ.get("WARREN_TEST_LONG"))
    return test


@pytest.fixture
def folder(tmp_path):
    """The data of a cluster takes hundreds of megabytes, and pytest would keep it for three runs."""
    yield tmp_path / "nodes"
    shutil.rmtree(tmp_path)


@pytest.fixture(autouse=True)
def quiet_pika(caplog):
    """It logs pages about the refusals that the checks expect, which would bury the cause of a failure."""
    caplog.set_level("CRITICAL", logger="pika")


def stored_versions(nodes):
    return {int(re.search(r"cluster version (\d+)", (data_dir / "FORMAT").read_text())[1]) for data_dir in nodes.data_dirs}


def check_refusal(nodes, index, program, reason, settings=""):
    """The program must end with an error that contains the reason, and must not change a byte of the data."""
    before = nodes.digests(index)
    nodes.start(index, program, settings)
    assert nodes.await_exit(index) != 0
    assert reason in nodes.output(index)
    assert nodes.digests(index) == before


@each_case
@each_release
def test_saved_data_opens_whole(folder, release, case):
    with Nodes(folder, case.node_count) as nodes:
        archives.unpack(release.archive(case), nodes)
        assert stored_versions(nodes) == {release.version}
        checker.check(nodes, PROGRAM)


@long
@each_case
@each_release
def test_fresh_data_opens_whole_and_is_then_refused_by_the_released_program(folder, release, case):
    with Nodes(folder, case.node_count) as nodes:
        writer.write(nodes, release.program(), case.is_killed)
        checker.check(nodes, PROGRAM)
        if release.version == 1:
            # Later versions stay readable for the previous release until the upgrade is finalized.
            assert min(stored_versions(nodes)) > 1
            for index in nodes.indexes:
                check_refusal(nodes, index, release.program(), "version")


@long
@pytest.mark.parametrize("last_node", ["old", "down"])
def test_a_cluster_of_version_1_waits_for_its_last_member_and_can_go_back(folder, last_node):
    old = RELEASES[0].program()
    with Nodes(folder, 3) as nodes:
        writer.write(nodes, old, is_killed=True)
        if last_node == "old":
            nodes.start(2, old)
        for index in (0, 1):
            nodes.start(index, PROGRAM)
        for index in (0, 1):
            soon(lambda index=index: check_waits_for(nodes, index, "node3"))
        for index in (0, 1):
            assert not nodes.is_ready(index)
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((nodes.host(index), AMQP_PORT)).close()
        nodes.stop_all(kill=True)
        assert stored_versions(nodes) == {1}
        checker.check(nodes, old)


def check_waits_for(nodes, index, member):
    assert nodes.processes[index].poll() is None
    assert re.search(rf"no client is admitted.*{member}", nodes.output(index))


@long
def test_a_node_of_version_1_without_disk_space_is_unchanged(folder):
    old = RELEASES[0].program()
    with Nodes(folder, 1) as nodes:
        writer.write(nodes, old, is_killed=True)
        check_refusal(nodes, 0, PROGRAM, "disk space", 'disk.free_bytes_min = "1000TiB"')
        checker.check(nodes, old)
