"""A sensor that publishes its readings over MQTT."""

import os
import urllib.parse

from paho.mqtt.client import CallbackAPIVersion, Client

url = urllib.parse.urlsplit(os.environ.get("MQTT_URL", "mqtt://127.0.0.1:1883"))
client = Client(CallbackAPIVersion.VERSION2, client_id="cellar")
client.username_pw_set("guest", "guest")
client.connect(url.hostname, url.port)
client.loop_start()

readings = ["11.5", "11.7", "12.0"]
for reading in readings:
    sent = client.publish("sensors/cellar/temperature", reading, qos=1)
    sent.wait_for_publish(timeout=30)  # waits for the PUBACK, and also returns without one
    if not sent.is_published():
        raise TimeoutError(f"the broker has not acknowledged {reading}")
print(f"sent {len(readings)} readings")
client.disconnect()
