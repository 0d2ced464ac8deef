"""The installed wheel and npm package. `scripts/test-packages wrappers` runs this in the folder that has them."""

import datetime
import os
import shutil
import signal
import subprocess
import sys
import time

import pika
import pytest
from warren_broker import Broker

NEEDS_NODE = pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed")
PYTHON = "import time, warren_broker; broker = warren_broker.Broker(); print(broker.pid, flush=True); time.sleep(60)"
NODE = "require('warren-broker').start().then((broker) => { console.log(String(broker.pid)); setTimeout(() => {}, 60000) })"


def is_running(pid):
    """A process that has ended may remain as a zombie in a container."""
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("command", [[sys.executable, "-c", PYTHON], pytest.param(["node", "-e", NODE], marks=NEEDS_NODE)])
def test_a_killed_test_leaves_no_process_and_no_directory(command, tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, start_new_session=True) as test:
        pid = int(test.stdout.readline())
        assert is_running(pid) and len(os.listdir(tmp_path)) == 1
        os.killpg(test.pid, signal.SIGKILL)
    end = time.monotonic() + 30
    while is_running(pid):
        assert time.monotonic() < end, "the broker still runs"
        time.sleep(0.01)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("durable", [True, False])
def test_each_test_gets_an_empty_broker(warren, durable):
    with pika.Connection(pika.URLParameters(warren.amqp_url)) as connection:
        # The second declaration would contradict the first.
        connection.channel().exchange_declare("x", durable=durable)


def test_options_and_errors_pass_through(tmp_path):
    config = tmp_path / "warren.toml"
    config.write_text('[security]\ndefault_user = "a@b"\ndefault_password = "p:/%ä"\n', encoding="utf-8")
    with Broker("--config", config) as broker:
        pika.Connection(pika.URLParameters(broker.amqp_url)).close()
        broker.advance(datetime.timedelta(days=1))
        broker.alarm("disk")
        broker.alarm("disk", False)
        with pytest.raises(RuntimeError, match="ten years"):
            broker.advance(days=4000)
    assert not is_running(broker.pid)
    with pytest.raises(RuntimeError, match="did not start"):
        Broker("--data-dir", tmp_path)


@NEEDS_NODE
def test_node_has_all_requests_and_ends_without_stop():
    script = """
        import assert from 'node:assert/strict';
        import { start } from 'warren-broker';
        await assert.rejects(start(['--data-dir', 'data']), /did not start/);
        const broker = await start();
        await broker.alarm('memory');
        await broker.reset();
        await assert.rejects(broker.advance(-1), /400/);
    """
    subprocess.run(["node", "--input-type=module", "-e", script], check=True, timeout=60)
