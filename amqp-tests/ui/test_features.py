"""Streams, delayed and transactional messages, message groups, tenants and producers."""

import pika
import pytest
from selenium.webdriver.common.by import By

from conftest import AMQP_HOST, AMQP_PORT
from test_access import FAULTS
from test_messages import start_job
from test_modules import call

HOUR_MS = 3_600_000
LONG = "long" * 20


@pytest.fixture
def channel(api, vhost):
    """A channel with confirms in a new vhost, where the queue `out` exists."""
    api("PUT", "permissions", vhost, "guest", body={"configure": ".*", "write": ".*", "read": ".*"})
    with pika.BlockingConnection(pika.ConnectionParameters(AMQP_HOST, int(AMQP_PORT), vhost, heartbeat=0)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("out", durable=True)
        yield channel


@pytest.fixture
def bodies(api, vhost):
    return lambda queue: [message["payload"] for message in api("GET", "queues", vhost, queue, "messages")["messages"]]


def publish(channel, body, headers=None, exchange=""):
    channel.basic_publish(exchange, "q", body.encode(), pika.BasicProperties(headers=headers, message_id=body[:50]))


def declare_stream(channel, bodies, **arguments):
    channel.queue_declare("q", durable=True, arguments={"x-queue-type": "stream", **arguments})
    channel.basic_qos(prefetch_count=1)
    for body in bodies:
        publish(channel, body)


def wait_for_row(screen, *cells):
    """Waits for a row that begins with these cells."""
    script = "return [...document.querySelectorAll('main tbody tr')].map((row) => [...row.cells].map((cell) => cell.innerText))"
    rows = lambda: [tuple(" ".join(cell.split()) for cell in row[: len(cells)]) for row in screen.run(script)]
    screen.until(lambda: cells in rows(), f"row {cells}")


def wait_for_messages(screen, *bodies):
    screen.until(lambda: screen.texts(".message pre, .message-line .preview") == list(bodies), f"messages {bodies}")


def follow(screen, row, text):
    screen.until(lambda: screen.row(row).find_element(By.LINK_TEXT, text).click() is None)


def submit(screen, label):
    screen.click(label, "//dialog")
    screen.closed()


def check_layout(screen):
    """The page is accessible, and neither it nor its tables scroll sideways, on a phone and on a laptop."""
    for width in (390, 1280):
        screen.size(width, 800)
        fits = "return [...document.querySelectorAll('html, main .table')].every((one) => one.scrollWidth <= one.clientWidth)"
        screen.until(lambda: screen.run(fits), f"a layout for {width} pixels")
        assert screen.run(FAULTS) == []
    assert screen.texts("main [role=alert]") == []


def test_a_stream_is_declared_and_shows_its_retention(channel, vhost, screen, api):
    screen.open("queues")
    screen.click("Declare a queue")
    screen.choose("Virtual host", vhost)
    screen.fill("Name", "q")
    screen.choose("Type", "Stream")
    screen.pair("Add an argument", "x-max-age", "7D")
    offered = screen.suggestions("Name of argument 1")
    assert "x-max-age" in offered and "x-message-ttl" not in offered
    submit(screen, "Declare")
    assert api("GET", "queues", vhost, "q")["arguments"] == {"x-queue-type": "stream", "x-max-age": "7D"}
    screen.until(lambda: publish(channel, "tick") or screen.has("will keep 7 d 0 h of messages"), "the forecast")
    assert "Purge" not in screen.texts("main button")
    check_layout(screen)


def test_the_forecast_uses_the_limit_that_is_reached_first(fresh):
    stream = {"messages": 2, "stream_bytes": 1024, "message_stats": {"publish_details": {"rate": 2}}}
    forecast = lambda **fields: call(fresh, "parts/stream.js", f"m.forecast({stream | fields})")
    limits = {"x-max-age": "1h", "x-max-length-bytes": 600 * 1024}
    assert "will grow by 84.4 MiB a day" in forecast()
    assert "10 min of messages in 600 KiB" in forecast(arguments=limits)
    assert "60 s of messages in 60 KiB" in forecast(arguments=limits, effective_policy_definition={"max-age": "1m"})
    assert forecast(message_stats={}) == "No messages are arriving at the moment"


def test_offsets_are_added_changed_and_deleted(channel, vhost, screen):
    declare_stream(channel, "abc")
    channel.basic_consume("q", print, consumer_tag="tag", arguments={"x-stream-consumer-name": LONG})
    screen.open("queues", vhost, "q", query="?tab=offsets")
    wait_for_row(screen, LONG, "3", "0", "–", "tag", "in use")
    screen.click("Add an offset")
    screen.fill("Consumer name", "billing")
    screen.fill("Offset", "first")
    submit(screen, "Set")
    wait_for_row(screen, "billing", "0", "3")
    check_layout(screen)
    screen.click("Set the offset of billing")
    screen.fill("Offset", "-1")
    submit(screen, "Set")
    wait_for_row(screen, "billing", "2", "1")
    screen.click("Delete the offset of billing")
    submit(screen, "Delete")
    screen.until(lambda: screen.texts("main tbody th") == [LONG])


def test_missed_messages_are_reported(channel, vhost, screen, api):
    declare_stream(channel, "", **{"x-max-length-bytes": 1000})
    api("PUT", "queues", vhost, "q", "offsets", "slow", body={"offset": "first"})
    for _ in range(10):
        publish(channel, "x" * 300_000)
    screen.open("queues", vhost, "q", query="?tab=offsets")
    wait_for_row(screen, "slow missed messages")
    channel.basic_consume("q", print, arguments={"x-stream-consumer-name": "slow"})
    screen.wait_for("Named consumers have missed")


def test_a_range_of_a_stream_is_copied(channel, vhost, screen, bodies):
    declare_stream(channel, "abcd")
    screen.open("queues", vhost, "q", query="?tab=messages")
    screen.click("Filter")
    screen.fill("From offset", "1")
    screen.fill("Before offset", "3")
    for year, found in [(2001, ""), (2201, "bc")]:
        enter = "arguments[0].value = arguments[1]; arguments[0].dispatchEvent(new Event('input'))"
        screen.run(enter, screen.field("Arrived before"), f"{year}-01-01T00:00")
        screen.click("Search", "//main")
        screen.wait_for(f"{len(found)} messages shown")
        wait_for_messages(screen, *found)
    assert screen.texts("[aria-label='Message jobs'] button") == ["Copy"]
    assert screen.texts("main h2") == ["Browse messages"]
    check_layout(screen)
    start_job(screen, "Copy", Queue="out")
    screen.until(lambda: bodies("out") == ["b", "c"])


def test_undeliverable_messages_show_their_remedy_and_are_retried(channel, vhost, screen, bodies):
    channel.queue_declare("q", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "misspelled"})
    channel.basic_publish("", "q", b"precious", pika.BasicProperties(delivery_mode=2))
    screen.open("undeliverable")
    screen.wait_for("the exchange does not exist")
    check_layout(screen)
    own_row = f"//tr[contains(., '{vhost}')]"
    screen.click("Show", own_row)
    screen.wait_for("precious")
    channel.exchange_declare("misspelled", "fanout")
    channel.queue_bind("out", "misspelled")
    screen.click("Retry", own_row)
    screen.click("Retry", "//dialog")
    screen.until(lambda: bodies("out") == ["precious"])
    screen.wait_without("precious")


