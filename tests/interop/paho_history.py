"""Checks that Paho passes history and live messages to separate callbacks: paho_history.py PORT"""

import queue
import sys

import paho.mqtt.client as paho

HISTORY = "$history/plant@-1h/plant/+"
LIVE = "plant/+"
TIMEOUT_SECONDS = 10


def main(port: int) -> None:
    versions = getattr(paho, "CallbackAPIVersion", None)
    client = paho.Client(versions.VERSION2) if versions else paho.Client()
    history: queue.Queue[bytes] = queue.Queue()
    live: queue.Queue[bytes] = queue.Queue()
    client.message_callback_add(HISTORY, lambda _client, _data, message: history.put(message.payload))
    client.message_callback_add(LIVE, lambda _client, _data, message: live.put(message.payload))
    client.connect("127.0.0.1", port)
    client.loop_start()
    client.publish("plant/7", "old", qos=1).wait_for_publish(TIMEOUT_SECONDS)
    client.subscribe([(LIVE, 1), (HISTORY, 1)])
    assert history.get(timeout=TIMEOUT_SECONDS) == b"old"
    client.publish("plant/7", "new", qos=1)
    assert history.get(timeout=TIMEOUT_SECONDS) == b"new"
    assert live.get(timeout=TIMEOUT_SECONDS) == b"new"
    client.disconnect()
    client.loop_stop()


main(int(sys.argv[1]))
