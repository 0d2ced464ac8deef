"""Queues: declare, search, publish, get, purge and delete."""

import pytest
from selenium.webdriver.common.keys import Keys

MANY = 10_000


def test_a_queue_is_declared_with_typed_arguments(screen, api, unique):
    name = unique()
    screen.open("queues")
    screen.click("Declare a queue")
    screen.fill("Name", name)
    screen.pair("Add an argument", "x-max-length", "1000")
    screen.pair("Add an argument", "x-overflow", "reject-publish")
    screen.pair("Add an argument", "x-single-active-consumer", "true")
    screen.click("Declare", "//dialog")
    screen.closed()
    screen.until(lambda: screen.run("return document.querySelector('main h1').innerText") == name)
    screen.wait_for(f"Queue {name} declared")
    declared = api("GET", "queues", "/", name)
    assert declared["arguments"] == {"x-max-length": 1000, "x-overflow": "reject-publish", "x-single-active-consumer": True}
    assert declared["durable"] is True
    api("DELETE", "queues", "/", name)


def test_a_failed_declaration_shows_the_reason_and_keeps_the_form(screen, shared_queue):
    screen.open("queues")
    screen.click("Declare a queue")
    screen.fill("Name", shared_queue)
    screen.pair("Add an argument", "x-max-length", "5")
    screen.click("Declare", "//dialog")
    screen.wait_for("inequivalent arg 'x-max-length'")
    assert screen.field("Name").get_attribute("value") == shared_queue
    screen.press(Keys.ESCAPE)
    screen.closed()


def test_arguments_are_changed_after_a_preview(screen, api, queue):
    api("POST", "exchanges", "/", "amq.default", "publish", body={"routing_key": queue, "payload": "x", "payload_encoding": "string", "properties": {}})
    screen.open("queues", "/", queue)
    screen.click("Change arguments")
    screen.pair("Add an argument", "x-max-length", "0")
    screen.click("Preview")
    screen.wait_for("This change discards 1 message immediately")
    screen.click("Change and accept the loss")
    screen.closed()
    screen.wait_for("Previous arguments (still accepted)")
    assert screen.shown("//dt[.='Arguments']/following-sibling::dd[1]", "the arguments").text == "x-max-length: 0"
    assert api("GET", "queues", "/", queue)["arguments"]["x-max-length"] == 0
    screen.click("Stop accepting")
    screen.click("Stop accepting", "//dialog")
    screen.wait_without("Previous arguments (still accepted)")


def test_required_fields_are_checked_before_the_request(screen):
    screen.open("queues")
    screen.click("Declare a queue")
    screen.click("Declare", "//dialog")
    screen.wait_for("This field is required")
    assert screen.run("return document.activeElement.name") == "name"
    assert screen.field("Name").get_attribute("aria-invalid") == "true"


def test_a_message_is_published_and_received_with_its_properties(screen, queue):
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.click("Publish a message")
    screen.fill("Body", '{"a": [1, 2]}')
    screen.pair("Add a property", "content_type", "application/json")
    screen.pair("Add a header", "region", "eu")
    screen.click("Publish", "//dialog")
    screen.closed()
    screen.wait_for("Published")
    screen.click("Get messages")
    screen.one("#received article")
    message = screen.one("#received article").text
    assert "region: eu" in message and "content_type: application/json" in message
    assert '"a": [' in message, "JSON is formatted"
    screen.click("Get messages")
    screen.until(lambda: "redelivered" in screen.one("#received").text)


def test_messages_are_purged_after_a_confirmation(screen, channel, queue):
    for _ in range(5):
        channel.basic_publish("", queue, b"x")
    screen.open("queues", "/", queue)
    screen.until(lambda: screen.tile("Ready") == "5", "five messages")
    screen.click("Purge")
    assert screen.focused() == "Cancel", "destructive dialogs focus Cancel"
    screen.click("Purge", "//dialog")
    screen.closed()
    screen.until(lambda: screen.tile("Ready") == "0", "no messages")


def test_a_queue_is_deleted_after_a_confirmation(screen, api, shared_queue):
    screen.open("queues", "/", shared_queue)
    screen.click("Delete")
    screen.click("Cancel")
    screen.closed()
    assert api("GET", "queues", "/", shared_queue)
    screen.click("Delete")
    screen.click("Delete", "//dialog")
    screen.closed()
    screen.wait_for(f"Deleted queue {shared_queue}")
    assert api("GET", "queues", "/", shared_queue) is None


def test_a_queue_named_dot_is_not_confused_with_another(screen, api):
    """Browsers normalize the path of the messages of queue "." to that of the queue "contents"."""
    for name in (".", "contents"):
        api("PUT", "queues", "/", name, body={"durable": True})
    try:
        screen.open("queues", query="?name=%5E%5C.%24&regex=1")
        screen.field("Select .").click()
        screen.click("Purge")
        screen.click("Purge", "//dialog")
        screen.wait_for("browsers cannot send requests for the name")
        screen.press(Keys.ESCAPE)
        screen.closed()
        screen.run("location.hash = '#/queues/%2F/.'")
        screen.until(lambda: screen.all("main [role=alert]"), "an alert")
        assert "use the command line" in screen.one("main [role=alert]").text
        assert api("GET", "queues", "/", "contents"), "the other queue still exists"
    finally:
        for name in (".", "contents"):
            api("DELETE", "queues", "/", name)