def test_delayed_messages_are_rescheduled_released_and_deleted(channel, vhost, screen, api, bodies):
    channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    channel.queue_bind("out", "later")
    for hours, name in enumerate("abc", 1):
        publish(channel, name, {"x-delay": hours * HOUR_MS, "x-delay-id": f"id/{name}"}, "later")
    screen.open("delayed")
    wait_for_row(screen, vhost, "later", "3")
    assert not screen.has("amq.topic")
    check_layout(screen)
    follow(screen, vhost, "later")
    wait_for_messages(screen, *"abc")
    check_layout(screen)
    screen.click("Reschedule id/a")
    screen.fill("Seconds from now", "9000")
    submit(screen, "Reschedule")
    wait_for_messages(screen, *"bac")
    screen.one("article input").click()
    start_job(screen, "Release")
    screen.until(lambda: bodies("out") == ["b"])
    screen.wait_for("All delayed messages")
    screen.click("Filter")
    screen.fill("Delay ID", "id/c")
    start_job(screen, "Delete")
    screen.wait_for("Delayed (1)")
    screen.until(lambda: len(api("GET", "exchanges", vhost, "later", "delayed")["messages"]) == 1)
    screen.until(lambda: len(screen.all("#jobs tbody tr")) == 2, "both jobs")
    screen.open("jobs")
    screen.wait_for("1 message released")
    follow(screen, vhost, "later")
    wait_for_messages(screen, "a")


