"""Browsing and searching messages, and message jobs."""

import pika


def publish(channel, queue, bodies, **headers):
    for body in bodies:
        channel.basic_publish("", queue, body.encode(), pika.BasicProperties(headers=headers or None))


def depth(api, queue):
    """Returns the number of ready messages from the queue itself, because the statistics are delayed."""
    return api("POST", "queues", "/", queue, "messages", "search", body={"filter": {}, "count": 500})["scanned"]


def start_job(screen, action, **fields):
    screen.click(action)
    for label, text in fields.items():
        screen.fill(label.replace("_", " "), text)
    screen.click(action, "//dialog")
    screen.closed()


def test_browsing_does_not_change_messages(screen, channel, queue):
    publish(channel, queue, ["first", "second"])
    screen.open("queues", "/", queue, query="?tab=messages")
    for _ in range(2):
        screen.click("Reload messages")
        screen.until(lambda: len(screen.all("#browse article")) == 2)
        assert "redelivered" not in screen.one("#browse article").text
    method, _, body = channel.basic_get(queue, auto_ack=True)
    assert (method.redelivered, body) == (False, b"first")


def test_messages_are_found_by_content(screen, channel, queue):
    publish(channel, queue, ["apple", "pear"], colour="green")
    publish(channel, queue, ["cherry"], colour="red")
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.click("Filter")
    screen.fill("Body contains", "ea")
    screen.click("Search")
    screen.until(lambda: [one.text for one in screen.all("#browse .preview")] == ["pear"])
    screen.fill("Body contains", "")
    screen.pair("Add a header", "colour", "r*")
    screen.click("Search")
    screen.until(lambda: [one.text for one in screen.all("#browse .preview")] == ["cherry"])


def test_a_filter_accepts_an_incomplete_list(screen, channel, queue):
    publish(channel, queue, ["apple"], colours="[red]")
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.click("Filter")
    screen.pair("Add a header", "colours", "")
    screen.choose("Type of colours", "List or object")
    screen.fill("Value of colours", "[")
    screen.refreshed()
    screen.button("Search")
    screen.fill("Value of colours", "[1]")
    screen.click("Search")
    screen.wait_for("0 messages shown")


def test_selected_messages_are_moved_by_a_job(screen, api, channel, queue, shared_queue):
    publish(channel, queue, ["one", "two", "three"])
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.until(lambda: len(screen.all("#browse article")) == 3)
    screen.all("#browse article input")[1].click()
    screen.wait_for("1 message selected")
    start_job(screen, "Move", Queue=shared_queue)
    screen.until(lambda: depth(api, shared_queue) == 1, "the message to arrive")
    assert channel.basic_get(shared_queue, auto_ack=True)[2] == b"two"
    assert depth(api, queue) == 2
    screen.until(lambda: "finished" in screen.one("#jobs tbody tr").text, "the job")
    screen.open("jobs")
    screen.row(queue)


def test_messages_with_priorities_can_be_selected(screen, api, channel, unique):
    name = unique("ranked")
    channel.queue_declare(name, auto_delete=True, arguments={"x-max-priority": 5})
    publish(channel, name, ["a", "b", "c"])
    screen.open("queues", "/", name, query="?tab=messages")
    bodies = lambda: [one.text for one in screen.all("#browse .preview")]
    screen.until(lambda: bodies() == ["a", "b", "c"])
    screen.refreshed(2)
    assert bodies() == ["a", "b", "c"]
    screen.all("#browse article input")[1].click()
    screen.wait_for("1 message selected")
    screen.click("Delete", "//*[@id='browse']")
    screen.click("Delete", "//dialog")
    screen.closed()
    screen.until(lambda: depth(api, name) == 2, "one message fewer")
    assert [channel.basic_get(name, auto_ack=True)[2] for _ in range(2)] == [b"a", b"c"]
    channel.queue_delete(name)


def test_a_dry_run_counts_and_changes_nothing(screen, api, channel, queue):
    publish(channel, queue, ["x"] * 7)
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.until(lambda: len(screen.all("#browse article")) == 7)
    screen.click("Delete", "//*[@id='browse']")
    screen.field("Dry run").click()
    screen.click("Delete", "//dialog")
    screen.closed()
    row = screen.until(lambda: next((one.text for one in screen.all("#jobs tbody tr") if "finished" in one.text), None))
    assert "dry run" in row and "7 messages would be deleted" in row
    assert depth(api, queue) == 7
    screen.click("Delete", "//*[@id='browse']")
    screen.click("Delete", "//dialog")
    screen.closed()
    screen.until(lambda: depth(api, queue) == 0, "no messages")


