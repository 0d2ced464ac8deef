"""A Warren and a RabbitMQ that tests can kill. Run them with `scripts/conformance migration`."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import time
import urllib.request

import pika
import pytest

PROGRAM = os.environ["WARREN_TEST_BIN"]
RABBITMQ = os.environ["WARREN_TEST_RABBITMQ"]
# Below the range of outgoing connections, so that the ports of a killed broker stay free.
PORTS = itertools.count(int(os.environ.get("WARREN_TEST_FIRST_PORT", "21100")))


def eventually(condition, timeout_s=300):
    end = time.monotonic() + timeout_s
    while time.monotonic() < end:
        with contextlib.suppress(OSError, KeyError, pika.exceptions.AMQPError):
            if result := condition():
                return result
        time.sleep(0.2)
    raise TimeoutError("the condition did not become true")


class Broker:
    def __init__(self, folder):
        self.folder, self.port, self.http_port = folder, next(PORTS), next(PORTS)
        self.uri, self.http = f"amqp://guest:guest@127.0.0.1:{self.port}", f"http://127.0.0.1:{self.http_port}"
        self.command, self.variables, self.process = [], {}, None

    def start(self):
        with open(self.folder / "output", "a") as log:
            variables = {"PATH": os.environ["PATH"], **self.variables}
            self.process = subprocess.Popen(self.command, env=variables, stdout=log, stderr=log, process_group=0)
        eventually(self.connect).close()
        eventually(lambda: self.api("GET", "overview"))

    def kill(self):
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def connect(self, vhost="%2F"):
        return pika.BlockingConnection(pika.URLParameters(f"{self.uri}/{vhost}"))

    def ready_messages(self, queue, vhost="%2F"):
        with self.connect(vhost) as connection:
            return connection.channel().queue_declare(queue, passive=True).method.message_count

    def api(self, method, path, body=None):
        headers = {"authorization": "Basic Z3Vlc3Q6Z3Vlc3Q=", "content-type": "application/json"}
        request = urllib.request.Request(f"{self.http}/api/{path}", body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.loads(response.read() or "null")


def start_warren(tmp_path_factory, request):
    broker = Broker(tmp_path_factory.mktemp("warren"))
    broker.command = [PROGRAM, "server", f"--data-dir={broker.folder}/data", f"--bind=127.0.0.1:{broker.port}"]
    broker.variables = {"WARREN_LIMITS__MESSAGE_BYTES_MAX": "100000"}
    broker.command += [f"--management-bind=127.0.0.1:{broker.http_port}", "--metrics-bind=off"]
    request.addfinalizer(broker.kill)
    broker.start()
    return broker


def start_rabbitmq(tmp_path_factory, request, plugins=()):
    folder, mapper_port = tmp_path_factory.mktemp("rabbitmq"), str(next(PORTS))
    broker = Broker(folder)
    (folder / "plugins").write_text(f"[{', '.join(['rabbitmq_management', 'rabbitmq_mqtt', *plugins])}].")
    (folder / "rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{broker.port}\nmqtt.listeners.tcp.1 = 127.0.0.1:{next(PORTS)}\n"
        f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {broker.http_port}\n"
    )
    broker.command = [RABBITMQ]
    broker.variables = {
        "HOME": folder,
        "ERL_EPMD_PORT": mapper_port,
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODENAME": "old@localhost",
        "RABBITMQ_DIST_PORT": str(next(PORTS)),
        "RABBITMQ_MNESIA_BASE": folder / "data",
        "RABBITMQ_LOG_BASE": folder / "log",
        "RABBITMQ_ENABLED_PLUGINS_FILE": folder / "plugins",
        "RABBITMQ_CONF_ENV_FILE": folder / "no-environment",
        "RABBITMQ_CONFIG_FILE": folder / "rabbitmq.conf",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}",
    }
    request.addfinalizer(subprocess.Popen(["epmd", "-port", mapper_port, "-address", "127.0.0.1"]).kill)
    request.addfinalizer(broker.kill)
    broker.start()
    return broker


warren = pytest.fixture(start_warren, name="warren")


@pytest.fixture
def rabbitmq(tmp_path_factory, request):
    return start_rabbitmq(tmp_path_factory, request)
