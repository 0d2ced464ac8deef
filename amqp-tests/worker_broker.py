"""A plugin for pytest-xdist that gives each worker a broker of its own, so that tests can use fixed names of queues.

The scripts load it with `-p worker_broker`. Without it, the tests use the running broker in WARREN_TEST_ADDR.
"""

import os
import re
import subprocess
import tempfile
import threading

import pytest


def start(folder, log):
    """Starts the program in WARREN_TEST_BIN on free ports, and puts its addresses into the environment."""
    ports = [f"--{name}=127.0.0.1:0" for name in ("bind", "management-bind", "metrics-bind")]
    command = [os.environ["WARREN_TEST_BIN"], "server", *ports, "--data-dir", f"{folder}/data", "--log", "warn"]
    broker = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True)
    variables = {"HTTP, management": "WARREN_TEST_MANAGEMENT", "AMQP 0-9-1": "WARREN_TEST_ADDR"}
    time_limit = threading.Timer(60, broker.kill)
    time_limit.start()
    for line in broker.stdout:
        if (found := re.match(r"warren is listening on (\S+) \((.*)\)", line)) and found[2] in variables:
            os.environ[variables.pop(found[2])] = found[1]
        if not variables:
            time_limit.cancel()
            return broker
    time_limit.cancel()
    log.seek(0)
    raise RuntimeError(f"the broker did not start:\n{log.read()}")


# At the import, because the files conftest.py read the addresses at theirs.
if "PYTEST_XDIST_WORKER" in os.environ:
    FOLDER, LOG = tempfile.mkdtemp(prefix="warren-test-"), tempfile.TemporaryFile("w+")
    BROKER = start(FOLDER, LOG)
    # The end of this process closes the pipe, also if it is killed.
    CLEAN_UP = f'trap "" INT; cat >/dev/null; kill -9 {BROKER.pid} 2>/dev/null; rm -rf "$0"'
    WATCHDOG = subprocess.Popen(["sh", "-c", CLEAN_UP, FOLDER], stdin=subprocess.PIPE)

    @pytest.fixture(autouse=True)
    def broker_keeps_running():
        yield
        if BROKER.poll() is not None:
            LOG.seek(0)
            pytest.fail(f"the broker has stopped; the end of its log:\n{LOG.read()[-5000:]}")
