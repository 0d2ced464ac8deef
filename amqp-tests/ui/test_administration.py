"""Users, permissions, virtual hosts, limits, policies, the cluster, definitions."""

import json


def test_a_user_is_added_gets_permissions_and_is_deleted(screen, api, unique):
    name = unique("user")
    screen.open("users")
    screen.click("Add a user")
    screen.fill("User name", name)
    screen.fill("Password", "secret")
    screen.fill("Confirm password", "secret?")
    screen.shown("//dialog//label[starts-with(normalize-space(.), 'monitoring')]/input", "tag").click()
    screen.click("Add", "//dialog")
    screen.wait_for("The passwords do not match")
    screen.fill("Confirm password", "secret")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.wait_for("cannot access any virtual host")

    screen.click("Set permissions")
    screen.fill("Configure", "^mine-.*")
    screen.fill("Write", ".*")
    screen.fill("Read", "")
    screen.click("Set", "//dialog")
    screen.closed()
    screen.row("^mine-.*")
    assert api("GET", "permissions", "/", name) == {"user": name, "vhost": "/", "configure": "^mine-.*", "write": ".*", "read": ""}
    tags = api("GET", "users", name)["tags"]
    assert tags in (["monitoring"], "monitoring")

    screen.click("Delete")
    screen.click("Delete", "//dialog")
    screen.closed()
    assert screen.until(lambda: api("GET", "users", name) is None)


def test_topic_permissions_and_limits_are_set_and_cleared(screen, api, user):
    screen.open("users", user)
    screen.click("Set topic permissions")
    screen.fill("Topic exchange", "amq.topic")
    screen.fill("Write", "^eu\\.")
    screen.click("Set", "//dialog")
    screen.closed()
    screen.row("^eu\\.")
    screen.click(f"Clear the topic permissions of {user} on amq.topic")
    screen.click("Clear", "//dialog")
    screen.closed()
    screen.wait_for("No topic permissions")

    screen.click("Set Maximum connections")
    screen.fill("Maximum connections", "12")
    screen.click("Set", "//dialog")
    screen.closed()
    screen.wait_for("Limit set")
    assert api("GET", "user-limits", user)[0]["value"] == {"max-connections": 12}


def test_a_virtual_host_is_added_limited_and_deleted_by_its_name(screen, api, unique):
    name = unique("vhost")
    screen.open("vhosts")
    screen.click("Add a virtual host")
    screen.fill("Name", name)
    screen.fill("Description", "for a test")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.until(lambda: screen.run("return document.querySelector('main h1').innerText") == name)
    screen.click("Set Maximum queues")
    screen.fill("Maximum queues", "3")
    screen.click("Set", "//dialog")
    screen.closed()
    screen.until(lambda: (api("GET", "vhost-limits", name) or [{}])[0].get("value") == {"max-queues": 3})
    screen.click("Delete")
    screen.fill("Enter its name to confirm", "another")
    screen.click("Delete", "//dialog")
    screen.wait_for("The name does not match")
    screen.fill("Enter its name to confirm", name)
    screen.click("Delete", "//dialog")
    screen.closed()
    assert screen.until(lambda: api("GET", "vhosts", name) is None)


def test_a_policy_is_added_changed_and_deleted(screen, api, unique, shared_queue):
    name = unique("policy")
    screen.open("policies")
    screen.click("Add a policy")
    screen.fill("Name", name)
    screen.fill("Pattern", f"^{shared_queue}$")
    screen.choose("Applies to", "Queues")
    screen.pair("Add a key", "max-length", "77")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.wait_for(f"The policy applies to queue {shared_queue}.")
    screen.row(name)
    screen.until(lambda: api("GET", "queues", "/", shared_queue).get("policy") == name, "the policy to apply")
    screen.click(f"Change {name}")
    screen.fill("Value of max-length", "88")
    screen.click("Change", "//dialog")
    screen.closed()
    assert api("GET", "policies", "/", name)["definition"] == {"max-length": 88}
    screen.field(f"Select {name}").click()
    screen.click("Delete")
    screen.click("Delete", "//dialog")
    screen.closed()
    assert screen.until(lambda: api("GET", "policies", "/", name) is None)


def test_a_policy_that_removes_settings_needs_a_confirmation(vhost, screen, api):
    api("PUT", "queues", vhost, "work", body={"durable": True})
    api("PUT", "policies", vhost, "dead", body={"pattern": "^work$", "definition": {"dead-letter-exchange": "amq.fanout"}})
    screen.open("policies")
    screen.click("Add a policy")
    screen.choose("Virtual host", vhost)
    screen.fill("Name", "limit")
    screen.fill("Pattern", "^work$")
    screen.fill("Priority", "5")
    screen.pair("Add a key", "max-length", "77")
    screen.click("Add", "//dialog")
    assert "dead-letter-exchange" in screen.one("dialog .warnings").text
    screen.click("Cancel")
    screen.until(lambda: len(screen.all("dialog[open]")) == 1, "the form alone")
    assert screen.field("Name").get_attribute("value") == "limit"
    assert api("GET", "policies", vhost, "limit") is None
    screen.click("Add", "//dialog")
    screen.click("Save anyway")
    screen.closed()
    screen.wait_for("The policy applies to queue work.")
    assert api("GET", "policies", vhost, "limit")["priority"] == 5


