"""The program under test opens the data of each released version, whole. The package `released` writes and checks it.

The saved directories are always tested. With WARREN_TEST_LONG, so are the real programs from `scripts/build-released`.
"""

import itertools
import re
import shutil
import signal
import socket
import subprocess

import pytest
from brokers import PROGRAM, long
from released import archives, checker, states, writer
from released.client import call_api, soon
from released.killer import Killer
from released.nodes import AMQP_PORT, Nodes
from released.record import Record
from released.releases import CASES, RELEASES, Case
from released.states.cluster import LAST_NODE

each_release = pytest.mark.parametrize("release", RELEASES, ids=str)
each_case = pytest.mark.parametrize("case", CASES, ids=str)

# The node that each saved cluster loses after its upgrade. The first node has most queues, and the last one has the migration.
LOST_NODE = {Case(3, is_killed=False): 0, Case(3, is_killed=True): LAST_NODE}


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
        checker.check(nodes, PROGRAM, lost=[LOST_NODE[case]] if nodes.is_cluster else [])


@long
@pytest.mark.parametrize(
    ("case", "lost"), [(case, index) for case in LOST_NODE for index in range(3) if index != LOST_NODE[case]], ids=str
)
@each_release
def test_a_saved_cluster_is_whole_without_any_other_node(folder, release, case, lost):
    with Nodes(folder, case.node_count) as nodes:
        archives.unpack(release.archive(case), nodes)
        checker.check(nodes, PROGRAM, lost=[lost])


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


def write_on_each_node(nodes, is_killed):
    """Each node gets unreplicated queues, and the last one also gets migrations."""
    kinds = dict.fromkeys(nodes.indexes, states.UNREPLICATED) | {nodes.indexes[-1]: states.UNREPLICATED + states.MIGRATIONS}
    writer.write_unreplicated(nodes, RELEASES[0].program(), is_killed, kinds)


@long
@pytest.mark.parametrize(("stop", "lost"), [("stopped", 0), ("stopped", LAST_NODE), ("killed", 1), ("killed", LAST_NODE)])
def test_the_unreplicated_queues_of_version_1_survive_their_node(folder, stop, lost):
    with Nodes(folder, 3) as nodes:
        write_on_each_node(nodes, is_killed=stop == "killed")
        checker.check(nodes, PROGRAM, lost=[lost])


@long
@pytest.mark.parametrize(("replicas", "lost"), [(3, [4]), (None, [0, 4])], ids=["three-replicas", "default"])
def test_five_nodes_of_version_1_copy_queues_to_groups_without_their_node(folder, replicas, lost):
    with Nodes(folder, 5) as nodes:
        # This was the default of version 1.
        nodes.replicas = 3
        write_on_each_node(nodes, is_killed=False)
        # Each node has a queue for each group, and no group has more than three of the nodes.
        nodes.replicas = replicas
        checker.check(nodes, PROGRAM, lost)


# The log lines with which the stages of a conversion begin, and the line that ends the last one.
STAGE_LINES = {
    "waiting": "converting the data to a new cluster version",
    "ready": "stage=Ready",
    "converting": "stage=Converting",
    "copying": "stage=Copying",
    "merging": "stage=Merging",
    "converted": "stage=Converted",
    "end": "the data is converted",
}
# Each kill takes ten seconds. Most syncs of these stages are those of elections and of an ordinary checkpoint.
SYNCS_BETWEEN_KILLS = {"waiting": 8, "converting": 4}
# The node through which the checker and `Nodes.api` work.
RECEIVER = 1


@pytest.fixture(scope="module")
def unconverted(tmp_path_factory):
    """Stopped nodes of version 1. The last node has the unreplicated queues, so the others only receive."""
    with Nodes(tmp_path_factory.mktemp("unconverted"), 3) as nodes:
        kinds = {LAST_NODE: states.UNREPLICATED + states.MIGRATIONS}
        writer.write_unreplicated(nodes, RELEASES[0].program(), False, kinds)
    yield nodes
    shutil.rmtree(nodes.folder)


