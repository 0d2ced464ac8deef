"""The search over all objects, and the search for a message by its ID."""

import pika
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys

PRETEND_INCOMPLETE = """
const original = window.fetch;
const result = { messages: [], scanned: 5, timed_out: false, incomplete: [{ queue: 'mail', delayed_exchange: null, reason: 'no leader' }] };
window.searches = 0;
window.fetch = async (address, options) => (address === 'api/messages/search' ? (window.searches++, Response.json(result)) : original(address, options));
"""


def search(screen, text):
    """Searches with Ctrl-K and returns the kind of each result."""
    ActionChains(screen.driver).key_down(Keys.CONTROL).send_keys("k").key_up(Keys.CONTROL).send_keys(text).perform()
    screen.one("#search-results[aria-busy=false]")
    assert not screen.has("Could not load")
    return screen.texts("[role=option] > :last-child")


def test_ctrl_k_finds_objects_of_every_kind(screen, api, channel, queue, vhost, user):
    api("PUT", "exchanges", vhost, queue, body={"type": "direct"})
    for kind in ("policies", "operator-policies"):
        api("PUT", kind, vhost, queue, body={"pattern": "x", "apply-to": "queues", "definition": {"max-length": 1}})
    channel.basic_consume(queue, lambda *_: None, consumer_tag=queue)
    details = screen.until(lambda: api("GET", "queues", "/", queue).get("consumer_details"), "the consumer")[0]["channel_details"]
    screen.until(lambda: api("GET", "channels", details["name"]), "the channel")
    assert search(screen, queue.upper()) == ["Queue", "Exchange", "Policy", "Operator policy", "Consumer", "Message"]
    screen.press(Keys.DOWN, Keys.ENTER)
    screen.one(f"main[data-page='exchanges/{vhost}/{queue}']")
    for kind, name in {"Virtual host": vhost, "User": user, "Node": details["node"], "Connection": details["connection_name"], "Channel": details["name"], "Page": "Jobs"}.items():
        assert search(screen, name)[0] == kind
        screen.press(Keys.ENTER)
        screen.until(lambda: screen.texts("h1") == [name] and not screen.all("dialog"), name)


def test_search_and_map_work_with_only_the_tag_management(fresh, api, user, shared_queue):
    api("PUT", "permissions", "/", user, body={"configure": "", "write": "", "read": ".*"})
    fresh.enter(user, "secret")
    fresh.open("map", query=f"?name={shared_queue}")
    fresh.one(".map .queue")
    assert search(fresh, user) == ["Message"]
    fresh.press(Keys.ESCAPE)
    fresh.closed()


def test_a_message_is_found_in_queues_and_delayed_exchanges(screen, channel, queue, shared_queue, unique):
    wanted, correlation, exchange = unique("id"), unique("id"), unique("delayed")
    channel.confirm_delivery()
    channel.exchange_declare(exchange, "x-delayed-message", arguments={"x-delayed-type": "direct"})
    channel.basic_publish(exchange, "", b"later", pika.BasicProperties(message_id=wanted, headers={"x-delay": 600000}))
    channel.basic_publish("", queue, b"now", pika.BasicProperties(message_id=wanted))
    channel.basic_publish("", shared_queue, b"reply", pika.BasicProperties(correlation_id=correlation))
    assert search(screen, wanted) == ["Message"]
    screen.press(Keys.ENTER)
    screen.wait_for("2 messages found")
    assert sorted(screen.texts(".place")) == [f"Exchange {exchange}", f"Queue {queue}"]
    screen.choose("By", "Correlation ID")
    screen.wait_for("Not found")
    screen.fill("ID of the message", correlation)
    screen.click("Find")
    screen.until(lambda: screen.texts("article pre") == ["reply"], "the reply")
    screen.one(".place a").click()
    screen.until(lambda: screen.texts("h1") == [shared_queue], "the queue")
    channel.exchange_delete(exchange)


