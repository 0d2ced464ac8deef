"""MQTT sessions and retained messages. Wills are missing here, because they exist only in memory."""

import math
import time

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from ..client import soon
from ..nodes import MQTT_PORT, PATIENCE_S
from .base import Delay, State

DAY_S = 86_400


class Device:
    """An MQTT 5 client whose calls wait for their answers. It resumes the session of its name, if there is one."""

    def __init__(self, client, name, session_expiry_s=0):
        self.received, self.has_session, self.subscriptions = [], None, []
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=paho.MQTTv5)
        self.paho.username_pw_set(f"{client.vhost}:guest", "guest")
        self.paho.on_connect = lambda _, __, flags, *___: setattr(self, "has_session", flags.session_present)
        self.paho.on_subscribe = lambda _, __, ___, codes, ____: self.subscriptions.extend(codes)
        self.paho.on_message = lambda _, __, message: self.received.append(message)
        properties = Properties(PacketTypes.CONNECT)
        properties.SessionExpiryInterval = session_expiry_s
        self.paho.connect(client.host, MQTT_PORT, keepalive=3600, clean_start=False, properties=properties)
        self.run_until(lambda: self.has_session is not None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.paho.disconnect()

    def run_until(self, condition):
        end = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < end, f"an MQTT packet is missing, after {[one.payload for one in self.received]}"
            assert self.paho.loop(0.1) == paho.MQTT_ERR_SUCCESS

    def subscribe(self, topic_filter):
        self.subscriptions.clear()
        self.paho.subscribe(topic_filter, qos=1)
        self.run_until(lambda: self.subscriptions)
        assert not self.subscriptions[0].is_failure

    def publish(self, topic, text, retain=False, expiry_s=None):
        properties = Properties(PacketTypes.PUBLISH)
        properties.ContentType, properties.UserProperty = "text/plain", ("topic", topic)
        if expiry_s:
            properties.MessageExpiryInterval = expiry_s
        self.run_until(self.paho.publish(topic, text, qos=1, retain=retain, properties=properties).is_published)

    def receive_until(self, last_text):
        """Returns the topic and text of each message before the one with this text."""
        self.run_until(lambda: self.received and self.received[-1].payload == last_text.encode())
        for one in self.received:
            assert (one.qos, one.properties.ContentType, one.properties.UserProperty) == (1, "text/plain", [("topic", one.topic)])
        return [(one.topic, one.payload.decode()) for one in self.received[:-1]]


def queue_of(name):
    return f"mqtt-subscription-{name}qos1"


class MqttSessions(State):
    """One device is offline and has queued messages. Another is connected when its node stops, and acknowledges nothing."""

    QUEUED = (("plant/1/heat", "20"), ("alarms/v1.0/fire", "hall"), ("plant/2/heat", "21"))

    def subscribe(self, name):
        device = Device(self.client, name, DAY_S)
        device.subscribe("plant/+/heat")
        device.subscribe("alarms/#")
        return device

    def write(self):
        self.subscribe("offline").paho.disconnect()
        self.connected = self.subscribe("connected")
        with Device(self.client, "sensor") as sensor:
            for topic, text in self.QUEUED:
                sensor.publish(topic, text)

    def check(self):
        with Device(self.client, "sensor") as sensor:
            sensor.publish("plant/3/heat", "22")
            sensor.publish("plant/3/noise", "not subscribed")
            sensor.publish("alarms/test", "last")
        for name in ("offline", "connected"):
            with Device(self.client, name, DAY_S) as device:
                assert device.has_session
                assert device.receive_until("last") == [*self.QUEUED, ("plant/3/heat", "22")]


class SharedSubscription(State):
    def write(self):
        with Device(self.client, "worker", DAY_S) as worker:
            worker.subscribe("$share/workers/jobs/#")
        with Device(self.client, "boss") as boss:
            boss.publish("jobs/1", "before")

    def check(self):
        with Device(self.client, "boss") as boss:
            boss.publish("jobs/2", "last")
        with Device(self.client, "worker", DAY_S) as worker:
            assert worker.receive_until("last") == [("jobs/1", "before")]


class RetainedMessages(State):
    def write(self):
        with Device(self.client, "switch") as switch:
            for room, text in [("hall", "off"), ("cellar", "on"), ("attic", "on"), ("hall", "dim"), ("attic", "")]:
                switch.publish(f"lights/{room}", text, retain=True)

    def check(self):
        with Device(self.client, "panel") as panel:
            panel.subscribe("lights/#")
            panel.run_until(lambda: len(panel.received) >= 2)
            panel.publish("lights/test", "last")
            assert sorted(panel.receive_until("last")) == [("lights/cellar", "on"), ("lights/hall", "dim")]


class MqttDelay(Delay):
    def remaining_s(self):
        return math.ceil(self.remaining_ms() / 1000)


class MqttMessageExpiry(MqttDelay):
    """One message expires both in a session and as the retained message of its topic."""

    def retained(self):
        return self.client.api("GET", "retained/VHOST?filter=offers/%23")

    def write(self):
        with Device(self.client, "shopper", DAY_S) as shopper:
            shopper.subscribe("offers/#")
        with Device(self.client, "shop") as shop:
            shop.publish("offers/today", "expires", retain=True, expiry_s=self.remaining_s())
            shop.publish("offers/always", "last")

    def announced_ms(self):
        queued = self.client.api("GET", f"queues/VHOST/{queue_of('shopper')}/messages")["messages"]
        return [queued[0]["expires_ms"], self.retained()["messages"][0]["expires_ms"]]

    def progress(self):
        return (2 - self.client.count(queue_of("shopper"))) + (1 - len(self.retained()["messages"])), 2

    def check(self):
        with Device(self.client, "shopper", DAY_S) as shopper:
            assert shopper.receive_until("last") == []


class MqttSessionExpiry(MqttDelay):
    """Connecting would extend the session, so its end is seen by the deletion of its queue."""

    def write(self):
        with Device(self.client, "visitor", self.remaining_s()) as visitor:
            visitor.subscribe("news")
        soon(self.check_offline)

    def check_offline(self):
        """MQTT does not answer a DISCONNECT, and the delay begins only when the node has processed it."""
        assert self.client.channel.queue_declare(queue_of("visitor"), passive=True).method.consumer_count == 0

    def progress(self):
        names = [row["name"] for row in self.client.api("GET", "queues/VHOST?columns=name")]
        return int(queue_of("visitor") not in names), 1

    def check(self):
        with Device(self.client, "visitor") as visitor:
            assert not visitor.has_session
