"""Findings, the reason why a queue waits, and the path of a message."""

import json

import pika
import pytest
from test_features import check_layout
from test_safety import MARKUP, is_safe

# Answers the requests for findings with the first argument. With null, they get no answer.
PRETEND_FINDINGS = """
const findings = JSON.parse(arguments[0]);
window.realFetch ??= window.fetch;
window.fetch = (address, options) => {
    if (!address.startsWith('api/findings')) return window.realFetch(address, options);
    const type = new URL(address, location).searchParams.get('object_type');
    if (findings === null) return new Promise(() => {});
    return Promise.resolve(Response.json(findings.filter(({ object }) => !type || object.type === type)));
};
"""


def pretend(screen, findings):
    screen.run(PRETEND_FINDINGS, json.dumps(findings))


def finding(kind, name, summary):
    texts = {"summary": summary, "evidence": MARKUP, "remedy": "Run `warren doctor`.", "command": f"warren why -- '{name}  a'"}
    return {"kind": "test", "severity": "critical", "object": {"type": kind, "vhost": "/", "name": name}, "since": 0, **texts}


def test_a_finding_leads_from_the_overview_to_its_queue_and_ends_with_its_cause(screen, api, vhost):
    api("PUT", "queues", vhost, "typo", body={"durable": True, "arguments": {"x-message-tll": 1000}})
    screen.until(lambda: api("GET", "findings", vhost), "the finding")
    screen.open("queues")
    screen.open()
    screen.one(".findings")
    for show_all in screen.all(".findings .actions button"):
        show_all.click()
    screen.one(f".findings a[href='#/queues/{vhost}/typo']").click()
    screen.one(f"main[data-page='queues/{vhost}/typo'] .findings")
    assert "x-message-ttl" in screen.one(".findings").text
    check_layout(screen)
    api("DELETE", "queues", vhost, "typo")
    api("PUT", "queues", vhost, "typo", body={"durable": True})
    screen.wait_without("Needs attention")


def test_an_exchange_shows_only_its_own_findings(screen, channel, queue, unique):
    name = unique("shop")
    channel.exchange_declare(name, "topic", auto_delete=True)
    channel.queue_bind(queue, name, "order.placed")
    channel.basic_publish(name, "order.plcaed", b"x")
    screen.open("exchanges", "/", name)
    assert "order.placed" in screen.one(".findings").text
    screen.open("exchanges", "/", "amq.default")
    screen.refreshed()
    assert not screen.has("order.plcaed")


def test_a_queue_with_a_finding_is_marked_and_a_button_applies_the_remedy(screen, api, vhost):
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
    api("PUT", "queues", vhost, "marked", body={"durable": True, "arguments": arguments})
    screen.open("queues", query="?name=marked")
    screen.until(lambda: "warning" in screen.row("marked").text, "the mark")
    screen.open("queues", vhost, "marked")
    screen.click("Declare the queue")
    screen.click("Apply")
    screen.until(lambda: api("GET", "queues", vhost, "failed"), "the queue")


def test_the_page_of_failures_says_why_a_channel_was_closed(screen, channel):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker):
        channel.connection.channel().queue_declare(MARKUP, passive=True)
    screen.open("failures", query="?name=not+found")
    screen.wait_for(f"no queue '{MARKUP}'")
    assert is_safe(screen)
    check_layout(screen)


def test_many_findings_are_folded_and_a_command_is_copied(screen):
    pretend(screen, [finding("queue", f"q{number}", f"Problem {number}.") for number in range(30)])
    screen.button("Show all 30")
    assert (len(screen.all(".finding")), len(screen.all(".advice"))) == (4, 1)
    assert screen.has(MARKUP) and is_safe(screen)
    assert screen.texts(".advice p code") == ["warren doctor"]
    screen.click("Show all 30")
    screen.click("critical Problem 29.")
    screen.click("Copy the command")
    screen.wait_for("Copied")
    assert screen.run("return getSelection().toString()") == "warren why -- 'q29  a'"
    check_layout(screen)
    pretend(screen, [])
    screen.wait_for("Nothing needs attention")
    assert screen.all(".findings") == []


def test_findings_are_on_the_page_of_their_type(screen, api):
    node = api("GET", "nodes")[0]["name"]
    pages = {"shovel": ["shovels"], "policy": ["policies"], "client": ["connections"], "node": ["cluster", node]}
    pretend(screen, [finding(kind, node, f"About a {kind}.") for kind in pages])
    for kind, segments in pages.items():
        screen.open(*segments)
        screen.until(lambda: screen.texts(".finding .disclosure") == [f"critical About a {kind}."], kind)


def test_pages_load_and_refresh_without_waiting_for_findings(screen, queue):
    pretend(screen, None)
    screen.open("queues", "/", queue)
    screen.refreshed(2)
    screen.open()
    screen.tile("Ready")
    assert not screen.has("Nothing needs attention")


def test_a_queue_says_why_it_waits(screen, api, channel, queue):
    for _ in range(2):
        channel.basic_publish("", queue, b"x")
    screen.open("queues", query=f"?name={queue}")
    screen.wait_for("No consumers")
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume(queue, lambda *_: None)
    screen.open("queues", "/", queue)
    screen.wait_for("Waiting for acks")
    screen.wait_for(api("GET", "queues", "/", queue)["waiting_for"]["remedy"].replace("`", ""))
    check_layout(screen)


def test_the_path_of_a_message_is_shown_without_publishing(screen, api, vhost):
    api("PUT", "queues", vhost, "work", body={"durable": True})
    api("PUT", "exchanges", vhost, "shop", body={"type": "topic"})
    api("PUT", "exchanges", vhost, "regions", body={"type": "headers", "arguments": {"alternate-exchange": "amq.fanout"}})
    api("POST", "bindings", vhost, "e", "shop", "e", "regions", body={"routing_key": "order.placed"})
    api("POST", "bindings", vhost, "e", "regions", "q", "work", body={"arguments": {"region": "eu"}})
    screen.open("exchanges", vhost, "shop")

    def path(key):
        screen.fill("Routing key", key)
        assert screen.all(".path") == [], "the path of the previous key is gone"
        screen.click("Show the path")
        screen.one(".path")
        return screen.texts(".path strong")

    assert path("order.plcaed") == ["Exchange shop", "Reaches no queue"]
    assert screen.has("nearly matches")
    assert path("order.placed") == ["Exchange shop", "Exchange regions", "Exchange amq.fanout", "Reaches no queue"]
    assert screen.has("alternate exchange amq.fanout")
    screen.pair("Add a header", "region", "eu")
    assert path("order.placed") == ["Exchange shop", "Exchange regions", "Reaches 1 queue"]
    check_layout(screen)
    assert api("GET", "queues", vhost, "work", "messages")["messages"] == []