def test_a_delay_queue_is_listed_as_delayed_and_is_no_backlog(channel, vhost, screen, bodies):
    arguments = {"x-message-ttl": HOUR_MS, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "out"}
    channel.queue_declare("wait", durable=True, arguments=arguments)
    for name in "abc":
        channel.basic_publish("", "wait", name)
    screen.open("delayed")
    wait_for_row(screen, vhost, "wait", "3")
    follow(screen, vhost, "wait")
    screen.wait_for("Next message due")
    screen.wait_for("Delay queue")
    screen.open("map", query=f"?vhost={vhost}")
    screen.wait_for("3 delayed messages")


def test_transactions_in_doubt_are_found_and_resolved(channel, vhost, screen, api, bodies):
    def set_policy(time_ms):
        keys = {"check-queue": "checks", "check-max": 1, "timeout": time_ms, "check-interval": time_ms}
        definition = {f"transaction-{key}": value for key, value in keys.items()}
        api("PUT", "policies", vhost, "p", body={"pattern": "^shop$", "apply-to": "exchanges", "definition": definition})

    prepare = lambda name: publish(channel, name, {"x-transaction-id": name, "x-transaction-action": "prepare"}, "shop")
    set_policy(1)
    channel.exchange_declare("shop", "fanout", durable=True)
    channel.queue_bind("out", "shop")
    prepare("t/1")
    prepare(LONG)
    screen.open("transactions")
    wait_for_row(screen, vhost, "shop", "2 in doubt", "0", "checks missing")
    check_layout(screen)
    set_policy(HOUR_MS)
    prepare("open")
    follow(screen, vhost, "2 in doubt")
    screen.until(lambda: sorted(screen.texts("article pre")) == [LONG, "t/1"])
    screen.wait_for("The check queue checks does not exist")
    screen.one(".findings")
    assert len(screen.all("main .notice")) == 1, "the finding replaces the notice about transactions in doubt"
    check_layout(screen)
    channel.queue_declare("checks", durable=True)
    screen.wait_without("does not exist")
    screen.click(f"Roll back {LONG}")
    submit(screen, "Roll back")
    wait_for_messages(screen, "t/1")
    screen.click("Commit t/1")
    submit(screen, "Commit")
    screen.wait_for("0 half messages shown")
    screen.choose("State", "Pending")
    screen.click("Check open")
    screen.until(lambda: (bodies("out"), bodies("checks")) == (["t/1"], ["open"]))


def test_retries_are_visible_and_released(channel, vhost, screen, api):
    channel.queue_declare("q", durable=True, arguments={"x-delayed-retry-type": "all", "x-delayed-retry-min": HOUR_MS})
    publish(channel, "again")
    channel.basic_reject(channel.basic_get("q")[0].delivery_tag)
    screen.until(lambda: api("GET", "queues", vhost, "q", "messages")["messages"][0]["state"] == "delayed")
    screen.open("queues", query="?name=^q$&regex=1")
    screen.until(lambda: screen.texts("td[data-label='Retry delay']") == ["1"], "the column")
    for page in ([], ["vhosts", vhost], ["queues", vhost, "q"]):
        screen.open(*page)
        screen.one(".legend [aria-label^='Retry delay']")
    screen.until(lambda: screen.tile("Retry delay") == "1", "the delayed message")
    screen.click("Messages")
    screen.wait_for("delivery count 1")
    assert screen.texts("#browse article .tag") == ["retry delay", "delivery count 1"]
    screen.click("Release retries")
    submit(screen, "Release")
    screen.until(lambda: channel.basic_get("q", auto_ack=True)[2] == b"again")


def test_blocked_groups_are_listed(channel, vhost, screen):
    channel.queue_declare("q", durable=True, arguments={"x-message-group-header": "order"})
    for order in [LONG, LONG, 7, 7, 7]:
        publish(channel, "step", {"order": order})
    channel.basic_consume("q", print, consumer_tag="worker")
    screen.open("queues", vhost, "q")
    screen.click("Groups")
    wait_for_row(screen, "7", "2", "worker")
    assert screen.texts("main tbody th") == ["7", LONG]
    screen.until(lambda: screen.tile("Parked messages") == "3")
    assert not {"Offsets", "Tenants", "Producers"} & set(screen.texts("[role=tab]"))
    check_layout(screen)
    stalled = "JSON.stringify(m.featureWarnings({message_groups: {stalled: true, stalled_by: 'big'}}))"
    assert "Group big has the most parked messages" in call(screen, "parts/queue_features.js", stalled)