@long
@pytest.mark.parametrize(("stage", "next_stage"), list(itertools.pairwise(STAGE_LINES)))
@pytest.mark.parametrize("victim", [LAST_NODE, RECEIVER], ids=["source", "receiver"])
def test_a_kill_at_any_step_of_the_conversion_of_a_cluster_loses_nothing(tmp_path, unconverted, victim, stage, next_stage):
    """Kills a node before the syncs of a stage in turn, and at the beginning of the next stage."""
    killer = Killer(tmp_path)
    for sync in itertools.count(1, SYNCS_BETWEEN_KILLS.get(stage, 1)):
        print(f"killing node{victim + 1} before sync {sync} of the stage {stage}")
        with Nodes(tmp_path / "nodes", 3) as nodes:
            archives.copy(unconverted, nodes)
            nodes.advance_time_to(checker.halfway(Record.load(nodes.folder)))
            variables = killer.at(sync, after=STAGE_LINES[stage], at_the_latest=STAGE_LINES[next_stage])
            for index in nodes.indexes:
                nodes.start(index, PROGRAM, variables=variables if index == victim else None)
            assert nodes.await_exit(victim) == -signal.SIGKILL
            was_last_step = STAGE_LINES[next_stage] in nodes.output(victim)
            nodes.start(victim, PROGRAM)
            nodes.await_ready()
            check_copies_of_receiver(nodes)
        shutil.rmtree(nodes.folder)
        if was_last_step:
            break


def check_copies_of_receiver(nodes):
    """A leader delivers its own copy. So the other receiver gives up its leaders, and the source is lost."""
    call_api(nodes.host(RECEIVER), "POST", "cluster/drain", {"node": "node1"})
    nodes.lose([LAST_NODE])

    def check_leaders():
        status = nodes.api("cluster")
        assert {group["leader"] for group in status["groups"]} == {status["reporting_node"]}

    soon(check_leaders)
    checker.check_running(nodes)


@pytest.fixture
def small_disk(folder):
    """Puts the data directory of the receiver on a disk of its own. Yields the function that sets its size."""
    data_dir = folder / f"data{RECEIVER + 1}"
    data_dir.mkdir(parents=True)
    mounted = subprocess.run(["mount", "-t", "tmpfs", "warren-test", data_dir], capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"a small disk needs the right to mount: {mounted.stderr}")
    yield lambda mib: subprocess.run(["mount", "-o", f"remount,size={mib}m", data_dir], check=True)
    subprocess.run(["umount", data_dir], check=True)


@long
def test_a_cluster_without_disk_space_for_the_copies_can_go_back_or_add_the_space(folder, small_disk):
    old, disk_mib, settings = RELEASES[0].program(), 80, 'disk.free_bytes_min = "16MiB"'
    small_disk(disk_mib)
    with Nodes(folder, 3) as nodes:
        writer.write_unreplicated(nodes, old, False, {LAST_NODE: states.INCOMPRESSIBLE}, settings)
        for index in nodes.indexes:
            nodes.start(index, PROGRAM, settings)
        assert nodes.await_exit(RECEIVER) != 0
        # The first line shows that the node had enough space for its own data.
        output = nodes.output(RECEIVER)
        assert STAGE_LINES["waiting"] in output and "not enough disk space to convert" in output
        missing_mib = int(re.search(r"Free (\d+) MiB more", output)[1])
        for index in (0, LAST_NODE):
            soon(lambda index=index: check_waits_for(nodes, index, "node2"))
        nodes.stop_all()
        assert stored_versions(nodes) == {1}

        nodes.start_all(old, settings)
        checker.use_states(nodes, Record.load(folder))
        nodes.stop_all()

        # The starts since the refusal have used a little space too.
        small_disk(disk_mib + missing_mib + 4)
        nodes.start_all(PROGRAM, settings)
        check_copies_of_receiver(nodes)
