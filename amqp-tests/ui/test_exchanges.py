"""Exchanges, the binding diagram, publishing, connections and channels."""

import time

import pika


def test_the_binding_diagram_links_to_queues_and_exchanges(screen, channel, queue, unique):
    source, between = unique("source"), unique("between")
    channel.exchange_declare(source, "topic", auto_delete=True)
    channel.exchange_declare(between, "fanout", auto_delete=True)
    channel.queue_bind(queue, between, "")
    channel.exchange_bind(between, source, "order.#")
    screen.open("exchanges", "/", source)
    labels = screen.texts(".graph a > title")
    assert labels == [f"exchange {source}", f"exchange {between}", f"queue {queue}"]
    assert "order.#" in screen.one(".graph").text
    assert len(screen.all(".graph path.edge")) == 2
    screen.run("arguments[0].focus()", screen.all(".graph a")[2])
    screen.press("\ue007")  # enter
    screen.until(lambda: screen.run("return document.querySelector('main h1').innerText") == queue)


def test_many_bindings_are_shown_in_pages(screen, channel, queue, unique):
    name = unique("many")
    channel.exchange_declare(name, "direct", auto_delete=True)
    for at in range(250):
        channel.queue_bind(queue, name, f"key-{at:03}")
    for segments, query in ((["exchanges", "/", name], ""), (["queues", "/", queue], "?tab=bindings")):
        screen.open(*segments, query=query)
        screen.wait_for("100 of 25")  # a queue is also bound to the default exchange
        assert screen.rows() == 100
        screen.click("Next")
        screen.wait_for("Page 2 of 3")
        screen.click("Last")
        screen.until(lambda: 50 <= screen.rows() <= 51, "the last page")
        screen.click("First")
        screen.until(lambda: screen.rows() == 100, "the first page")


def test_an_exchange_is_declared_published_to_and_deleted(screen, api, unique, channel, queue):
    name = unique("x")
    screen.open("exchanges")
    screen.click("Declare an exchange")
    screen.fill("Name", name)
    screen.choose("Type", "topic")
    screen.click("Declare", "//dialog")
    screen.closed()
    screen.until(lambda: screen.run("return document.querySelector('main h1').innerText") == name)
    assert api("GET", "exchanges", "/", name)["type"] == "topic"

    screen.click("Publish a message")
    screen.fill("Routing key", "unbound")
    screen.click("Publish", "//dialog")
    screen.closed()
    screen.wait_for("not routed to any queue")
    screen.click("Close this message")

    channel.queue_bind(queue, name, "a.*")
    screen.click("Publish a message")
    screen.fill("Routing key", "a.b")
    screen.fill("Body", "hello")
    screen.click("Publish", "//dialog")
    screen.closed()
    assert screen.until(lambda: channel.basic_get(queue, auto_ack=True)[2]) == b"hello"

    screen.click("Delete")
    screen.click("Delete", "//dialog")
    screen.closed()
    assert screen.until(lambda: api("GET", "exchanges", "/", name) is None)


def test_a_connection_is_shown_with_its_channel_and_closed_with_a_reason(screen, api, unique):
    name = unique("client")
    address = [pika.ConnectionParameters(*_address(), client_properties={"connection_name": name})]
    connection = pika.BlockingConnection(address)
    connection.channel()
    found = lambda: next((one for one in api("GET", "connections") or [] if one.get("client_properties", {}).get("connection_name") == name), None)
    end = time.monotonic() + 15
    while not (listed := found()) and time.monotonic() < end:
        connection.sleep(0.1)
    screen.open("connections", listed["name"])
    screen.wait_for(name)
    screen.wait_for("Channels (1)")
    screen.click("Close")
    screen.fill("Reason", "enough for today")
    screen.click("Close", "//dialog")
    screen.closed()
    closed = None
    try:
        end = time.monotonic() + 10
        while time.monotonic() < end:
            connection.sleep(0.05)
    except pika.exceptions.ConnectionClosed as error:
        closed = error
    assert closed and closed.reply_code == 320 and "enough for today" in closed.reply_text


def _address():
    from conftest import AMQP_HOST, AMQP_PORT

    return AMQP_HOST, int(AMQP_PORT)


def test_a_channel_shows_its_prefetch_and_consumers(screen, api, channel, queue):
    channel.basic_qos(prefetch_count=11)
    channel.basic_consume(queue, lambda *_: None, consumer_tag="tag-11")
    found = lambda: next((one for one in api("GET", "channels") if one.get("prefetch_count") == 11), None)
    listed = screen.until(found, "the channel")
    screen.open("channels", listed["name"])
    screen.row("tag-11")
    assert screen.has("11")


def test_charts_show_the_history_of_an_object_as_soon_as_its_page_opens(screen, api, queue, traffic):
    traffic(queue)
    rate = lambda one: one.get("message_stats", {}).get("publish_details", {}).get("rate", 0)
    channel = screen.until(lambda: next((one for one in api("GET", "channels") if rate(one) > 0), None), "a publisher")
    query = "?msg_rates_age=60&msg_rates_incr=5"
    samples = lambda: api("GET", "channels", channel["name"], query=query)["message_stats"]["publish_details"].get("samples", [])
    screen.until(lambda: len(samples()) > 3, "a history")
    pages = (["channels", channel["name"]], ["connections", channel["connection_details"]["name"]], ["exchanges", "/", "amq.default"], ["vhosts", "/"])
    for page in pages:
        screen.open(*page)
        points = screen.run("return [...document.querySelectorAll('main figure.chart path:not(.area)')].map((path) => path.getAttribute('d').split('L').length)")
        assert max(points) > 2, f"{page}: the chart has only the values since the page was opened"


def test_the_exchanges_of_the_user_are_listed_first(screen, api, vhost):
    api("PUT", "exchanges", vhost, "zebra", body={"type": "direct"})
    screen.open("exchanges")
    is_predeclared = [name.startswith(("amq.", "(default")) for name in screen.texts("main tbody th")]
    assert not is_predeclared[0] and is_predeclared == sorted(is_predeclared)


def test_clients_are_shown_and_found_by_their_name(screen, unique, queue):
    name = unique("client")
    with pika.BlockingConnection(pika.ConnectionParameters(*_address(), client_properties={"connection_name": name})) as connection:
        channel = connection.channel()
        channel.basic_consume(queue, lambda *_: None)
        for _ in range(3):
            channel.basic_publish("", queue, b"x")
        for page, title in (("connections", name), ("channels", f"{name} (1)")):
            screen.open(page, query=f"?name={name}")
            screen.until(lambda: screen.texts("main tbody th a") == [title], page)
            assert screen.one("main tbody th .hint").text.rsplit(":", 1)[1].isdigit(), "the address comes second"
            screen.one("main tbody th a").click()
            screen.until(lambda: screen.texts("h1") == [title], "the heading")
        for segments, query in ((["consumers"], f"?name={name}"), (["queues", "/", queue], "?tab=consumers")):
            screen.open(*segments, query=query)
            screen.row(f"{name} (1)")
            screen.until(lambda: screen.texts("td[data-label=Unacked]") == ["3"], "the unacknowledged messages")
            assert screen.texts("td[data-label='Oldest unacked']")[0].endswith("s")