def test_tenants_are_listed_and_browsed(channel, vhost, screen):
    channel.queue_declare("q", durable=True, arguments={"x-tenant-header": "customer", "x-tenant-max-unacked": 1})
    for customer in ["acme", "acme", "acme", LONG, None]:
        publish(channel, f"for {customer}", {"customer": customer})
    channel.basic_consume("q", print)
    screen.open("queues", vhost, "q", query="?tab=tenants")
    wait_for_row(screen, "acme at its limit", "2", "1")
    screen.wait_for("(no name)")
    check_layout(screen)
    screen.click("Messages")
    screen.click("Filter")
    screen.fill("Tenant", "acme")
    screen.click("Search", "//main")
    wait_for_messages(screen, *["for acme"] * 3)


def test_producers_show_gaps_and_refusals_and_are_forgotten(channel, vhost, screen):
    channel.queue_declare("q", durable=True, arguments={"x-producer-sequences": "detect-gaps", "x-max-producers": 1})
    for number in [1, 1, 3, 7]:
        publish(channel, "row", {"x-producer-name": LONG, "x-sequence-number": number})
    with pytest.raises(pika.exceptions.NackError):
        publish(channel, "row", {"x-producer-name": "other", "x-sequence-number": 1})
    screen.open("queues", vhost, "q", query="?tab=producers")
    wait_for_row(screen, LONG, "7", "3", "1", "4 2, 4–6")
    screen.until(lambda: screen.has("4 sequence numbers are missing") or screen.all(".findings"), "the notice or its finding")
    screen.wait_for("refused: the queue has reached x-max-producers")
    check_layout(screen)
    screen.click(f"Forget producer {LONG}")
    submit(screen, "Forget")
    screen.wait_for("No producers")


def test_the_broker_accepts_the_suggested_policy_keys_and_stream_arguments(channel, vhost, screen, api):
    def example(key):
        text = key["example"] or (key["options"] or ["1"])[0]
        return {key["name"]: {"number": int, "boolean": bool, "text": str}[key["type"]](text)}

    screen.open("queues")
    keys, arguments = call(screen, "parts/known_arguments.js", "[m.policyKeys(), m.streamArguments()]")
    assert {"trace", "max-age", "tenant-header", "transaction-timeout"} <= {key["name"] for key in keys}
    for key in keys:
        # These need a second key.
        if key["name"] not in ("ha-params", "delayed-retry-type", "delivery-rate-period", "delivery-burst"):
            api("PUT", "policies", vhost, "p", body={"pattern": "^none$", "definition": example(key)})
    declare_stream(channel, "", **{name: value for key in arguments for name, value in example(key).items()})


@pytest.mark.parametrize("kind", ["quorum", "stream"])
def test_a_topic_shows_its_partitions_with_their_workers_and_lag(screen, vhost, channel, kind):
    group = {"x-stream-consumer-name": "billing", "x-stream-offset": "first"} if kind == "stream" else {}
    channel.exchange_declare("orders", "x-consistent-hash", durable=True)
    for index in range(2):
        arguments = {"x-queue-type": kind} if group else {"x-queue-type": kind, "x-single-active-consumer": True}
        channel.queue_declare(f"orders-{index}", durable=True, arguments=arguments)
        channel.queue_bind(f"orders-{index}", "orders", "1")
        for _ in range(3 + index):
            channel.basic_publish("", f"orders-{index}", b"")
    workers = []
    for name in ["first", "second"]:
        parameters = pika.ConnectionParameters(AMQP_HOST, int(AMQP_PORT), vhost, client_properties={"connection_name": name})
        workers.append(pika.BlockingConnection(parameters).channel())
        workers[-1].basic_qos(prefetch_count=1)
    # This topic begins at the second worker. Each comes first to its partition, because nothing is acknowledged here.
    for index in range(2):
        for worker in workers[1 - index], workers[index]:
            worker.basic_consume(f"orders-{index}", lambda *_: None, arguments={**group, "x-partition-index": index})
    screen.open("exchanges", vhost, "orders")
    script = "return [...document.querySelectorAll('[aria-label=Partitions] tbody tr')].map((row) => row.innerText.split(/\\s+/))"
    expected = [("orders-0", False, True, "1", "3"), ("orders-1", True, False, "1", "4")]
    screen.until(lambda: [(row[0], "first" in row, "second" in row, *row[-2:]) for row in screen.run(script)] == expected)
    for worker in workers:
        worker.connection.close()
