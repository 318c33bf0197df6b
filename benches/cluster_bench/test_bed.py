"""Starts Kafka, Redis and the nodes of a cluster, and runs `sluice bench` against them."""

import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(os.path.dirname(HERE))
PASSWORD = "only for the bench"

# The output of `sluice bench --json`.
Report = dict[str, Any]


def say(*words: object) -> None:
    print(*words, flush=True)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def descendants(pid: int) -> list[int]:
    found = []
    for task in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{task}/children") as children:
            found += [int(child) for child in children.read().split()]
    return found + [one for child in found for one in descendants(child)]


def rest_request(node: "Node", path: str, token: str | None = None, body: object = None) -> Any:
    data = json.dumps(body).encode() if body else b""
    head = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nHost: l\r\nConnection: close\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n"
    head += f"X-Authorization: Bearer {token}\r\n" if token else ""
    with socket.create_connection(("127.0.0.1", node.http)) as stream:
        stream.sendall(head.encode() + b"\r\n" + data)
        answer = b"".join(iter(lambda: stream.recv(1 << 16), b""))
    return json.loads(answer.split(b"\r\n\r\n", 1)[1])


def log_in(node: "Node") -> str:
    return str(rest_request(node, "/api/auth/login", body={"username": "admin", "password": PASSWORD})["token"])


