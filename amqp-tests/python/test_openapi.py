"""The HTTP API answers as its OpenAPI description says. A unit test in crates/management/src checks that no route is missing.

Each operation first gets the example request of the description, on a broker that has all objects of the examples.
That request must succeed, so that the schema of a real answer is checked and not only that of an error. Schemathesis
then generates valid and invalid requests, from a fixed seed. WARREN_OPENAPI_REQUESTS and WARREN_OPENAPI_SEED give a
longer or another search. The requests delete and change anything, so this file has a broker of its own.
"""

import json
import os
import pathlib
import subprocess
import time
import urllib.parse

import hypothesis
import pika
import pytest
import requests
import schemathesis
from brokers import PROGRAM
from hypothesis import strategies
from schemathesis.specs.openapi import checks

ROOT = pathlib.Path(__file__).parents[2]
DESCRIPTION = json.loads((ROOT / "crates/management/src/api/openapi.json").read_text())
OPERATIONS = {
    operation["operationId"]: (path, method)
    for path, methods in DESCRIPTION["paths"].items()
    for method, operation in methods.items()
    if method != "parameters"
}
REQUESTS = int(os.environ.get("WARREN_OPENAPI_REQUESTS", "4"))
SEED = int(os.environ.get("WARREN_OPENAPI_SEED", "1"))
# Hypothesis uses the string constants of this file as inputs. It must not guess the name and delete this user.
LOGIN = ("tester".upper(), "secret")
CHECKS = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]

# Operations whose example fails by design, or on a single node.
EXAMPLE_FAILS = {
    **dict.fromkeys(["rebalance", "transferLeader", "drainNode", "leaveCluster", "forgetNode", "continueAlone"], 400),
    **dict.fromkeys(["addReplica", "deleteReplica", "growReplicas", "shrinkReplicas"], 405),
    "listSessions": 400,
}
# Operations that need another object than the example of their parameter.
OTHER_OBJECTS = {
    "}/offsets": {"queue": "history"},
    "/message-groups": {"queue": "steps"},
    "/tenants": {"queue": "work"},
    "/producers": {"queue": "invoices"},
    "/delayed": {"exchange": "later"},
}
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
SHOVEL = {"src-uri": "amqp:///shop", "src-queue": "outbox", "dest-uri": "amqp:///shop", "dest-queue": "archive"}
QUEUES = {
    "orders": {"x-queue-type": "quorum"},
    "archive": {},
    "outbox": {},
    "history": {"x-queue-type": "stream"},
    "steps": {"x-message-group-header": "order"},
    "work": {"x-tenant-header": "order"},
    "invoices": {"x-producer-sequences": "detect-gaps"},
    "lost": {"x-queue-type": "quorum", "x-message-ttl": 0, "x-dead-letter-exchange": "missing"},
}
EXCHANGES = {
    "events": ("topic", {"x-transaction-check-queue": "archive"}),
    "later": ("x-delayed-message", {"x-delayed-type": "fanout"}),
}
LIMIT = {"pattern": "^archive$", "apply-to": "queues", "priority": 0, "definition": {"max-length": 1000}}


def in_shop(*objects):
    return [{"vhost": "shop", **fields} for fields in objects]


DEFINITIONS = {
    "vhosts": [{"name": "shop"}],
    # No password, because hashing one for each operation would take most of the time.
    "users": [{"name": "alice", "password_hash": "", "tags": ["management"], "limits": {"max-channels": 9}}],
    "permissions": in_shop({"user": "alice", **EVERYTHING}, {"user": LOGIN[0], **EVERYTHING}),
    "topic_permissions": in_shop({"user": "alice", "exchange": "events", "write": ".*", "read": ".*"}),
    # With a federated exchange, the cluster can be given only the name that it has.
    "global_parameters": [{"name": "relay", "value": "on"}, {"name": "cluster_name", "value": "production"}],
    "parameters": in_shop(
        {"component": "shovel", "name": "relay", "value": SHOVEL},
        {"component": "federation-upstream", "name": "far", "value": {"uri": "amqp://127.0.0.1:1"}},
        {"component": "operator_policy", "name": "limit", "value": LIMIT},
        {"component": "vhost-limits", "name": "limits", "value": {"max-queues": 1000}},
    ),
    "policies": in_shop({"name": "limit", **LIMIT}, {"name": "far", "pattern": "^amq.match$", "definition": {"federation-upstream": "far"}}),
    "queues": in_shop(*({"name": name, "durable": True, "arguments": arguments} for name, arguments in QUEUES.items())),
    "exchanges": in_shop(
        *({"name": name, "type": kind, "durable": True, "arguments": more} for name, (kind, more) in EXCHANGES.items())
    ),
    "bindings": in_shop(
        *({"source": name, "destination": "orders", "destination_type": "queue", "routing_key": "new"} for name in EXCHANGES)
    ),
}


