"""A minimal MQTT 3.1.1 client on plain sockets."""

import socket

from .system import HOST

# The first bytes of packets.
CONNECT, CONNACK, PUBLISH, PUBACK, SUBSCRIBE, SUBACK = 0x10, 0x20, 0x30, 0x40, 0x82, 0x90
DISCONNECT_PACKET = b"\xe0\0"


def text(value: str) -> bytes:
    data = value.encode()
    return len(data).to_bytes(2) + data


def packet(first_byte: int, body: bytes) -> bytes:
    head, length = [first_byte], len(body)
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes([*head, length]) + body


def connect_packet(client_id: str, persistent: bool = False, login: tuple[str, str] | None = None,
                   will_topic: str = "") -> bytes:
    flags = (0 if persistent else 0x02) | (0x04 if will_topic else 0) | (0xC0 if login else 0)
    fields = [client_id, *((will_topic, "") if will_topic else ()), *(login or ())]
    return packet(CONNECT, text("MQTT") + bytes([4, flags, 0, 0]) + b"".join(map(text, fields)))


def subscribe_packet(topic_filter: str, qos: int = 1) -> bytes:
    return packet(SUBSCRIBE, b"\0\1" + text(topic_filter) + bytes([qos]))


def publish_packet(topic: str, payload: bytes = b"", packet_id: int = 1, qos: int = 1, retain: bool = False) -> bytes:
    return packet(PUBLISH | qos << 1 | retain, text(topic) + (packet_id.to_bytes(2) if qos else b"") + payload)


def read(client: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        data += (part := client.recv(count - len(data)))
        if not part:
            raise ConnectionError("the broker has closed the connection")
    return data


def receive(client: socket.socket, kind: int) -> bytes:
    """Returns the body of the next packet, which must be of this kind."""
    first_byte, byte = read(client, 2)
    if first_byte >> 4 != kind >> 4:
        raise ConnectionError(f"expected packet type {kind >> 4}, got {first_byte >> 4}")
    length, shift = byte & 127, 7
    while byte > 127:
        [byte] = read(client, 1)
        length, shift = length | (byte & 127) << shift, shift + 7
    return read(client, length)


def open_socket(port: int, timeout: float | None = None, source: str | None = None) -> socket.socket:
    client = socket.create_connection((HOST, port), timeout, (source, 0) if source else None)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client


def expect_connack(client: socket.socket) -> None:
    if code := receive(client, CONNACK)[1]:
        raise ConnectionError(f"the broker has refused a client with the code {code}")


def expect_suback(client: socket.socket, qos: int = 1) -> None:
    if receive(client, SUBACK)[-1] != qos:
        raise ConnectionError("the broker has refused a subscription")


def connect(port: int, client_id: str, persistent: bool = False, login: tuple[str, str] | None = None,
            timeout: float | None = None, source: str | None = None) -> socket.socket:
    client = open_socket(port, timeout, source)
    client.sendall(connect_packet(client_id, persistent, login))
    expect_connack(client)
    return client


def subscribe(client: socket.socket, topic_filter: str, qos: int = 1) -> socket.socket:
    """Waits for SUBACK, and returns the client."""
    client.sendall(subscribe_packet(topic_filter, qos))
    expect_suback(client, qos)
    return client


def publish(client: socket.socket, topic: str, payload: bytes = b"") -> None:
    """Publishes at QoS 1, and waits for PUBACK."""
    client.sendall(publish_packet(topic, payload))
    receive(client, PUBACK)


def acknowledge_next(client: socket.socket) -> bytes:
    """Receives a QoS 1 message, and returns what follows its packet ID."""
    body = receive(client, PUBLISH)
    at = 2 + int.from_bytes(body[:2])
    client.sendall(packet(PUBACK, body[at:at + 2]))
    return body[at + 2:]


def disconnect(client: socket.socket) -> None:
    client.sendall(DISCONNECT_PACKET)
    client.close()


def create_offline_sessions(port: int, sessions: list[tuple[str, str | None]], at_once: int) -> None:
    """Takes the client ID of each session, and the filter of its subscription if it has one."""
    for first in range(0, len(sessions), at_once):
        clients = {}
        for client_id, topic_filter in sessions[first:first + at_once]:
            clients[client := open_socket(port)] = topic_filter
            client.sendall(connect_packet(client_id, True) + (subscribe_packet(topic_filter) if topic_filter else b""))
        for client, topic_filter in clients.items():
            expect_connack(client)
            if topic_filter:
                expect_suback(client)
            client.sendall(DISCONNECT_PACKET)
        for client in clients:
            # If the broker closes first, the client's port is free again at once.
            client.recv(1)
            client.close()
