#!/usr/bin/env python3
"""Measures an integration's condition, an export, REST publishes, and a cluster's backup and restore.

    cargo build --release --features cluster && benches/operations.py [--build LABEL PROGRAM]...

The builds take turns, each time with new nodes. The table shows medians, ranges, and ratios to the first build.
The CPU time is that of the node and of the `sluice` command, without Kafka, Redis and the load. The run fails if a
message is missing. The builds must be able to read each other's cluster data.

Needs Linux, mosquitto-clients, and the tools of tests/services.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import median

sys.dont_write_bytecode = True

from cluster_bench.test_bed import ROOT, Node, Services, builds, log_in, rest_request, say  # noqa: E402

HOST = "127.0.0.1"
TIMEOUT = 120
CLIENTS = 20
CONDITION = "payload.t > 30"

# The CPU microseconds per message and the messages per second of each turn, by load and build.
Results = defaultdict[str, dict[str, list[tuple[float, float]]]]


def payloads(count: int) -> list[str]:
    """Every tenth one meets the condition."""
    return [json.dumps({"t": 21.5 if n % 10 else 35.5, "humidity": 40, "number": n}) for n in range(count)]


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: expected {expected}, found {found}")


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting for {what}")
        time.sleep(0.02)


def cpu_seconds(node: Node | None) -> float:
    """The CPU time of the node and of all finished commands."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    # The clock ID of clock_getcpuclockid(3), which Python lacks. /proc counts only in steps of 10 ms.
    return commands.ru_utime + commands.ru_stime + (time.clock_gettime(~node.process.pid << 3 | 2) if node else 0)


def run_clients(program: str, node: Node, *words: str, lines: list[str] | None = None) -> list[list[str]]:
    """Runs a Mosquitto client for each topic, and returns the lines that each one prints."""
    def run(number: int) -> list[str]:
        command = [program, "-h", HOST, "-p", str(node.port), "-i", f"{program}{number}", "-q", "1",
                   "-t", f"plant/{number}", *words]
        return subprocess.check_output(command, input="\n".join(lines or []), text=True, timeout=TIMEOUT).splitlines()

    with ThreadPoolExecutor(CLIENTS) as pool:
        return list(pool.map(run, range(CLIENTS)))


def request(connection: HTTPConnection, token: str, path: str, body: object = None) -> bytes:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"}
    connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    if response.status >= 300:
        raise RuntimeError(f"{path}: status {response.status}: {response.read().decode()}")
    return response.read()


def connect(node: Node) -> closing[HTTPConnection]:
    return closing(HTTPConnection(HOST, node.http, timeout=TIMEOUT))


def count_exported(node: Node, token: str, level: str) -> int:
    with connect(node) as connection:
        return request(connection, token, f"/api/messages/export?topic={level}/%23").count(b"\n")