def without_other_fields(schema):
    """Forbids fields that a schema does not name. Clients should allow them, but here they mean that one is not described."""
    if isinstance(schema, list):
        return [without_other_fields(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    closed = {"additionalProperties": False} if schema.get("type") == "object" and "properties" in schema else {}
    return closed | {name: without_other_fields(value) for name, value in schema.items()}


def resolve(item):
    """Returns the component that a `$ref` names, or the item itself."""
    if "$ref" not in item:
        return item
    *_, kind, name = item["$ref"].split("/")
    return DESCRIPTION["components"][kind][name]


class Shop:
    """A broker with the objects of the examples."""

    def __init__(self, urls):
        http, amqp = (urllib.parse.urlsplit(urls[name]) for name in ("http_url", "amqp_url"))
        self.url, self.port = f"http://{http.hostname}:{http.port}", amqp.port
        self.session = requests.Session()
        self.session.auth, self.session.trust_env = LOGIN, False
        self.schema = schemathesis.openapi.from_dict(without_other_fields(DESCRIPTION))
        self.schema.config.update(base_url=self.url)
        self.schema.config.generation.update(with_security_parameters=False)
        self.connection = self.names = None

    def call(self, method, path, body=None):
        response = self.session.request(method, f"{self.url}/api/{path}", json=body, timeout=60)
        assert response.ok, response.text
        return response.json() if response.content else None

    def wait_for(self, path):
        """Returns the first item of a list that the broker fills in the background."""
        end = time.monotonic() + 20
        while not (items := self.call("GET", path)):
            assert time.monotonic() < end, f"{path} stays empty"
            time.sleep(0.005)
        return items[0]

    def fill(self):
        """Creates all objects again. Sets `names` to the parameters that the broker chooses."""
        self.call("POST", "test/reset")
        self.call("POST", "definitions", DEFINITIONS)
        credentials = pika.PlainCredentials(*LOGIN)
        self.connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port, "shop", credentials, heartbeat=0))
        channel = self.connection.channel()
        channel.confirm_delivery()
        channel.basic_consume("archive", lambda *_: None)
        messages = [
            ("events", "new", {}),
            ("events", "old", {}),
            ("events", "new", {"x-transaction-id": "payment-7", "x-transaction-action": "prepare"}),
            ("later", "new", {"x-delay": 3_600_000, "x-delay-id": "order-7"}),
            ("", "invoices", {"x-producer-name": "till", "x-sequence-number": 1}),
            ("", "invoices", {"x-producer-name": "till", "x-sequence-number": 3}),
            *(("", queue, {"order": "7"}) for queue in ["history", "steps", "steps", "work", "lost"]),
        ]
        for exchange, key, headers in messages:
            channel.basic_publish(exchange, key, b"3 blue cups", pika.BasicProperties(headers=headers, message_id="m-1"))
        channel.basic_consume("steps", lambda *_: None)
        self.call("PUT", "queues/shop/history/offsets/billing", {"offset": "first"})
        job = self.call("POST", "queues/shop/orders/messages/delete", {"filter": {}, "dry_run": True})
        self.wait_for("undeliverable/shop")
        consumer = self.wait_for("consumers/shop")["channel_details"]
        self.names = {"job": job["id"], "connection": consumer["connection_name"], "channel": consumer["name"], "port": self.port}
        self.names["link"] = self.wait_for("federation-links/state/down")["id"]

    def example_path(self, path, method):
        """Returns parameters for a path that name existing objects."""
        parameters = map(resolve, DESCRIPTION["paths"][path].get("parameters", []))
        values = {parameter["name"]: self.names.get(parameter["name"], parameter["example"]) for parameter in parameters}
        for part, others in OTHER_OBJECTS.items():
            values |= others if part in path else {}
        # The example of a declaration has other arguments than the existing object.
        if method == "put" and path.endswith(("{queue}", "{exchange}")):
            values[path.rsplit("{")[-1][:-1]] = "new"
        return {name: urllib.parse.quote(str(value), safe="") for name, value in values.items()}

    def check(self, case):
        """Sends a request, and compares the response with the description."""
        response = case.call(session=self.session, timeout=60, allow_redirects=False)
        # RabbitMQ answers with 503 if a health check fails, or a queue has no replicas. All other 5xx are mistakes.
        is_verdict = response.status_code == 503 and response.json().get("status") == "failed"
        assert response.status_code < 500 or is_verdict, f"{response.status_code} {response.text}\n{case.as_curl_command()}"
        case.validate_response(response, checks=CHECKS)
        return response


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    hypothesis.configuration.set_hypothesis_home_dir(tmp_path_factory.mktemp("hypothesis"))
    user = {"WARREN_SECURITY__DEFAULT_USER": LOGIN[0], "WARREN_SECURITY__DEFAULT_PASSWORD": LOGIN[1]}
    command = [PROGRAM, "server", "--temporary", "--log", "error"]
    # The broker ends when its standard input is closed.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=user) as broker:
        yield Shop(json.loads(broker.stdout.readline()))
        assert broker.poll() is None, "the broker has stopped"


