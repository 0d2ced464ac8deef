"""Runs the examples of docs/reference/http-api.md in order and compares each response with the one on the page.

A block of the language `sh` holds `curl` commands, each with its status in a comment if that is not 200. A block of the
language `json` shows fields of the last response; fields that are not shown may have any value.
"""

import base64
import json
import os
import re
import shlex
import time
import urllib.error
import urllib.request
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "http-api.md"
ADDRESS = os.environ.get("WARREN_TEST_MANAGEMENT", "127.0.0.1:15672")
ADDRESS_ON_THE_PAGE = "127.0.0.1:15672"
# Different in each run. Later requests use the real ID of a job instead of the one on the page.
VARYING = {"id", "arrived_ms"}
# Jobs and statistics need a moment, so a GET is repeated until its response is as shown.
WAIT_S = 10


def examples(text):
    """Yields each request as (command, expected status, expected response or None)."""
    blocks = re.findall(r"^```(sh|json)\n(.*?)^```$", text, re.M | re.S)
    for place, (language, block) in enumerate(blocks):
        if language != "sh":
            continue
        followers = blocks[place + 1 : place + 2]
        shown = json.loads(followers[0][1]) if followers and followers[0][0] == "json" else None
        requests = list(commands(block))
        for request in requests:
            status = re.search(r"\s# (\d{3})$", request)
            yield request, int(status[1]) if status else 200, shown if request is requests[-1] else None


def commands(block):
    """Splits a block into its commands. Quoted arguments may contain line breaks."""
    command = ""
    for line in block.splitlines():
        command += line
        try:
            shlex.split(command, comments=True)
        except ValueError:
            command += "\n"
            continue
        if command.startswith("curl "):
            yield command
        command = ""
    assert not command, f"a quote is not closed: {command}"


def send(command, api):
    """Sends the request of a `curl` command: its status, and its body as JSON."""
    arguments = iter(shlex.split(command, comments=True)[1:])
    method, url, body = None, None, None
    for argument in arguments:
        if argument == "-X":
            method = next(arguments)
        elif argument == "-d":
            body = next(arguments).encode()
        else:
            assert url is None, f"unexpected argument {argument}: {command}"
            url = argument.replace("$api", api)
    request = urllib.request.Request(url, body, method=method or ("POST" if body else "GET"))
    request.add_header("authorization", "Basic " + base64.b64encode(b"guest:guest").decode())
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            status, text = response.status, response.read()
    except urllib.error.HTTPError as error:
        status, text = error.code, error.read()
    return status, json.loads(text) if text else None


def difference(shown, real, ids, path="response"):
    """Says where the real value is not as shown; None if it is. Collects the real `ids`."""
    if isinstance(shown, dict) and isinstance(real, dict):
        for name, value in shown.items():
            if name not in real:
                return f"{path} has no field {name}"
            if name in VARYING and type(value) is type(real[name]):
                if path == "response":
                    ids[value] = real[name]
            elif found := difference(value, real[name], ids, f"{path}.{name}"):
                return found
        return None
    if isinstance(shown, list) and isinstance(real, list) and len(shown) == len(real):
        found = (difference(*pair, ids, f"{path}[{place}]") for place, pair in enumerate(zip(shown, real)))
        return next(filter(None, found), None)
    return None if shown == real else f"{path} is {json.dumps(real)}, the page shows {json.dumps(shown)}"


def test_the_examples_of_the_page_work(channel):
    for queue in ("orders", "orders.dead", "history"):
        channel.queue_delete(queue)  # left by a run that failed
    channel.exchange_delete("timers")
    text = PAGE.read_text()
    assert f"api=http://guest:guest@{ADDRESS_ON_THE_PAGE}/api\n" in text
    api, ids, count = f"http://{ADDRESS}/api", {}, 0
    for command, expected, shown in examples(text):
        for on_the_page, real in ids.items():
            command = command.replace(on_the_page, real)
        end = time.monotonic() + WAIT_S
        while True:
            status, response = send(command, api)
            problem = None if status == expected else f"status {status}, the page says {expected}"
            if problem is None and shown is not None:
                problem = difference(shown, response, ids)
            is_get = not re.search(r" -[Xd] ", command)
            if problem is None or not is_get or time.monotonic() > end:
                break
            time.sleep(0.05)
        assert problem is None, f"{command}\n{problem}\n{json.dumps(response)}"
        count += 1
    assert count == len(re.findall(r"^curl ", text, re.M)) > 0, "some examples were not run"
