"""A sensor that publishes its readings over MQTT."""

import os
import urllib.parse

from paho.mqtt import publish

url = urllib.parse.urlsplit(os.environ.get("MQTT_URL", "mqtt://127.0.0.1:1883"))
readings = [{"topic": "sensors/cellar/temperature", "payload": value, "qos": 1} for value in ("11.5", "11.7", "12.0")]
login = {"username": "guest", "password": "guest"}

publish.multiple(readings, url.hostname, url.port, client_id="cellar", auth=login)  # waits for each PUBACK
print(f"sent {len(readings)} readings")
