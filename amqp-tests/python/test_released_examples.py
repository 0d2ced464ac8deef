"""The examples and configuration files of each released commit work with the program under test.

The examples are run by the tests of their own commit, which compare them with its documents. Today's tests follow today's
examples, so they would stop noticing what a user with an older copy sees.

The released files may be changed only by the steps under "Upgrading" in CHANGELOG.md. Such a step is a patch for `git apply`
in amqp-tests/fixtures/upgrading/FORMAT_VERSION/. The patches are applied in the order of their names.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree

import pika
import pytest
import yaml
from brokers import PROGRAM, ROOT, Brokers

# Without the variable, pytest collects nothing here. A skipped test would fail CI, whose checkout may lack the commits.
__test__ = bool(os.environ.get("WARREN_TEST_LONG"))

LINES = (ROOT / "amqp-tests/fixtures/released/commits").read_text().splitlines()
COMMITS = dict(line.split() for line in LINES if line.strip() and not line.startswith("#"))
EXAMPLE_TESTS = [f"amqp-tests/python/test_{name}.py" for name in ("examples", "tutorials", "reliable_service")]
# Not the build folder of the scripts, in which the released examples would replace today's.
RUST_TARGET = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "warren/released-examples"

# The settings of one node, as variables, and its configuration file.
type Node = tuple[dict[str, str], Path]


def run(command: list[str | Path], folder: Path, **variables: str) -> str:
    # The variables of pytest-xdist would make another pytest take itself for a worker of this one.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_XDIST")}
    environment = {**inherited, "WARREN_TEST_BIN": str(PROGRAM), "WARREN_BIN": str(PROGRAM), **variables}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module", params=COMMITS, ids=lambda version: f"format{version}")
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a released commit, after the steps for upgrading."""
    folder, archive = tmp_path_factory.mktemp("release"), tmp_path_factory.mktemp("archive") / "release.tar"
    run(["git", "archive", "--output", archive, COMMITS[request.param]], ROOT)
    run(["tar", "-xf", archive], folder)
    for patch in sorted(ROOT.glob(f"amqp-tests/fixtures/upgrading/{request.param}/*.patch")):
        # Below another repository, git would silently leave out the files of the patch.
        run(["git", "apply", patch], folder, GIT_CEILING_DIRECTORIES=str(folder.parent))
    return folder


def run_released_tests(release: Path, *selection: str, **variables: str) -> None:
    """Runs tests of the release, each worker with a broker of the program under test."""
    report = release / "report.xml"
    options = ["-q", "--tb=short", "-p", "worker_broker", "--numprocesses=3", f"--junitxml={report}"]
    run([sys.executable, "-m", "pytest", *options, f"--basetemp={release}-tmp", *selection], release, **variables)
    if reasons := {skipped.attrib["message"] for skipped in ElementTree.parse(report).iter("skipped")}:
        pytest.skip("; ".join(sorted(reasons)))


def test_the_released_examples_print_what_their_pages_say(release: Path) -> None:
    # The commands of the guides use no example, and compare the layout of tables, which is free to change.
    run_released_tests(release, *EXAMPLE_TESTS, "-k", "not rust and not test_the_commands_of_a_guide")


def test_the_released_examples_in_rust_work(release: Path) -> None:
    package, target = ["--quiet", "--locked", "--package", "warren-examples"], {"CARGO_TARGET_DIR": str(RUST_TARGET)}
    run(["cargo", "build", *package, "--examples"], release, **target)
    run(["cargo", "test", *package, "--test", "testing"], release, **target)
    run_released_tests(release, *EXAMPLE_TESTS, "-k", "rust", **target)


def test_the_released_web_page_shows_orders(release: Path) -> None:
    if not shutil.which("chromedriver"):
        pytest.skip("the page needs Chromium and chromedriver")
    run_released_tests(release, "amqp-tests/ui/test_stomp_page.py")