def test_several_queues_are_deleted_at_once(screen, api, unique):
    stem = unique()
    for at in range(3):
        api("PUT", "queues", "/", f"{stem}-{at}", body={"durable": True})
    screen.open("queues", query=f"?name={stem}")
    screen.until(lambda: screen.rows() == 3)
    screen.field("Select all on this page").click()
    screen.wait_for("3 selected")
    screen.click("Delete")
    screen.click("Delete", "//dialog")
    screen.closed()
    screen.wait_for("Deleted 3 queues")
    screen.wait_for("No queues match the filter")


def test_bindings_are_added_and_removed(screen, api, shared_queue):
    screen.open("queues", "/", shared_queue, query="?tab=bindings")
    screen.click("Add a binding")
    screen.fill("From exchange", "amq.topic")
    screen.fill("Routing key", "order.*.paid")
    screen.click("Bind", "//dialog")
    screen.closed()
    screen.row("order.*.paid")
    screen.click(f"Unbind amq.topic from {shared_queue} with order.*.paid")
    screen.click("Remove the binding", "//dialog")
    screen.closed()
    screen.until(lambda: "order.*.paid" not in screen.one("main table").text)
    assert len(api("GET", "queues", "/", shared_queue, "bindings")) == 1


def test_consumers_are_listed_with_their_channel(screen, channel, queue):
    channel.basic_qos(prefetch_count=7)
    channel.basic_consume(queue, lambda *_: None, consumer_tag="the-consumer")
    screen.open("queues", "/", queue, query="?tab=consumers")
    row = screen.row("the-consumer").text
    assert "7" in row and "yes" in row


@pytest.fixture
def many(channel, unique):
    """Ten thousand exclusive queues."""
    stem = unique("many")
    for at in range(MANY):
        # Does not wait for replies, which pika's blocking channel cannot do.
        channel._impl.queue_declare(f"{stem}-{at:05}", exclusive=True)
    channel.queue_declare(f"{stem}-00000", exclusive=True)
    return stem


def test_ten_thousand_queues_are_paged_sorted_and_filtered(screen, channel, many):
    channel.basic_publish("", f"{many}-07777", b"x")
    screen.open("queues", query=f"?name={many}")
    screen.wait_for("10,000 of ")
    assert screen.rows() == 100
    screen.click("Next")
    screen.wait_for("Page 2 of 100")
    screen.row(f"{many}-00100")
    screen.click("Last")
    screen.row(f"{many}-09999")
    screen.click("Name")
    screen.until(lambda: "page=" not in screen.driver.current_url)
    screen.row(f"{many}-09999")
    screen.click("Total")
    screen.until(lambda: f"{many}-07777" in screen.one("main tbody tr").text, "the longest queue comes first")
    assert screen.one("main th[aria-sort]").get_attribute("aria-sort") == "descending"
    screen.field("Regex").click()
    screen.fill("Filter queues by name", f"^{many}-0000[1-3]$")
    screen.wait_for("3 of ")
    screen.until(lambda: screen.rows() == 3)
    largest = screen.run("return Math.max(...performance.getEntriesByType('resource').filter((one) => one.name.includes('/api/queues?')).map((one) => one.encodedBodySize))")
    assert largest < 500_000, "only one page of the list is transferred"


def test_a_queue_is_paused_and_resumed(screen, api, queue):
    screen.open("queues", "/", queue)
    screen.click("Pause")
    screen.until(lambda: api("GET", "queues", "/", queue)["state"] == "paused")
    screen.click("Resume")
    screen.until(lambda: api("GET", "queues", "/", queue)["state"] == "running")


def test_forms_suggest_queues_and_exchanges_of_their_virtual_host(screen, api, vhost, shared_queue):
    api("PUT", "queues", vhost, "mail", body={"durable": True})
    for exchange, action, label in (("amq.direct", "Add a binding", "Name"), ("amq.default", "Publish a message", "Routing key")):
        screen.open("exchanges", vhost, exchange)
        screen.click(action, "(//main//section[@aria-label='From this exchange'] | //main/div[h1])")
        screen.until(lambda: screen.suggestions(label) == ["mail"], action)
        screen.click("Cancel")
    screen.open("queues")
    screen.click("Declare a queue")
    screen.pair("Add an argument", "x-dead-letter-exchange", "amq.fan")
    screen.until(lambda: screen.suggestions("Value of x-dead-letter-exchange") == ["amq.fanout"], "the exchange")


def test_the_consumers_page_is_filtered_and_paged(screen, channel, queue):
    for number in range(201):
        channel.basic_consume(queue, lambda *_: None, consumer_tag=f"worker-{number:03}")
    screen.open("consumers", query=f"?name={queue}&sort=consumer_tag")
    screen.click("Next")
    screen.until(lambda: screen.rows() == 1 and screen.has("worker-200"), "the second page")
    screen.fill("Filter consumers by name", "worker-007")
    screen.until(lambda: screen.rows() == 1 and screen.has("worker-007"), "one consumer")
    screen.one("main tbody th a").click()
    screen.until(lambda: screen.texts("h1") == [queue], "the queue")


def test_tags_are_words_with_their_values(screen, channel, unique):
    arguments = {"x-max-length-bytes": 2048, "x-message-ttl": 15000, "x-single-active-consumer": False, "x-producer-sequences": "detect-gaps"}
    name = channel.queue_declare(unique(), durable=True, arguments=arguments).method.queue
    screen.open("queues", query=f"?name={name}")
    screen.until(lambda: screen.texts("main tbody .tag") == ["message TTL 15 s", "max 2 KiB", "producer sequences"], "the tags")
    channel.queue_delete(name)
