"""Starts a temporary Warren broker for tests, and controls its clock. See docs/guides/testing.md."""

import base64
import datetime
import http.client
import json
import os
import pathlib
import subprocess
import urllib.parse


class Broker:
    """A running broker. It ends and deletes its data with `stop`, or when this process ends in any way."""

    def __init__(self, *options):
        """`options` are further options of `warren server`, such as "--config", "warren.toml"."""
        program = os.environ.get("WARREN_BIN") or pathlib.Path(__file__).with_name("warren")
        # A signal for the whole group of the test must not kill the broker before it has deleted its directory.
        self._process = subprocess.Popen(
            [program, "server", "--temporary", *options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={"WARREN_LOGGING__FILTER": "warn", **os.environ},
            start_new_session=True,
        )
        with self._process.stdout as output:
            line = output.readline()
        if not line:
            self.stop()
            raise RuntimeError("warren did not start; the reason is on standard error")
        started = json.loads(line)
        self.amqp_url, self.http_url, self.pid = started["amqp_url"], started["http_url"], started["pid"]
        self.stomp_url, self.web_stomp_url = started["stomp_url"], started["web_stomp_url"]
        self.mqtt_url, self.web_mqtt_url = started["mqtt_url"], started["web_mqtt_url"]

    def advance(self, delta=datetime.timedelta(), **parts):
        """Skips a `timedelta`, or its parts such as `minutes=30`. Returns when all that became due has arrived."""
        advance_ms = (delta + datetime.timedelta(**parts)) // datetime.timedelta(milliseconds=1)
        self._request("POST", "clock", {"advance_ms": advance_ms})

    def reset(self):
        """Closes all connections and returns to the state after the start."""
        self._request("POST", "reset")

    def alarm(self, resource, on=True):
        """Starts or ends the alarm "memory" or "disk", which blocks publishers."""
        self._request("PUT" if on else "DELETE", f"alarms/{resource}")

    def stop(self):
        self._process.stdin.close()
        # A process that the test has forked keeps the pipe open.
        self._process.terminate()
        self._process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()

    def _request(self, method, path, body=None):
        url = urllib.parse.urlsplit(self.amqp_url)
        login = base64.b64encode(urllib.parse.unquote_to_bytes(f"{url.username}:{url.password}")).decode()
        headers = {"authorization": f"Basic {login}", "content-type": "application/json"}
        # Not urllib.request, which would use the proxy of the environment.
        connection = http.client.HTTPConnection(urllib.parse.urlsplit(self.http_url).netloc)
        try:
            connection.request(method, f"/api/test/{path}", json.dumps(body).encode() if body else None, headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 300:
            raise RuntimeError(f"warren refused {path} with {response.status}: {text}")
