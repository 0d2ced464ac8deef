"""Messages whose content follows from their names, so that the checker knows it without a copy."""

import dataclasses
import datetime
import decimal
import zlib

# The beginnings of the headers that the broker adds on the way. A state checks those that matter to it.
ADDED_HEADERS = (
    "x-death",
    "x-first-death-",
    "x-last-death-",
    "x-delivery-count",
    "x-acquired-count",
    "x-stream-offset",
    "x-shovel-redelivered",
)


@dataclasses.dataclass
class Message:
    exchange: str
    routing_key: str
    properties: dict
    body: bytes = dataclasses.field(repr=False)
    is_redelivered: bool = dataclasses.field(default=False, compare=False)
    added_headers: dict = dataclasses.field(default_factory=dict, compare=False)

    @classmethod
    def delivered(cls, method, properties, body):
        fields = {name: value for name, value in vars(properties).items() if value is not None}
        headers = fields.setdefault("headers", {})
        added = {name: headers.pop(name) for name in list(headers) if name.startswith(ADDED_HEADERS)}
        return cls(method.exchange, method.routing_key, fields, body, method.redelivered, added)

    @property
    def id(self):
        return self.properties.get("message_id")

    def routed(self, exchange, routing_key):
        return dataclasses.replace(self, exchange=exchange, routing_key=routing_key)

    def with_properties(self, **properties):
        return dataclasses.replace(self, properties=self.properties | properties)

    def with_headers(self, headers):
        return self.with_properties(headers=self.properties["headers"] | headers)


def message(vhost, queue, number, size=100):
    """Returns a persistent message for the default exchange. Its body repeats its ID, so that archives stay small."""
    name = f"{vhost}/{queue}/{number}"
    headers = {
        "text": f"größe {number}",
        "number": -zlib.crc32(name.encode()) * 1000,
        "flag": number % 2 == 0,
        "bytes": b"\x00\xff",
        "price": decimal.Decimal("12.34"),
        "time": datetime.datetime(2020, 2, 29, tzinfo=datetime.UTC),
        "nested": {"list": [number, "two", None]},
    }
    properties = {
        "message_id": name,
        "delivery_mode": 2,
        "headers": headers,
        "content_type": "application/octet-stream",
        "content_encoding": "identity",
        "correlation_id": f"correlation-{number}",
        "reply_to": "replies",
        "timestamp": 1_600_000_000 + number,
        "type": "order",
        "app_id": "shop",
    }
    pattern = name.encode() + b"\x00\xff"
    return Message("", queue, properties, (pattern * (size // len(pattern) + 1))[:size])


def assert_same(found, expected):
    # The IDs first, because a missing or misplaced message is easier to see among them.
    found_ids, expected_ids = ([message.id for message in messages] for messages in (found, expected))
    assert found_ids == expected_ids
    for one, wanted in zip(found, expected, strict=True):
        is_body_intact = one.body == wanted.body
        assert is_body_intact, f"the body of {one.id} has changed"
        assert one == wanted
