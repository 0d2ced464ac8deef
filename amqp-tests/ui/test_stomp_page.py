"""The web page of the guide for STOMP shows what the guide says."""

import functools
import http.server
import json
import os
import pathlib
import shutil
import subprocess
import threading
import urllib.parse

import pika
import pytest
from selenium.webdriver.support.wait import WebDriverWait

ROOT = pathlib.Path(__file__).parents[2]


@pytest.mark.skipif(not shutil.which("npm"), reason="the page needs npm")
def test_a_page_shows_orders_as_they_arrive(driver, tmp_path):
    folder = shutil.copytree(ROOT / "examples/stomp", tmp_path / "page", ignore=shutil.ignore_patterns("node_modules"))
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund"], cwd=folder, check=True)
    files = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder))
    threading.Thread(target=files.serve_forever, daemon=True).start()
    command = [os.environ.get("WARREN_TEST_BIN", "warren"), "server", "--temporary"]

    def await_text(selector, text):
        WebDriverWait(driver, 30).until(lambda _: driver.find_element("css selector", selector).text == text)

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as broker:
        try:
            urls = json.loads(broker.stdout.readline())
            driver.get(f"http://127.0.0.1:{files.server_port}/?port={urllib.parse.urlsplit(urls['web_stomp_url']).port}")
            await_text("#state", "live")
            with pika.BlockingConnection(pika.URLParameters(urls["amqp_url"])) as connection:
                connection.channel().basic_publish("amq.topic", "orders.paid", "42 €".encode())
            await_text("#orders", "/topic/orders.paid: 42 €")
        finally:
            driver.get("about:blank")
            files.shutdown()
