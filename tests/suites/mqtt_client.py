"""As much of a blocking MQTT client as it takes to ask a broker what it allows: over TCP, TLS, WebSocket, Unix sockets."""
import collections
import socket
import struct

CONNACK, PUBLISH, PUBACK, SUBACK, PINGRESP = 2, 3, 4, 9, 13
TIMEOUT = 60
# The size of each property of CONNACK that is a number; the others are strings.
NUMBERS = {0x11: 4, 0x13: 2, 0x21: 2, 0x22: 2, 0x24: 1, 0x25: 1, 0x27: 4, 0x28: 1, 0x29: 1, 0x2A: 1}
MAXIMUM_QOS, RETAIN_AVAILABLE = 0x24, 0x25
UPGRADE = (b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
           b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n")


class Door(collections.namedtuple("Door", "address websocket tls")):
    """A port of 127.0.0.1 or the path of a socket. `tls` makes a context from the name of a client's certificate."""

    def open(self):
        is_port = isinstance(self.address, int)
        opened = socket.socket(socket.AF_INET if is_port else socket.AF_UNIX)
        opened.settimeout(TIMEOUT)
        opened.connect(("127.0.0.1", self.address) if is_port else self.address)
        if is_port:
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return opened

    def answers(self):
        """Whether a broker serves here: it closes a connection that has ended."""
        try:
            with self.open() as opened:
                opened.shutdown(socket.SHUT_WR)
                opened.recv(1)
            return True
        except OSError:
            return False


def field(text):
    return struct.pack(">H", len(text.encode())) + text.encode()


def packet(first, body):
    length, size = b"", len(body)
    while size > 127:
        length, size = length + bytes([size & 127 | 128]), size >> 7
    return bytes([first]) + length + bytes([size]) + body


class Client:
    @classmethod
    def connect(cls, door, user, password, certificate, client_id, version=5, resumes=False):
        """The client, or None if it is not let in. What concerns messages needs version 5."""
        flags = (0 if resumes else 2) | (0 if user is None else 0x80) | (0 if password is None else 0x40)
        body = field("MQIsdp" if version == 3 else "MQTT") + bytes([version, flags]) + struct.pack(">H", 60)
        if version == 5:
            body += b"\x05\x11" + struct.pack(">I", 3600) if resumes else b"\x00"
        body += b"".join(field(text) for text in (client_id, user, password) if text is not None)
        try:
            client = cls(door, certificate)
            client.send(packet(0x10, body))
            answer = client.wait_for(CONNACK)
        except TimeoutError:
            raise
        except OSError:
            return None
        if answer[1]:
            return None
        client.session_present, properties = bool(answer[0]), answer[3:]
        while properties:
            size = NUMBERS.get(properties[0]) or 2 + int.from_bytes(properties[1:3], "big")
            client.limits[properties[0]], properties = properties[1], properties[1 + size:]
        return client

    def __init__(self, door, certificate):
        self.socket, self.websocket = door.open(), door.websocket
        if door.tls:
            self.socket = door.tls(certificate).wrap_socket(self.socket, server_hostname="localhost")
        self.file = self.socket.makefile("rb")
        self.unread, self.messages, self.limits, self.session_present = b"", [], {}, False
        if self.websocket:
            self.socket.sendall(UPGRADE)
            if b" 101 " not in self.file.readline():
                raise ConnectionError("no WebSocket")
            while self.file.readline().strip():
                pass

    def send(self, data):
        if self.websocket:
            size = bytes([0x80 | len(data)]) if len(data) < 126 else b"\xfe" + struct.pack(">H", len(data))
            # A mask of zeros changes nothing.
            data = b"\x82" + size + bytes(4) + data
        self.socket.sendall(data)

    def read_socket(self, size):
        data = self.file.read(size)
        if len(data) < size:
            raise ConnectionError("closed by the broker")
        return data

    def read(self, size):
        if not self.websocket:
            return self.read_socket(size)
        while len(self.unread) < size:
            first, length = self.read_socket(2)
            if first & 15 == 8:
                raise ConnectionError("closed by the broker")
            if length >= 126:
                length = int.from_bytes(self.read_socket(2 if length == 126 else 8), "big")
            self.unread += self.read_socket(length)
        data, self.unread = self.unread[:size], self.unread[size:]
        return data

    def wait_for(self, kind):
        """The body of the next packet of this kind. Messages that come before it are kept, and acknowledged."""
        while True:
            first, size, shift = self.read(1)[0], 0, 0
            while True:
                digit = self.read(1)[0]
                size, shift = size | (digit & 127) << shift, shift + 7
                if digit < 128:
                    break
            body = self.read(size)
            if first >> 4 == kind:
                return body
            if first >> 4 == PUBLISH:
                end = 2 + int.from_bytes(body[:2], "big")
                topic, rest = body[2:end].decode(), body[end:]
                if first & 6:
                    self.send(packet(0x40, rest[:2]))
                    rest = rest[2:]
                self.messages.append((topic, rest[1 + rest[0]:].decode()))

    def publish(self, topics, text, retain=False):
        """Returns the topics that were not refused."""
        qos, accepted = min(1, self.limits.get(MAXIMUM_QOS, 1)), []
        first = 0x30 | qos << 1 | (retain and self.limits.get(RETAIN_AVAILABLE, 1))
        for topic in topics:
            self.send(packet(first, field(topic) + b"\x00\x01" * qos + b"\x00" + text.encode()))
            if qos and self.wait_for(PUBACK)[2:3] < b"\x80":
                accepted.append(topic)
        self.ping()
        return accepted

    def subscribe(self, filters, qos=0, retained=True):
        options = bytes([qos | (0 if retained else 0x20)])
        for one in filters:
            self.send(packet(0x82, b"\x00\x01\x00" + field(one) + options))
            self.wait_for(SUBACK)

    def ping(self):
        self.send(b"\xc0\x00")
        self.wait_for(PINGRESP)

    def is_connected(self):
        try:
            self.ping()
            return True
        except ConnectionError:
            return False

    def received(self):
        """The messages since the last call, as topic and text, up to a round trip that brings none."""
        known = None
        while known != len(self.messages):
            known = len(self.messages)
            self.ping()
        messages, self.messages = self.messages, []
        return messages

    def disconnect(self):
        """Returns when the broker has closed the connection, and so knows that the client is away."""
        try:
            self.send(b"\xe0\x00")
            self.wait_for(None)
        except ConnectionError:
            pass
        self.file.close()
        self.socket.close()
