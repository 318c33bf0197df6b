"""Devices that all connect at once, subscribe, and stay."""

import multiprocessing
import select
import socket
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from itertools import repeat

from . import mqtt
from .broker import Node
from .system import HOST

GIVE_UP_SECS = 10
RETRY_SECS = 1
IP_BIND_ADDRESS_NO_PORT = 24
ACCEPTED = bytes([0])
# The sockets of the devices that are connected.
connected: list[socket.socket] = []


class Devices:
    """Those of one node."""

    def __init__(self, port: int, count: int) -> None:
        self.port, self.poller = port, select.epoll()
        # When each device may begin, and its name.
        self.due = deque((0.0, f"device-{port}-{number}") for number in range(count))
        # The deadline, name and socket of each attempt, by file descriptor, the oldest first.
        self.attempts: dict[int, tuple[float, str, socket.socket]] = {}
        self.done: list[float] = []
        self.failures = 0

    def begin(self, name: str) -> None:
        client = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        # With one address, the search for a free port would take most of the time.
        client.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        client.bind((f"127.1.0.{hash(name) % 250 + 1}", 0))
        client.connect_ex((HOST, self.port))
        self.attempts[client.fileno()] = time.monotonic() + GIVE_UP_SECS, name, client
        self.poller.register(client, select.EPOLLOUT)

    def advance(self, number: int, events: int) -> None:
        _, name, client = self.attempts[number]
        if events & select.EPOLLOUT:
            client.send(mqtt.connect_packet(name, persistent=True))
            self.poller.modify(client, select.EPOLLIN)
        elif (answer := client.recv(64))[:1] == bytes([mqtt.CONNACK]) and answer.endswith(ACCEPTED):
            client.send(mqtt.subscribe_packet(f"to/{name}"))
        elif answer == mqtt.packet(mqtt.SUBACK, b"\0\1\1"):
            self.poller.unregister(client)
            connected.append(self.attempts.pop(number)[2])
            self.done.append(time.monotonic())
        else:
            self.fail(number)

    def fail(self, number: int) -> None:
        _, name, client = self.attempts.pop(number)
        client.close()
        self.failures += 1
        self.due.append((time.monotonic() + RETRY_SECS, name))


def run_devices(port: int, count: int, at_once: int, until: float) -> tuple[list[float], int]:
    """Returns when each device was connected, and the number of failed attempts."""
    devices = Devices(port, count)
    while len(devices.done) < count and (now := time.monotonic()) < until:
        for _ in range(min(at_once - len(devices.attempts), 500)):
            if devices.due and devices.due[0][0] <= now:
                devices.begin(devices.due.popleft()[1])
        for number, events in devices.poller.poll(0.01):
            try:
                devices.advance(number, events)
            except OSError:
                devices.fail(number)
        while devices.attempts and devices.attempts[oldest := next(iter(devices.attempts))][0] < now:
            devices.fail(oldest)
    return devices.done, devices.failures


def is_healthy(node: Node) -> bool:
    try:
        node.api.fetch("/actuator/health")
    except OSError:
        return False
    return True


def measure(nodes: Sequence[Node], count: int, at_once: int, secs: int) -> list[str]:
    """The devices that connect, their rate, failed attempts, the longest delay in ms, and failed health checks."""
    light = mqtt.subscribe(mqtt.connect(nodes[0].port, "light", timeout=secs), "light", qos=0)
    delay, unhealthy = 0.0, 0
    context = multiprocessing.get_context("fork")
    with ProcessPoolExecutor(len(nodes), context) as processes, ThreadPoolExecutor() as threads:
        began, ports = time.monotonic(), [node.port for node in nodes]
        results = processes.map(run_devices, ports, repeat(count // len(nodes)), repeat(at_once), repeat(began + secs))
        finished = threads.submit(list, results)
        while not finished.done():
            sent = time.monotonic()
            light.sendall(mqtt.publish_packet("light", qos=0))
            mqtt.receive(light, mqtt.PUBLISH)
            delay = max(delay, time.monotonic() - sent)
            unhealthy += sum(not is_healthy(node) for node in nodes)
            time.sleep(0.25)
        ended = time.monotonic()
    times = sorted(at for done, _ in finished.result() for at in done)
    most = count * 95 // 100
    rate = most / (times[most] - began) if len(times) > most else len(times) / (ended - began)
    failures = sum(failures for _, failures in finished.result())
    return [f"{value:,.0f}" for value in (len(times), rate, failures, delay * 1000, unhealthy)]
