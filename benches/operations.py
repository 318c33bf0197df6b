#!/usr/bin/env -S python3 -B
"""Measures an integration's condition, an export, REST publishes, and a cluster's backup and restore.

    cargo build --release --features cluster && benches/operations.py [--build LABEL PROGRAM]...

The builds take turns, each time with new nodes. The table shows medians, ranges, and ratios to the first build.
The CPU time is that of the node and of the `sluice` command, without Kafka, Redis and the load. The run fails if a
message is missing. The builds must be able to read each other's cluster data.

Needs Linux, mosquitto-clients, and the tools of tests/services.
"""

import json
import os
import subprocess
import tempfile
import threading
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import median

from harness.broker import Node
from harness.options import RELEASE, TARGET, builds, new_parser
from harness.output import header, row, say, spread
from harness.services import ClusterServices, Services
from harness.system import HOST, children_cpu_seconds, run_threads, wait_for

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


def cpu_seconds(node: Node | None) -> float:
    """The CPU time of the node and of all finished commands."""
    return children_cpu_seconds() + (node.cpu_seconds() if node else 0)


def run_clients(program: str, node: Node, *words: str, lines: list[str] | None = None) -> list[list[str]]:
    """Runs a Mosquitto client for each topic, and returns the lines that each one prints."""
    def run(number: int) -> list[str]:
        command = [program, "-h", HOST, "-p", str(node.port), "-i", f"{program}{number}", "-q", "1",
                   "-t", f"plant/{number}", *words]
        return subprocess.check_output(command, input="\n".join(lines or []), text=True, timeout=TIMEOUT).splitlines()

    return run_threads(CLIENTS, CLIENTS, run)


def count_exported(node: Node, level: str) -> int:
    return node.api.fetch(f"/api/messages/export?topic={level}/%23").count(b"\n")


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

    def node(self, services: Services | None = None, prefix: str = "") -> Node:
        settings = services.cluster_settings(prefix) if services else {}
        return Node(self.build.broker, self.build.dir, {"TB_SERVICE_ID": "node", **settings})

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
            node.api.log_in()
            count = CLIENTS * len(lines)
            self.condition(node, lines)
            with self.measure("export of the history", count, node):
                expect("exported messages", count_exported(node, "plant"), count)
            self.rest_publishes(node, payloads(200 // self.scale))

    def condition(self, node: Node, lines: list[str]) -> None:
        count = CLIENTS * len(lines)
        bodies: list[bytes] = []
        with http_target(bodies) as url, node.api.connect() as connection:
            configuration = {"topicFilters": ["plant/#"], "condition": CONDITION,
                             "clientConfiguration": {"restEndpointUrl": url, "requestFormat": "JSON_LINES"}}
            body = {"name": "bench", "type": "HTTP", "enabled": False, "configuration": configuration}
            path = "integration/" + node.api.call("integration?check=false", body)["id"]

            def is_drained() -> bool:
                status = json.loads(node.api.fetch(f"/api/{path}", over=connection))["status"]
                return bool(status and status["sent"] + status["skipped"] >= count)

            wait_for("the integration", lambda: node.api.call(path)["status"])
            run_clients("mosquitto_pub", node, "-M", "500", "-l", lines=lines)
            wait_for("the backlog", lambda: node.api.call(path)["status"]["lagMessages"] >= count)
            with self.measure(f"integration with `{CONDITION}`", count, node):
                node.api.fetch(f"/api/{path}/resume", {}, over=connection)
                wait_for("the backlog to drain", is_drained)
        expect("forwarded messages", sum(len(one.splitlines()) for one in bodies), count // 10)

    def rest_publishes(self, node: Node, lines: list[str]) -> None:
        def publish(number: int) -> None:
            with node.api.connect() as connection:
                for line in lines:
                    node.api.fetch("/api/mqtt/publish", {"topic": f"rest/{number}", "payload": line}, over=connection)

        count = CLIENTS * len(lines)
        with self.measure("REST publish", count, node):
            run_threads(CLIENTS, CLIENTS, publish)
        wait_for(f"{count} messages in the history", lambda: count_exported(node, "rest") == count)

    def command(self, environment: dict[str, str], *words: str) -> None:
        command = [os.path.abspath(self.build.broker), *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(done.stderr)

    def copy_cluster(self, services: Services, source: str, target: str, count: int) -> None:
        with tempfile.TemporaryDirectory(dir=self.build.dir) as folder:
            file = os.path.join(folder, "backup")
            with self.node(services, source) as node:
                token = node.api.log_in().token
                login = {"SLUICE_URL": f"http://{HOST}:{node.api.port}", "SLUICE_TOKEN": token, "HOME": folder}
                # A backup waits for routing, so the first one keeps the node's startup out of the measurement.
                self.command(login, "backup", file)
                with self.measure("cluster backup", count, node):
                    self.command(login, "backup", file)
            with self.measure("cluster restore", count, None):
                self.command(node.environment | services.cluster_settings(target), "restore", file)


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
    say()
    header("load", "unit", *names)
    for load, runs in results.items():
        for index, (unit, form) in enumerate([("CPU µs per message", ",.2f"), ("messages per second", ",.0f")]):
            columns = [[run[index] for run in runs[name]] for name in names]
            ratios = ["", *(f", x{median(values) / median(columns[0]):.2f}" for values in columns[1:])]
            cells = [spread(values, form) + ratio for values, ratio in zip(columns, ratios, strict=True)]
            row("" if index else load, unit, *cells)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--build", action="append", nargs=2, metavar=("LABEL", "PROGRAM"),
                        help="a build to measure instead of target/release/sluice; can be repeated")
    parser.add_argument("--repeat", type=int, default=3, help="turns of each build (default: 3)")
    parser.add_argument("--small", action="store_true", help="run at 1/20 scale")
    parser.add_argument("--dir", default=TARGET, help="folder for data, on a real disk")
    parser.set_defaults(set=[])
    options = parser.parse_args()
    options.build = options.build or [["release", RELEASE]]
    results: Results = defaultdict(dict)
    for turn in turns(options, results):
        turn.single_node()
    with ClusterServices(options.dir) as services:
        # Warms Kafka, and gives the first measured turn a restored cluster too.
        warm_up = Turn("warm-up", list(builds(options))[-1][1], defaultdict(dict))
        back_up_and_restore(services, [warm_up, *turns(options, results)])
    print_table([name for name, _ in options.build], results)


if __name__ == "__main__":
    main()