def test_dead_letters_return_to_their_original_queue(screen, api, channel, queue, unique):
    source = unique("source")
    channel.queue_declare(source, auto_delete=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue})
    publish(channel, source, ["try again"])
    method, _, _ = screen.until(lambda: (got := channel.basic_get(source))[0] and got)
    channel.basic_nack(method.delivery_tag, requeue=False)
    screen.until(lambda: depth(api, queue) == 1, "the dead letter")
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.wait_for(f"Rejected by a consumer of {source}")
    start_job(screen, "Redrive")
    screen.wait_for("1 message moved to the original queue")
    screen.until(lambda: depth(api, source) == 1, "the message to be back")
    assert depth(api, queue) == 0
    channel.queue_delete(source)


def test_a_move_suggests_queues_and_shows_its_result(screen, channel, queue, shared_queue):
    channel.confirm_delivery()
    publish(channel, queue, ["x"] * 50)
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.click("Move")
    screen.fill("Queue", shared_queue[3:])
    screen.until(lambda: screen.suggestions("Queue") == [shared_queue], "the suggestion")
    screen.fill("Queue", shared_queue)
    screen.fill("Maximum messages per second", "40")
    screen.click("Move", "//dialog")
    screen.until(lambda: f"50 messages moved to {shared_queue}" in screen.texts(".toast"), "the result")
    screen.wait_for("0 messages shown")


def test_the_jobs_page_shows_everything_at_1280_pixels(screen, api, channel, unique):
    source, target = (channel.queue_declare(unique("long" * 30), arguments={"x-expires": 60000}).method.queue for _ in range(2))
    channel.confirm_delivery()
    publish(channel, source, ["x"] * 100)
    job = api("POST", "queues", "/", source, "messages", "move", body={"filter": {}, "destination_queue": target, "rate": 1})
    screen.size(1280, 800)
    screen.open("jobs")
    assert f"moved to {target}" in screen.row(source).text
    assert all(head.is_displayed() for head in screen.all("main thead th"))
    assert screen.run("return arguments[0].scrollWidth <= arguments[0].clientWidth", screen.one("main .table"))
    screen.click(f"Cancel job {job['id']}")
    screen.until(lambda: "cancelled" in screen.row(source).text, "the end of the job")
    for name in (source, target):
        channel.queue_delete(name)


def test_dead_letters_are_grouped_by_reason_and_show_their_history(screen, api, channel, queue, unique):
    work, retry = unique("work"), unique("retry")
    to = lambda target: {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, "x-expires": 60000}
    channel.confirm_delivery()
    channel.queue_declare(retry, arguments={**to(queue), "x-message-ttl": 0})
    channel.queue_declare(work, arguments=to(retry))
    publish(channel, work, ["twice"])
    channel.basic_reject(channel.basic_get(work)[0].delivery_tag, requeue=False)
    screen.until(lambda: depth(api, queue) == 1, "the dead letter")
    publish(channel, queue, ["forged"], **{"x-death": [None, 7]})
    publish(channel, retry, ["once"])
    screen.until(lambda: depth(api, queue) == 3, "all messages")
    screen.open("queues", "/", queue, query="?tab=messages")
    assert screen.texts("#browse h3, #browse .preview") == [f"Expired in {retry}", "twice", "once", "Not dead-lettered", "forged"]
    screen.one(".message-line .disclosure").click()
    screen.one("#browse .steps")
    assert [event.text.splitlines()[0] for event in screen.all("#browse .steps li")] == [f"Rejected by a consumer of {work}", f"Expired in {retry}"]
    assert not screen.has("x-death")
    screen.field(f"Select all shown: Expired in {retry}").click()
    screen.wait_for("2 messages selected")
    screen.click("Only these")
    screen.wait_for("All matching messages")
    screen.until(lambda: screen.texts("#browse .preview") == ["twice", "once"])
    screen.click("Clear filter")
    screen.wait_for("forged")


def test_an_empty_list_fills_and_then_stays_until_it_is_reloaded(screen, channel, queue):
    screen.open("queues", "/", queue, query="?tab=messages")
    screen.wait_for("No messages")
    publish(channel, queue, ["first"])
    screen.wait_for("1 message shown")
    publish(channel, queue, ["second"])
    screen.refreshed()
    assert screen.texts("#browse .preview") == ["first"]
    screen.click("Reload messages")
    screen.wait_for("2 messages shown")


def test_of_the_messages_in_delivery_only_a_poison_message_is_deleted(screen, api, channel, queue):
    channel.confirm_delivery()
    publish(channel, queue, ["poison", "healthy"])
    for _ in range(2):
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag)
    assert [channel.basic_get(queue)[2] for _ in range(2)] == [b"poison", b"healthy"]
    screen.open("queues", "/", queue, query="?tab=messages")
    assert screen.texts("#browse article .tag") == ["unacked", "delivery count 2", "unacked"]
    poison, healthy = screen.all("#browse article input")
    assert not healthy.is_enabled()
    poison.click()
    start_job(screen, "Delete")
    screen.until(lambda: screen.texts("#browse .preview") == ["healthy"])
    start_job(screen, "Delete")
    screen.wait_for("0 messages deleted, 1 skipped because a consumer holds it")
