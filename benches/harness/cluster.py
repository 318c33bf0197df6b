"""Starts the nodes of a cluster, and runs `sluice bench` against them."""

import math
import os
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager

from .broker import Node
from .load import Report, bench, errors
from .options import builds, variables
from .output import say
from .services import ClusterServices, Services
from .system import name_of, run_threads


class Cluster:
    """A new cluster on the same Kafka and Redis. Its nodes run `options.broker`."""

    def __init__(self, options: Namespace, services: Services, nodes: int) -> None:
        self.options, self.services = options, services
        self.settings = services.cluster_settings() | variables(options.set)
        self.nodes: list[Node] = []
        try:
            for _ in range(nodes):
                self.add_node()
            self.await_balance()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        run_threads(len(self.nodes), len(self.nodes) or 1, lambda number: self.nodes[number].end())

    def add_node(self) -> Node:
        node = Node(self.options.broker, self.options.dir, {"TB_SERVICE_ID": f"node{len(self.nodes)}", **self.settings})
        self.nodes.append(node)
        node.start()
        return node

    def await_balance(self) -> None:
        """Waits until the first node has handed over partitions to the others, which would delay messages."""
        api, deadline, before = self.nodes[0].api.log_in(), time.monotonic() + 60, None
        while time.monotonic() < deadline:
            owners = [partition["nodeId"] for partition in api.call("partitions")]
            if owners == before and all(owners) and len(set(owners)) >= min(len(self.nodes), len(owners) // 2):
                return
            before = owners
            time.sleep(0.5)
        raise RuntimeError(f"the nodes do not share the partitions: {before}")

    def port(self, number: int) -> int:
        """Spreads numbered clients over the nodes."""
        return self.nodes[number % len(self.nodes)].port

    def bench(self, *words: object, subscribers: int = 0, spread: bool = False, warm: int | None = None,
              secs: int | None = None) -> Report:
        """Unless the clients are spread over all nodes, the publishers use the first one."""
        options = self.options
        ports = (["--ports", ",".join(str(node.port) for node in self.nodes)] if spread
                 else ["--port", self.port(0), "--subs-port", self.port(subscribers)])
        period = ["--warm", options.warm if warm is None else warm, "--secs", secs or options.secs]
        pids = [node.process.pid for node in self.nodes] + self.services.pids
        report = bench(options.sluice, *words, *ports, *period, "--strict", pids=pids, check=False)
        if report["publishers"] and not report["delivery"]:
            raise RuntimeError("no message was delivered during the measurement")
        watched = [one for one in report["processes"] if not one["generator"]]
        report["parts"] = [one["cpu_us_per_message"] or 0 for one in watched]
        report["cpu"] = sum(report["parts"])
        report["rss"] = max(one["rss_max_bytes"] for one in watched[:len(self.nodes)])
        return report


def summary(report: Report) -> str:
    """Describes a report of `Cluster.bench`."""
    latencies = report["delivery"]
    failures = ([f"lost {report['lost']}"] if report["lost"] else []) + errors(report)
    return (f"{report['out_per_second']:9.0f}/s  p50 {latencies['p50_ms']:7.2f}  p99 {latencies['p99_ms']:7.2f} ms  "
            f"CPU {report['cpu']:6.2f} us (" + " + ".join(f"{part:.2f}" for part in report["parts"])
            + f")  RSS {report['rss'] / 2**20:.0f} MiB  {', '.join(failures) or 'no errors'}")


@contextmanager
def warm_services(options: Namespace, brokers: int = 1) -> Iterator[ClusterServices]:
    """Kafka is several times slower until its JVM has compiled it. Builds may send different requests, so each one
    takes a share of the warm-up."""
    with ClusterServices(options.dir, brokers) as services:
        say(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.2f}; "
            f"CPU: nodes, then {', '.join(name_of(pid) for pid in services.pids)}")
        secs = math.ceil(options.warm_kafka / brokers / len(options.build))
        for name, build in builds(options) if secs else ():
            with Cluster(build, services, 3) as cluster:
                # A low rate causes as many requests as a high one, and leaves CPU time to the compiler.
                load = ["p2p", "--persistent", "--clients", 100, "--rate", 1000]
                say(f"warm-up   {name:10} {summary(cluster.bench(*load, spread=True, warm=0, secs=secs))}")
        yield services