def run_threads(count: int, workers: int, work: Callable[[int], object]) -> None:
    threads = [threading.Thread(target=lambda first=first: [work(n) for n in range(first, count, workers)])
               for first in range(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def name_of(pid: int) -> str:
    with open(f"/proc/{pid}/comm") as comm:
        return comm.read().strip()


class Services:
    """Kafka and Redis."""

    def __init__(self, options: Namespace, brokers: int) -> None:
        self.proxy = socket.create_server(("127.0.0.1", 0))
        command = [os.path.join(ROOT, "tests/services"), "serve", "--kafka", str(brokers),
                   "--dir", os.path.join(options.dir, "cluster-services")]
        if brokers == 1:
            command += ["--kafka-jvm", "default", "--kafka-proxy-port", str(self.proxy.getsockname()[1])]
        else:
            command += ["--kafka-jvm", "small", "--kafka-property", "min.insync.replicas=2"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.settings: dict[str, str] = {}
        for line in self.process.stdout or ():
            name, value = line.strip().split("=", 1)
            if name == "READY":
                break
            self.settings[name] = value
        else:
            raise RuntimeError("Kafka or Redis failed to start")
        self.pids = [pid for pid in descendants(self.process.pid) if name_of(pid) in ("java", "redis-server")]

    @contextmanager
    def at_distance(self, milliseconds: float | None) -> Iterator[None]:
        """Nodes that start in this block reach Kafka through the proxy, unless the delay is None."""
        if milliseconds is None:
            yield
            return
        direct, listener = self.settings["TB_KAFKA_SERVERS"], self.proxy.fileno()
        command = [sys.executable, os.path.join(HERE, "proxy.py"), str(listener),
                   self.settings["KAFKA_BEHIND_PROXY"].split(":")[1], str(milliseconds)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener]):
            self.settings["TB_KAFKA_SERVERS"] = f"127.0.0.1:{self.proxy.getsockname()[1]}"
            try:
                yield
            finally:
                self.settings["TB_KAFKA_SERVERS"] = direct

    def end(self) -> None:
        self.process.communicate()
        self.proxy.close()


class Node:
    """A node of a cluster or, without services, a single node."""

    def __init__(self, options: Namespace, services: Services | None, prefix: str, name: str) -> None:
        self.folder = tempfile.mkdtemp(prefix="cluster-", dir=options.dir)
        self.port, self.http = free_port(), free_port()
        variables = {
            "PATH": os.environ["PATH"],
            "LISTENER_TCP_BIND_ADDRESS": "127.0.0.1",
            "LISTENER_TCP_BIND_PORT": self.port,
            "LISTENER_WS_ENABLED": "false",
            "HTTP_BIND_ADDRESS": "127.0.0.1",
            "HTTP_BIND_PORT": self.http,
            "RUST_LOG": "warn",
            "STORAGE_TYPE": "cluster" if services else "embedded",
            "TB_SERVICE_ID": name,
            "TB_KAFKA_PREFIX": prefix,
            "CACHE_PREFIX": prefix,
            "SECURITY_ADMIN_PASSWORD": PASSWORD,
            **(services.settings if services else {}),
            **dict(one.split("=", 1) for one in options.set),
        }
        self.environment = {key: str(value) for key, value in variables.items()}
        self.process = subprocess.Popen([options.broker], stdin=subprocess.DEVNULL, cwd=self.folder,
                                        env=self.environment)
        deadline = time.monotonic() + 60
        while True:
            try:
                return socket.create_connection(("127.0.0.1", self.port), 1).close()
            except OSError:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    self.end()
                    raise RuntimeError("a node failed to start") from None
                time.sleep(0.02)

    def rss(self) -> int:
        with open(f"/proc/{self.process.pid}/status") as status:
            line = next(line for line in status if line.startswith("VmRSS"))
        return int(line.split()[1]) * 1024

    def end(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        if self.process.returncode in (-signal.SIGABRT, -signal.SIGSEGV):
            print(f"error: a node has crashed with signal {-self.process.returncode}", flush=True)
        shutil.rmtree(self.folder, ignore_errors=True)


class Cluster:
    """A new cluster on the same Kafka and Redis."""

    count = 0

    def __init__(self, options: Namespace, services: Services, nodes: int) -> None:
        Cluster.count += 1
        self.options, self.services = options, services
        prefix = f"bench{os.getpid()}x{Cluster.count}."
        self.nodes: list[Node] = []
        try:
            for number in range(nodes):
                self.nodes.append(Node(options, services, prefix, f"node{number}"))
            self.await_balance()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *_: object) -> None:
        run_threads(len(self.nodes), len(self.nodes), lambda number: self.nodes[number].end())

    def await_balance(self) -> None:
        """Waits until the first node has handed over partitions to the others, which would delay messages."""
        token, deadline, before = log_in(self.nodes[0]), time.monotonic() + 60, None
        while time.monotonic() < deadline:
            owners = [partition["nodeId"] for partition in rest_request(self.nodes[0], "/api/partitions", token)]
            if owners == before and all(owners) and len(set(owners)) >= min(len(self.nodes), len(owners) // 2):
                return
            before = owners
            time.sleep(0.5)
        raise RuntimeError(f"the nodes do not share the partitions: {before}")

    def pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes] + self.services.pids

    def bench(self, *words: object, publishers: int = 0, subscribers: int = 0, spread: bool = False,
              warm: int | None = None, secs: int | None = None) -> Report:
        options = self.options
        ports = (["--ports", ",".join(str(node.port) for node in self.nodes)] if spread
                 else ["--port", self.nodes[publishers].port, "--subs-port", self.nodes[subscribers].port])
        command = [options.sluice, "bench", *ports, "--json", "--strict",
                   "--warm", options.warm if warm is None else warm, "--secs", secs or options.secs, *words]
        for pid in self.pids():
            command += ["--pid", pid]
        done = subprocess.run([str(word) for word in command], stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, check=False)
        if not done.stdout:
            raise RuntimeError(done.stderr)
        report: Report = json.loads(done.stdout)
        if report["publishers"] and not report["delivery"]:
            raise RuntimeError("no message was delivered during the measurement")
        watched = [one for one in report["processes"] if not one["generator"]]
        report["parts"] = [one["cpu_us_per_message"] or 0 for one in watched]
        report["cpu"] = sum(report["parts"])
        report["rss"] = max(one["rss_max_bytes"] for one in watched[:len(self.nodes)])
        return report


def summary(report: Report) -> str:
    latencies, totals = report["delivery"], report["totals"]
    errors = [f"{name} {count}" for name, count in [
        ("lost", report["lost"]), ("not sent", report["not_sent"]), ("dup", totals["duplicates"]),
        ("order", totals["out_of_order"]), ("closed", totals["closed"])] if count]
    return (f"{report['out_per_second']:9.0f}/s  p50 {latencies['p50_ms']:7.2f}  p99 {latencies['p99_ms']:7.2f} ms  "
            f"CPU {report['cpu']:6.2f} us (" + " + ".join(f"{part:.2f}" for part in report["parts"])
            + f")  RSS {report['rss'] / 2**20:.0f} MiB  {', '.join(errors) or 'no errors'}")


def builds(options: Namespace) -> Iterator[tuple[str, Namespace]]:
    """The name of each build, and options with which nodes run it."""
    for name, program, *variables in options.build:
        yield name, Namespace(**{**vars(options), "broker": os.path.abspath(program), "set": options.set + variables})


@contextmanager
def warm_services(options: Namespace, brokers: int = 1) -> Iterator[Services]:
    """Kafka is several times slower until its JVM has compiled it. Builds may send different requests, so each one
    takes a share of the warm-up."""
    services = Services(options, brokers)
    try:
        say(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.2f}; "
            f"CPU: nodes, then {', '.join(name_of(pid) for pid in services.pids)}")
        secs = math.ceil(options.warm_kafka / brokers / len(options.build))
        for name, build in builds(options) if secs else ():
            with Cluster(build, services, 3) as cluster:
                # A low rate causes as many requests as a high one, and leaves CPU time to the compiler.
                load = ["p2p", "--persistent", "--clients", 100, "--rate", 1000]
                say(f"warm-up   {name:10} {summary(cluster.bench(*load, spread=True, warm=0, secs=secs))}")
        yield services
    finally:
        services.end()
