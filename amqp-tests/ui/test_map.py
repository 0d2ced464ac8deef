"""The map of a virtual host."""

NODE_POSITIONS = "return [...document.querySelectorAll('.map rect')].map((one) => JSON.stringify(one.getBoundingClientRect()))"
COVERING_KEYS = """
const all = (css) => [...document.querySelectorAll(css)];
const points = all('.map .edge').flatMap((edge) => Array.from({ length: edge.getTotalLength() / 2 }, (_, at) => edge.getPointAtLength(2 * at)));
const overlap = (a, b) => a.x < b.x + (b.width ?? 0) && b.x < a.x + a.width && a.y < b.y + (b.height ?? 0) && b.y < a.y + a.height;
const others = (key) => [...points, ...all('.map .key, .map rect').filter((one) => one !== key).map((one) => one.getBBox())];
return all('.map .key').filter((key) => others(key).some(overlap.bind(null, key.getBBox()))).map((key) => key.textContent);
"""


def test_the_map_shows_bindings_and_dead_letter_paths(screen, api, vhost):
    for name in ("orders", "failed"):
        api("PUT", "exchanges", vhost, name, body={"type": "topic"})
    api("PUT", "policies", vhost, "dead", body={"pattern": "^(mail|retry)$", "definition": {"dead-letter-exchange": "failed"}})
    api("PUT", "policies", vhost, "other", body={"pattern": "^orders$", "definition": {"alternate-exchange": "absent"}})
    back_to = lambda queue: {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
    for name, arguments in {"mail": {}, "retry": back_to("mail"), "loop": back_to("loop"), "alone": {}}.items():
        api("PUT", "queues", vhost, name, body={"durable": True, "arguments": arguments})
    for exchange, queue in (("orders", "mail"), ("failed", "retry")):
        api("POST", "bindings", vhost, "e", exchange, "q", queue, body={"routing_key": "order.*"})
    screen.open("vhosts", vhost)
    screen.shown("//main//a[.='Map']", "the link").click()
    expected = ["Alternate exchange: orders to absent", "Binding: failed to retry", "Binding: orders to mail", "Dead letters: loop to loop", "Dead letters: mail to failed", "Dead letters: retry to mail"]
    screen.until(lambda: sorted(screen.texts(".route title")) == expected, "all paths")
    assert screen.has("order.*")
    assert screen.texts(".missing title") == ["exchange absent: does not exist"]
    assert screen.texts(".single text:not(.sub)") == ["alone"]
    assert len(set(screen.run(NODE_POSITIONS))) == 7, "no node covers another"
    screen.fill("Filter the map by name", "mail")
    screen.until(lambda: sorted(screen.texts(".node text:not(.sub)")) == ["failed", "mail", "orders", "retry"], "the paths through mail")
    screen.one(".node.here").click()
    screen.one(f"main[data-page='queues/{vhost}/mail']")


def test_a_large_map_is_limited_and_the_filter_finds_the_rest(screen, api, vhost):
    api("POST", "definitions", vhost, body={"exchanges": [{"name": f"e{number:03}", "type": "direct", "durable": True} for number in range(210)]})
    screen.open("map", query=f"?vhost={vhost}")
    screen.wait_for("200 of 210 exchanges and queues")
    screen.fill("Filter the map by name", "e209")
    screen.until(lambda: screen.texts(".node text:not(.sub)") == ["e209"], "the last exchange")


def test_routing_keys_cover_neither_each_other_nor_edges_nor_nodes(screen, api, vhost):
    exchanges, queues = [f"e{number}" for number in range(4)], [f"q{number}" for number in range(3)]
    back = {"x-dead-letter-exchange": "e0", "x-dead-letter-routing-key": "try.again"}
    definitions = {
        "exchanges": [{"name": name, "type": "topic", "durable": True} for name in exchanges],
        "queues": [{"name": name, "durable": True, "arguments": back} for name in queues],
        "bindings": [
            {"source": source, "destination": queue, "destination_type": "queue", "routing_key": f"{source}.{queue}.a.rather.long.routing.key"}
            for source in exchanges
            for queue in queues
        ],
    }
    api("POST", "definitions", vhost, body=definitions)
    screen.open("map", query=f"?vhost={vhost}")
    screen.until(lambda: len(screen.all(".map .key")) == 15, "all keys")
    assert screen.run(COVERING_KEYS) == []


def test_the_map_shows_rates(screen, queue, traffic):
    traffic(queue)
    screen.open("map", query=f"?vhost=%2F&name={queue}")
    screen.until(lambda: any(text.endswith("/s in · 0/s out") for text in screen.texts(".node.here .rates")), "the rates")


def test_the_map_shows_shovels_and_federation(screen, api, vhost):
    here, remote = f"amqp:///{vhost}", "amqp://127.0.0.1:1"
    for name in ("orders", "archive"):
        api("PUT", "queues", vhost, name, body={"durable": True})
    api("PUT", "exchanges", vhost, "prices", body={"type": "topic"})
    for name, (uri, queue) in {"keep": (here, "archive"), "export": (remote, "orders")}.items():
        value = {"src-uri": here, "src-queue": "orders", "dest-uri": uri, "dest-queue": queue}
        api("PUT", "parameters", "shovel", vhost, name, body={"value": value})
    api("PUT", "parameters", "federation-upstream", vhost, "paris", body={"value": {"uri": remote, "exchange": "prix"}})
    api("PUT", "policies", vhost, "federate", body={"pattern": "^prices$", "definition": {"federation-upstream": "paris"}})
    screen.open("map", query=f"?vhost={vhost}")
    expected = ["Federation: prix to prices", "Shovel: orders to archive", "Shovel: orders to orders"]
    screen.until(lambda: sorted(screen.texts(".route title")) == expected, "all paths")
    assert sorted(screen.texts(".remote title")) == [f"exchange prix: {remote}", f"queue orders: {remote}"]
    assert screen.all(".missing") == []
