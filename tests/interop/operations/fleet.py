"""paho clients with default settings and a will: fleet.py PORT ID... The output is described in fleet.rs."""

import os
import signal
import sys

import paho.mqtt.client as paho


def start(port: int, client_id: str) -> None:
    def report(event: str) -> None:
        # One write for each line, because other threads and processes share the output.
        os.write(sys.stdout.fileno(), f"Client {client_id} received {event}\n".encode())

    def on_connect(client: paho.Client, _data: object, _flags: object, code: object, _properties: object = None) -> None:
        report(f"CONNACK ({getattr(code, 'value', code)})")
        if code == 0:
            client.subscribe("fleet/#", qos=1)

    def on_message(_client: paho.Client, _data: object, message: paho.MQTTMessage) -> None:
        report(f"payload {message.payload.decode()}")

    # Debian 12 has paho 1, which has only one callback API.
    version = [paho.CallbackAPIVersion.VERSION2] if hasattr(paho, "CallbackAPIVersion") else []
    client = paho.Client(*version, client_id=client_id)
    client.on_connect, client.on_message = on_connect, on_message
    client.will_set("wills", client_id, qos=1)
    client.connect("127.0.0.1", port)
    client.loop_start()


for name in sys.argv[2:]:
    start(int(sys.argv[1]), name)
signal.pause()