def test_an_operator_policy_is_added(screen, api, unique):
    name = unique("operator")
    screen.open("policies", query="?tab=operator")
    screen.click("Add an operator policy")
    screen.fill("Name", name)
    screen.fill("Pattern", f"^{name}$")
    screen.pair("Add a key", "expires", "60000")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.row(name)
    assert api("GET", "operator-policies", "/", name)["definition"] == {"expires": 60000}
    api("DELETE", "operator-policies", "/", name)


def test_an_invalid_policy_shows_the_reason(screen, unique):
    screen.open("policies")
    screen.click("Add a policy")
    screen.fill("Name", unique("policy"))
    screen.fill("Pattern", "x")
    screen.pair("Add a key", "no-such-key", "1")
    screen.click("Add", "//dialog")
    screen.wait_for("not recognised")


def test_a_shovel_is_added_restarted_and_deleted(screen, api, unique):
    name = unique("shovel")
    screen.open("shovels")
    screen.click("Add a shovel")
    screen.fill("Name", name)
    screen.fill("Source queue", f"{name}-from")
    screen.fill("Destination URI", "amqp://ann:secret@127.0.0.1:1")
    screen.fill("Destination queue", f"{name}-to")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.until(lambda: api("GET", "shovels", "vhost", "/", name)["state"] == "terminated", "the shovel to fail")
    screen.open("shovels", query=f"?name={name}")
    screen.wait_for("cannot connect to amqp://127.0.0.1:1")
    for action in ("Restart", "Delete"):
        screen.field(f"Select {name}").click()
        screen.click(action)
        screen.click(action, "//dialog")
        screen.closed()
        screen.until(lambda: "1 selected" not in screen.text(), "the selection to be cleared")
    assert api("GET", "parameters", "shovel", "/", name) is None


def test_an_upstream_is_added_and_deleted_and_its_link_restarted(screen, api, unique):
    name = unique("upstream")
    api("PUT", "queues", "/", name, body={"durable": True})
    api("PUT", "policies", "/", name, body={"pattern": f"^{name}$", "priority": 9, "definition": {"federation-upstream": name}})
    screen.open("federation")
    screen.click("Add an upstream")
    screen.fill("Name", name)
    screen.fill("URIs", "amqp://ann:secret@127.0.0.1:1")
    screen.click("Add", "//dialog")
    screen.closed()
    screen.until(lambda: api("GET", "federation-links", "state", "down"), "the link to fail")
    screen.open("federation")
    screen.wait_for("cannot connect to amqp://127.0.0.1:1")
    assert "secret" not in screen.text()
    for action, label in [("Restart", f"queue {name} from {name}"), ("Delete", name)]:
        screen.field(f"Select {label}").click()
        screen.click(action)
        screen.click(action, "//dialog")
        screen.closed()
        screen.until(lambda: "1 selected" not in screen.text(), "the selection to be cleared")
    assert api("GET", "federation-links") == []
    api("DELETE", "policies", "/", name)


def test_the_cluster_page_shows_every_node(screen, api):
    screen.open("cluster")
    for node in api("GET", "nodes"):
        assert "up" in screen.row(node["name"]).text
    screen.driver.find_element("link text", api("GET", "nodes")[0]["name"]).click()
    screen.wait_for("Free disk space")
    screen.wait_for("File descriptors")


def test_definitions_are_exported_and_imported(screen, api, unique, vhost, tmp_path):
    screen.open("definitions")
    name = unique("imported")
    file = tmp_path / "definitions.json"
    queue = {"name": name, "vhost": vhost, "durable": True, "auto_delete": False, "arguments": {}}
    file.write_text(json.dumps({"queues": [queue], "exchanges": [], "bindings": []}))
    screen.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    screen.click("Download definitions")
    saved = screen.until(lambda: [one for one in tmp_path.glob("*.json") if one != file], "the file")
    assert any(one["name"] == vhost for one in json.loads(saved[0].read_text())["vhosts"])
    screen.one("#definitions-file").send_keys(str(file))
    screen.wait_for("Content of definitions.json")
    screen.click("Import")
    screen.click("Import", "//dialog")
    screen.closed()
    screen.wait_for("Definitions imported")
    assert f'"name": "{name}"' in screen.one("#report pre").text, "the report contains the queue"
    assert api("GET", "queues", vhost, name)["durable"] is True


def test_the_selected_virtual_host_filters_the_lists(screen, api, unique, vhost, shared_queue):
    api("PUT", "permissions", vhost, "guest", body={"configure": ".*", "write": ".*", "read": ".*"})
    name = unique()
    api("PUT", "queues", vhost, name, body={})
    screen.driver.refresh()
    screen.open("queues")
    screen.row(shared_queue)
    screen.choose("Virtual host", vhost)
    screen.row(name)
    screen.until(lambda: screen.rows() == 1)


def test_the_logs_page_follows_the_log_and_changes_its_level(screen, api, unique):
    before = api("GET", "log-level")["filter"]
    name = unique("vhost")
    try:
        screen.open("logs")
        screen.click("Change the log level")
        screen.fill("Log level", "info")
        screen.click("Change")
        screen.closed()
        screen.wait_for("log filters changed over HTTP")
        screen.fill("Filter lines by text", name)
        screen.wait_for("No lines match the filter")
        api("PUT", "vhosts", name, body={})
        assert name in screen.one(".log li").text
        screen.choose("Show", "Errors")
        screen.wait_for("No lines match the filter")
    finally:
        api("PUT", "log-level", body={"filter": before})
        api("DELETE", "vhosts", name)