@contextmanager
def http_target(bodies: list[bytes]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://{HOST}:{server.server_port}/"
        finally:
            server.shutdown()


class Turn:
    """One run of each load with one build."""

    def __init__(self, name: str, build: Namespace, results: Results) -> None:
        self.name, self.build, self.results = name, build, results
        self.scale = 20 if build.small else 1

    @contextmanager
    def node(self, services: Services | None = None, prefix: str = "") -> Iterator[Node]:
        node = Node(self.build, services, prefix, "node")
        try:
            yield node
        finally:
            node.end()

    @contextmanager
    def measure(self, load: str, count: int, node: Node | None) -> Iterator[None]:
        cpu, started = cpu_seconds(node), time.monotonic()
        yield
        cpu, seconds = cpu_seconds(node) - cpu, time.monotonic() - started
        say(f"{self.name}: {load}: {count:,} messages in {seconds:.2f} s, with {cpu:.2f} s of CPU time")
        self.results[load].setdefault(self.name, []).append((cpu / count * 1e6, count / seconds))

    def single_node(self) -> None:
        lines = payloads(5000 // self.scale)
        with self.node() as node:
            token, count = log_in(node), CLIENTS * len(lines)
            self.condition(node, token, lines)
            with self.measure("export of the history", count, node):
                expect("exported messages", count_exported(node, token, "plant"), count)
            self.rest_publishes(node, token, payloads(200 // self.scale))

    def condition(self, node: Node, token: str, lines: list[str]) -> None:
        count = CLIENTS * len(lines)
        bodies: list[bytes] = []
        with http_target(bodies) as url, connect(node) as connection:
            configuration = {"topicFilters": ["plant/#"], "condition": CONDITION,
                             "clientConfiguration": {"restEndpointUrl": url, "requestFormat": "JSON_LINES"}}
            body = {"name": "bench", "type": "HTTP", "enabled": False, "configuration": configuration}
            path = "/api/integration/" + rest_request(node, "/api/integration?check=false", token, body)["id"]

            def is_drained() -> bool:
                status = json.loads(request(connection, token, path))["status"]
                return bool(status and status["sent"] + status["skipped"] >= count)

            wait_for("the integration", lambda: rest_request(node, path, token)["status"])
            run_clients("mosquitto_pub", node, "-M", "500", "-l", lines=lines)
            wait_for("the backlog", lambda: rest_request(node, path, token)["status"]["lagMessages"] >= count)
            with self.measure(f"integration with `{CONDITION}`", count, node):
                request(connection, token, f"{path}/resume", {})
                wait_for("the backlog to drain", is_drained)
        expect("forwarded messages", sum(len(one.splitlines()) for one in bodies), count // 10)

    def rest_publishes(self, node: Node, token: str, lines: list[str]) -> None:
        def publish(number: int) -> None:
            with connect(node) as connection:
                for line in lines:
                    request(connection, token, "/api/mqtt/publish", {"topic": f"rest/{number}", "payload": line})

        count = CLIENTS * len(lines)
        with self.measure("REST publish", count, node), ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(publish, range(CLIENTS)))
        wait_for(f"{count} messages in the history", lambda: count_exported(node, token, "rest") == count)

    def command(self, environment: dict[str, str], *words: str) -> None:
        done = subprocess.run([self.build.broker, *words], env=environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(done.stderr)

    def copy_cluster(self, services: Services, source: str, target: str, count: int) -> None:
        with tempfile.TemporaryDirectory(dir=self.build.dir) as folder:
            file = os.path.join(folder, "backup")
            with self.node(services, source) as node:
                login = {"SLUICE_URL": f"http://{HOST}:{node.http}", "SLUICE_TOKEN": log_in(node), "HOME": folder}
                # A backup waits for routing, so the first one keeps the node's startup out of the measurement.
                self.command(login, "backup", file)
                with self.measure("cluster backup", count, node):
                    self.command(login, "backup", file)
            with self.measure("cluster restore", count, None):
                self.command({**node.environment, "TB_KAFKA_PREFIX": target, "CACHE_PREFIX": target}, "restore", file)


def turns(options: Namespace, results: Results) -> Iterator[Turn]:
    """Kafka gets warmer and fuller with every run, so no build is always the first."""
    each = [Turn(name, build, results) for name, build in builds(options)]
    for number in range(options.repeat):
        yield from reversed(each) if number % 2 else each


def back_up_and_restore(services: Services, order: list[Turn]) -> None:
    """Each turn backs up the cluster that the previous turn restored, so one check at the end covers them all."""
    lines = payloads(5000 // order[0].scale)
    with order[0].node(services, "copy0.") as node:
        run_clients("mosquitto_sub", node, "-c", "-E")
        run_clients("mosquitto_pub", node, "-M", "500", "-l", lines=lines)
    for number, turn in enumerate(order):
        turn.copy_cluster(services, f"copy{number}.", f"copy{number + 1}.", CLIENTS * len(lines))
    with order[-1].node(services, f"copy{len(order)}.") as node:
        queues = run_clients("mosquitto_sub", node, "-c", "-C", str(len(lines)))
        expect("completely restored queues", queues.count(lines), CLIENTS)


def print_table(names: list[str], results: Results) -> None:
    say(f"\n| load | unit | {' | '.join(names)} |\n|{'---|' * (len(names) + 2)}")
    for load, runs in results.items():
        for index, (unit, form) in enumerate([("CPU µs per message", ",.2f"), ("messages per second", ",.0f")]):
            columns = [[run[index] for run in runs[name]] for name in names]
            cells = [f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"
                     + ("" if values is columns[0] else f", x{median(values) / median(columns[0]):.2f}")
                     for values in columns]
            say(f"| {'' if index else load} | {unit} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--build", action="append", nargs=2, metavar=("LABEL", "PROGRAM"),
                        help="a build to measure instead of target/release/sluice; can be repeated")
    parser.add_argument("--repeat", type=int, default=3, help="turns of each build (default: 3)")
    parser.add_argument("--small", action="store_true", help="run at 1/20 scale")
    parser.add_argument("--dir", default=os.path.join(ROOT, "target"), help="folder for data, on a real disk")
    parser.set_defaults(set=[])
    options = parser.parse_args()
    options.build = options.build or [["release", os.path.join(ROOT, "target/release/sluice")]]
    results: Results = defaultdict(dict)
    for turn in turns(options, results):
        turn.single_node()
    services = Services(options, 1)
    try:
        # Warms Kafka, and gives the first measured turn a restored cluster too.
        warm_up = Turn("warm-up", list(builds(options))[-1][1], defaultdict(dict))
        back_up_and_restore(services, [warm_up, *turns(options, results)])
    finally:
        services.end()
    print_table([name for name, _ in options.build], results)


if __name__ == "__main__":
    main()