def test_the_released_test_in_node_passes(release: Path, tmp_path: Path) -> None:
    if not shutil.which("npm"):
        pytest.skip("the example needs Node.js")
    folder = shutil.copytree(release / "examples/node", tmp_path / "node")
    run(["npm", "ci", "--silent", "--no-audit", "--no-fund"], folder)
    shutil.copytree(release / "testkits/node", folder / "node_modules/warren-broker")
    assert "# pass 1\n" in run(["node", "--test", "--test-reporter=tap", "unpaid-order.test.js"], folder)


class ConfiguredBrokers(Brokers):
    """Nodes with given settings, of which only the addresses and the data directory are replaced."""

    def __init__(self, folder: Path, nodes: list[Node]) -> None:
        super().__init__(folder, len(nodes))
        self.nodes = nodes

    def start(self, index: int) -> None:
        (settings, file), host = self.nodes[index], self.hosts[index]
        places = {
            "WARREN_NODE__DATA_DIR": f"data{index + 1}",
            "WARREN_LISTENER__BIND": f"{host}:35672",
            "WARREN_MANAGEMENT__BIND": f"{host}:35673",
            "WARREN_METRICS__BIND": f"{host}:35674",
        }
        if len(self.hosts) > 1:
            places["WARREN_CLUSTER__BIND"] = places["WARREN_CLUSTER__ADVERTISE"] = f"{host}:35675"
            places["WARREN_CLUSTER__SEEDS"] = ",".join(f"{seed}:35675" for seed in self.hosts)
        command = [PROGRAM, "server", "--config", file]
        # The node inherits the output of the test, so that pytest shows its log after a failure.
        self.processes[index] = subprocess.Popen(command, cwd=self.folder, env={**os.environ, **settings, **places})

    def check_replicas(self) -> None:
        """Asks through the control socket, because the settings may have removed the user `guest`."""
        if len(self.hosts) > 1:
            run([PROGRAM, "cluster", "status", "--data-dir=data1", "--wait=5", f"--nodes={len(self.hosts)}"], self.folder)

    def connect(self, index: int) -> pika.BlockingConnection:
        settings, _ = self.nodes[0]
        login = [settings.get(f"WARREN_SECURITY__DEFAULT_{key}", "guest") for key in ("USER", "PASSWORD")]
        parameters = pika.ConnectionParameters(self.hosts[index], 35672, credentials=pika.PlainCredentials(*login))
        return pika.BlockingConnection(parameters)


def check_message_passes(folder: Path, nodes: list[Node]) -> None:
    """Starts the nodes, publishes through the first one, and receives through the last one."""
    with ConfiguredBrokers(folder, nodes) as brokers, brokers.connect(0) as publisher, brokers.connect(-1) as consumer:
        channel = publisher.channel()
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True, arguments={"x-queue-type": "quorum"})
        channel.basic_publish("", "orders", b"order 1", mandatory=True)
        assert next(consumer.channel().consume("orders", inactivity_timeout=30))[2] == b"order 1"


def test_the_released_configuration_files_start_brokers(release: Path, tmp_path: Path) -> None:
    # The files of cluster nodes in one folder belong together. book.toml is for mdBook.
    deployments: dict[Path, list[Node]] = {}
    for file in sorted({*release.glob("config/**/*.toml"), *release.glob("deploy/**/*.toml")} - {release / "config/book.toml"}):
        deployments.setdefault(file.parent if "cluster" in tomllib.loads(file.read_text()) else file, []).append(({}, file))
    assert {1, 3} <= set(map(len, deployments.values())), "a single node and a cluster were found"
    for number, nodes in enumerate(deployments.values()):
        check_message_passes(tmp_path / str(number), nodes)


def test_the_settings_of_the_released_compose_files_start_brokers(release: Path, tmp_path: Path) -> None:
    for number, name in enumerate(["compose.yaml", "config/cluster/compose.yaml"]):
        services = yaml.safe_load((release / name).read_text())["services"].values()
        # The image starts the program with this file.
        nodes: list[Node] = [(service["environment"], release / "config/warren.toml") for service in services]
        check_message_passes(tmp_path / str(number), nodes)
