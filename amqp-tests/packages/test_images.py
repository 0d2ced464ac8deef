"""Both images in a real engine, used as the documents say. `scripts/test-packages images` builds them, and runs these tests in
a network namespace in which `docker` reaches Podman."""

import base64
import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import time
import urllib.request
from queue import Queue

import pika
import pytest
from testcontainers.community.rabbitmq import RabbitMqContainer

ROOT = pathlib.Path(__file__).parents[2]
TIMEOUT_S = 120


def shell(command, folder=ROOT):
    done = subprocess.run(["bash", "-ec", command], cwd=folder, capture_output=True, text=True, timeout=3 * TIMEOUT_S)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(attempt):
    end = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return attempt()
        except (AssertionError, OSError, pika.exceptions.AMQPError):
            if time.monotonic() > end:
                raise
            time.sleep(0.5)


def get(path, login):
    headers = {"authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
    with urllib.request.urlopen(urllib.request.Request(f"http://localhost:15672/{path}", headers=headers), timeout=10) as response:
        return response.read().decode()


@contextlib.contextmanager
def channel_to(port):
    with eventually(lambda: pika.Connection(pika.URLParameters(f"amqp://admin:change-me@127.0.0.1:{port}"))) as connection:
        yield connection.channel()


def publish(channel, queue, arguments=None):
    confirms = Queue()
    channel.confirm_delivery(confirms.put)
    channel.queue_declare(queue, durable=True, arguments=arguments)
    channel.basic_publish("", queue, b"kept", pika.BasicProperties(delivery_mode=2))
    assert isinstance(confirms.get(timeout=TIMEOUT_S).method, pika.spec.Basic.Ack)


def receive(channel, queue):
    bodies = Queue()
    channel.basic_consume(queue, lambda _, method, properties, body: bodies.put(body))
    return bodies.get(timeout=TIMEOUT_S)


@pytest.fixture(autouse=True)
def clean():
    yield
    shell("docker ps --all --quiet | xargs -r docker rm --force --volumes; docker volume ls --quiet | xargs -r docker volume rm")


@pytest.mark.parametrize("image", ["warren", "warren:rabbitmq"])
def test_the_demo_can_be_opened_through_a_published_port(image):
    shell(f"docker run --detach -p 15672:15672 {image} demo")
    assert "payments" in eventually(lambda: get("api/queues", "guest:guest"))
    assert "<title>Warren" in get("", "guest:guest")


@pytest.mark.parametrize(
    ("image", "variable"), [("warren", "WARREN_SECURITY__DEFAULT_USER"), ("warren:rabbitmq", "RABBITMQ_DEFAULT_USER")]
)
def test_commands_find_their_node_and_the_health_check_passes(image, variable):
    shell(f"docker run --detach --name broker --env {variable}=app {image}")
    eventually(lambda: shell("docker inspect --format '{{.State.Health.Status}}' broker | grep -x healthy"))
    eventually(lambda: shell("docker exec broker warren doctor"))
    shell("docker stop --timeout 60 broker")
    assert json.loads(shell("docker inspect broker"))[0]["State"]["ExitCode"] == 0


def test_a_start_script_for_rabbitmq_replaces_guest():
    script = """rabbitmq-plugins enable --offline rabbitmq_shovel; rabbitmq-server -detached; rabbitmqctl await_startup
        rabbitmqctl add_user app pw; rabbitmqctl set_user_tags app administrator; rabbitmqctl delete_user guest
        rabbitmqctl stop; exec rabbitmq-server"""
    shell(f"docker run --detach -p 15672:15672 warren:rabbitmq sh -ec '{script}'")

    def check():
        assert [user["name"] for user in json.loads(get("api/users", "app:pw"))] == ["app"]

    eventually(check)


def test_the_compose_file_for_one_node_keeps_a_message_when_its_container_is_replaced():
    shell("docker compose up --detach")
    with channel_to(5672) as channel:
        publish(channel, "orders")
    shell("docker compose down; docker compose up --detach")
    with channel_to(5672) as channel:
        assert receive(channel, "orders") == b"kept"


def test_the_compose_file_for_three_nodes_keeps_a_message_when_one_is_killed():
    compose = "docker compose --file config/cluster/compose.yaml"
    shell(f"{compose} up --detach")

    def check():
        nodes = json.loads(shell(f"{compose} exec -T node1 warren cluster status --output json"))["nodes"]
        assert len(nodes) == 3 and all(node["is_up"] and node["replicas"] > 0 for node in nodes)
        shell(f"{compose} exec -T node1 warren health node-is-quorum-critical")

    eventually(check)
    with channel_to(5672) as channel:
        publish(channel, "orders", {"x-queue-type": "quorum"})
    shell(f"{compose} kill node1")
    with channel_to(5673) as channel:
        assert receive(channel, "orders") == b"kept"


def test_testcontainers_starts_the_image():
    with RabbitMqContainer("warren:rabbitmq") as broker, pika.Connection(broker.get_connection_params()) as connection:
        channel = connection.channel()
        publish(channel, "orders")
        assert receive(channel, "orders") == b"kept"


def test_spring_boot_starts_the_broker_of_its_compose_file(tmp_path):
    shutil.copytree(ROOT / "examples/java", tmp_path / "examples/java")
    guide = (ROOT / "docs/guides/spring-boot.md").read_text()
    assert (ROOT / "examples/java/compose.yaml").read_text().split("\n", 1)[1] in guide
    commands = re.search(r"    cd examples/java\n.*\n", guide)[0]
    printed = shell(commands.replace("mvn", "mvn --offline"), tmp_path)
    assert re.findall("received.*", printed) == re.findall("received.*", guide)
