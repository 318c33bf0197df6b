"""Measures a fixed set of loads with several builds in turns, and prints their medians and ratios."""

import math
import statistics
from argparse import Namespace
from collections import defaultdict
from itertools import groupby
from typing import NamedTuple

from . import output
from .cluster import Cluster, summary, warm_services
from .load import Report
from .options import builds
from .output import say
from .services import ClusterServices


class Row(NamedTuple):
    name: str
    # A pattern of `sluice bench`, its --clients and its --rate.
    pattern: str
    clients: int
    rate: int = 0
    brokers: int = 1
    # The milliseconds that the proxy adds. With None, the nodes connect to Kafka directly.
    delay: int | None = None

    def title(self) -> str:
        if self.pattern == "idle":
            return "CONNECT and SUBSCRIBE"
        words = [f"{self.clients} pairs" if self.pattern == "p2p" else f"{2 * self.clients:,} devices",
                 f"{self.rate:,}/s" if self.rate else "peak"]
        if self.brokers > 1:
            words.append(f"{self.brokers} Kafka brokers")
        if self.delay is not None:
            words.append(f"+{self.delay} ms")
        return ", ".join(words)


# Neighbours with the same Kafka share a cluster, so the lighter load comes first.
ROWS = [
    Row("pairs", "p2p", 10, 5000),
    Row("connects", "idle", 3000),
    Row("fleet", "fleet", 5000, 2500),
    Row("peak", "fleet", 5000),
    *(Row(f"{name}+{delay}", pattern, clients, 500, delay=delay)
      for delay in (0, 2, 20) for name, pattern, clients in (("pairs", "p2p", 10), ("fleet", "fleet", 1000))),
    Row("brokers", "p2p", 10, 500, brokers=3),
]

# The value of each turn, by the names of the row and the build.
Results = defaultdict[tuple[str, str], list[float]]


def select_rows(text: str) -> list[Row]:
    """Parses --rows."""
    known = {row.name: [row] for row in ROWS}
    known["local"] = [row for row in ROWS if row.delay is None]
    known["distance"] = [row for row in ROWS if row.delay is not None]
    names = text.split(",")
    if unknown := set(names) - set(known):
        raise ValueError(f"unknown rows: {', '.join(sorted(unknown))}; choose from {', '.join(known)}")
    return [row for row in ROWS if any(row in known[name] for name in names)]


def first_round(pairs: int, rate: int) -> int:
    """The seconds to allow for one message to each device. A connection's first message is slower than the others,
    because it also reserves packet IDs. Publishers take turns at a fixed rate, and start together at full speed."""
    return math.ceil(pairs / (rate or 2500))


def measure(cluster: Cluster, row: Row) -> tuple[float, str, Report]:
    """Returns the row's value, a description of the run, and its report."""
    words = [row.pattern, "--persistent", "--clients", row.clients, "--connecting", 512]
    if row.pattern == "idle":
        report = cluster.bench(*words, "--subscribe", spread=True, warm=0, secs=1)
        return report["connects_per_second"], f"{report['connects_per_second']:9.0f}/s", report
    warm = cluster.options.warm + (first_round(row.clients, row.rate) if row.pattern == "fleet" else 0)
    report = cluster.bench(*words, "--rate", row.rate, "--drain", 120, spread=True, warm=warm)
    return report["delivery"]["p50_ms"] if row.rate else report["out_per_second"], summary(report), report


def take_turn(name: str, build: Namespace, services: ClusterServices, rows: list[Row], results: Results) -> None:
    with services.at_distance(rows[0].delay), Cluster(build, services, 3) as cluster:
        for row in rows:
            value, description, report = measure(cluster, row)
            say(f"{row.name:9} {name:10} {description}")
            if not report["error_free"]:
                raise RuntimeError(f"errors in {row.name}: {report['first_error'] or report['totals']}")
            results[row.name, name].append(value)


def cell(row: Row, build: str, first_build: str, results: Results) -> str:
    values = results[row.name, build]
    if not values:
        return "-"
    median = statistics.median(values)
    text = f"{median:,.1f} ms" if row.rate else f"{median:,.0f}/s"
    if len(values) > 1:
        text += f" ({min(values):,.0f} to {max(values):,.0f})"
    if build != first_build and (base := results[row.name, first_build]):
        text += f", x{median / statistics.median(base):.2f}"
    if row.delay and (near := results[row.name.split("+")[0] + "+0", build]):
        text += f", {(median - statistics.median(near)) / row.delay:.1f} round trips"
    return text


def table(options: Namespace, rows: list[Row]) -> bool:
    """Returns whether all runs succeeded. A failed run is left out of the table."""
    if options.small:
        rows = [row._replace(clients=min(row.clients, 200)) for row in rows]
    programs, failures = list(builds(options)), 0
    results: Results = defaultdict(list)
    try:
        for brokers, same_kafka in groupby(rows, lambda row: row.brokers):
            groups = [list(group) for _, group in groupby(same_kafka, lambda row: row.delay)]
            with warm_services(options, brokers) as services:
                for turn in range(options.repeat):
                    for group in groups:
                        # Kafka gets warmer and fuller with every run, so no build is always the first.
                        for name, build in reversed(programs) if turn % 2 else programs:
                            try:
                                take_turn(name, build, services, group, results)
                            except RuntimeError as error:
                                say(f"FAILED: {name}: {error}")
                                failures += 1
    finally:
        names = [name for name, _ in programs]
        say()
        output.header("load", *names)
        for row in rows:
            output.row(row.title(), *(cell(row, name, names[0], results) for name in names))
        if failures:
            say(f"FAILED runs, which the table leaves out: {failures}")
    return not failures