def test_the_description_is_valid_and_served_without_a_login(shop):
    schemathesis.openapi.from_dict(DESCRIPTION).validate()
    assert shop.session.get(f"{shop.url}/api/openapi.json", auth=lambda request: request, timeout=60).json() == DESCRIPTION


def example_request(shop, path, method):
    described = DESCRIPTION["paths"][path][method]
    parameters = map(resolve, described.get("parameters", []))
    request = {"query": {parameter["name"]: parameter["example"] for parameter in parameters if "example" in parameter}}
    if "requestBody" in described:
        media_type, content = next(iter(described["requestBody"]["content"].items()))
        request |= {"media_type": media_type, "body": content["example"]}
    if path == "/api/login" and method == "post":
        request["body"] = {"username": LOGIN[0], "password": LOGIN[1]}
    if path == "/api/backup/messages":
        request["body"] = {**request["body"], "position": shop.call("POST", "backup", {"queues": "^orders$"})["sources"][0]["position"]}
    return shop.schema[path][method].Case(path_parameters=shop.example_path(path, method), **request)


@pytest.mark.parametrize("name", OPERATIONS)
def test_responses_match_the_description(shop, name):
    path, method = OPERATIONS[name]
    if shop.names is None:
        shop.fill()
    try:
        example = shop.check(example_request(shop, path, method))
        assert example.status_code in ([EXAMPLE_FAILS[name]] if name in EXAMPLE_FAILS else [200, 201, 204]), example.text

        # Generated names match no object, so most requests keep those of the example to get past the 404.
        operation, existing = shop.schema[path][method], shop.example_path(path, method)
        valid, invalid = schemathesis.GenerationMode.POSITIVE, schemathesis.GenerationMode.NEGATIVE
        kinds = [operation.as_strategy(valid, path_parameters=existing)]
        if existing:
            # Only the last name is generated, so that new objects are created in an existing vhost.
            kinds.append(operation.as_strategy(valid, path_parameters=dict(list(existing.items())[:-1])))
        if {"parameters", "requestBody"} & operation.definition.raw.keys():
            kinds.append(operation.as_strategy(invalid, path_parameters=existing))

        @hypothesis.seed(SEED)
        @hypothesis.settings(
            # Requests with a body have most ways to fail. Each wrong login takes a second.
            max_examples=REQUESTS * (4 if "requestBody" in operation.definition.raw and name != "logIn" else 1),
            phases=[hypothesis.Phase.generate],
            database=None,
            deadline=None,
            suppress_health_check=list(hypothesis.HealthCheck),
        )
        @hypothesis.given(strategies.one_of(kinds))
        def check_generated(case):
            shop.check(case)

        check_generated()
    finally:
        if method != "get":
            shop.names = None