def test_an_incomplete_search_says_so_and_a_refresh_does_not_repeat_it(screen):
    screen.run(PRETEND_INCOMPLETE)
    screen.open("find", query="?id=7")
    screen.wait_for("Queue mail: no leader")
    screen.refreshed()
    assert screen.run("return window.searches") == 1
    screen.click("Find")
    screen.until(lambda: screen.run("return window.searches") == 2, "another search")


def test_a_traced_message_has_a_timeline(screen, api, vhost):
    api("PUT", "queues", vhost, "mail.eu", body={"durable": True})
    screen.open("find", query=f"?vhost={vhost}")
    screen.wait_for("Tracing is off")
    screen.click("Trace a queue")
    screen.fill("Queue", "mail.eu")
    screen.click("Start tracing")
    screen.wait_for(r"The policy trace-mail.eu traces ^mail\.eu$")
    for message_id in ("m-1", "m-10"):
        message = {"routing_key": "mail.eu", "payload": "x", "payload_encoding": "string", "properties": {"message_id": message_id}}
        api("POST", "exchanges", vhost, "amq.default", "publish", body=message)
    api("POST", "queues", vhost, "mail.eu", "get", body={"count": 2, "ackmode": "ack_requeue_false", "encoding": "auto"})
    screen.until(lambda: len(api("GET", "queues", vhost, "warren.trace", "messages")["messages"]) == 6, "all events")
    screen.fill("ID of the message", "m-1")
    screen.click("Find")
    screen.one(".timeline")
    assert screen.texts(".timeline li > :first-child") == [
        "Published to the default exchange with the routing key mail.eu",
        "Stored in mail.eu",
        "Delivered from mail.eu",
    ]
    screen.click("Stop tracing with policy trace-mail.eu")
    screen.click("Stop tracing", "//dialog")
    screen.until(lambda: api("GET", "policies", vhost) == [], "the policy to go")


def test_tracing_is_not_confused_by_a_policy_with_its_name_or_a_stray_message(screen, api, vhost):
    api("PUT", "queues", vhost, "mail", body={"durable": True})
    api("POST", "bindings", vhost, "e", "amq.direct", "q", "mail", body={"routing_key": "new"})
    api("PUT", "policies", vhost, "trace-mail", body={"pattern": "^other$", "definition": {"max-length": 5}})
    [before] = api("GET", "policies", vhost)
    screen.open("find", query=f"?vhost={vhost}")
    screen.click("Trace a queue")
    screen.fill("Queue", "mail")
    screen.click("Start tracing")
    screen.wait_for("The policy trace-mail-2 traces ^mail$")
    assert before in api("GET", "policies", vhost)
    for exchange, key in (("amq.direct", "new"), ("amq.default", "warren.trace")):
        message = {"routing_key": key, "payload": 'x "message_id":"m"', "payload_encoding": "string"}
        api("POST", "exchanges", vhost, exchange, "publish", body=message | {"properties": {"message_id": "m"}})
    screen.until(lambda: len(api("GET", "queues", vhost, "warren.trace", "messages")["messages"]) == 2, "both messages")
    screen.fill("ID of the message", "m")
    screen.click("Find")
    screen.one(".timeline")
    assert screen.texts(".timeline li > :first-child") == ["Stored in mail, published to amq.direct with the routing key new"]


def test_tracing_keeps_the_other_keys_of_the_policy_of_a_queue(screen, api, vhost):
    api("PUT", "queues", vhost, "mail", body={"durable": True})
    api("PUT", "policies", vhost, "short", body={"pattern": "^mail", "priority": 3, "definition": {"max-length": 5}})
    [before] = api("GET", "policies", vhost)
    screen.open("find", query=f"?vhost={vhost}")
    screen.click("Trace a queue")
    screen.fill("Queue", "mail")
    screen.click("Start tracing")
    screen.closed()
    assert api("GET", "policies", vhost) == [before | {"definition": {"max-length": 5, "trace": True}}]
    screen.click("Stop tracing with policy short")
    screen.click("Stop tracing", "//dialog")
    screen.closed()
    assert api("GET", "policies", vhost) == [before]
