"""Runs Kafka and Redis with `tests/services`."""

import itertools
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from .options import ROOT
from .system import HOST, descendants, name_of

SERVICES = ROOT / "tests/services"
CLUSTER_NUMBERS = itertools.count(1)


class Services:
    """The servers that the arguments of `tests/services serve` select, with their data below `parent`."""

    def __init__(self, parent: str, *arguments: str) -> None:
        self.folder = os.path.abspath(tempfile.mkdtemp(prefix="services-", dir=parent))
        self.process = subprocess.Popen([SERVICES, "serve", "--dir", self.folder, *arguments],
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.settings: dict[str, str] = {}
        for line in self.process.stdout or ():
            name, value = line.strip().split("=", 1)
            if name == "READY":
                break
            self.settings[name] = value
        else:
            raise RuntimeError(f"Kafka or Redis failed to start: see {self.folder}")
        self.pids = [pid for pid in descendants(self.process.pid) if name_of(pid) in ("java", "redis-server")]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def cluster_settings(self, prefix: str = "") -> dict[str, str]:
        """The settings for the nodes of a cluster. Without a prefix, the cluster is new."""
        prefix = prefix or f"bench{os.getpid()}x{next(CLUSTER_NUMBERS)}."
        return {**self.settings, "STORAGE_TYPE": "cluster", "TB_KAFKA_PREFIX": prefix, "CACHE_PREFIX": prefix}

    def end(self) -> None:
        self.process.communicate()
        shutil.rmtree(self.folder, ignore_errors=True)


class ClusterServices(Services):
    """Redis, and either one Kafka broker with a proxy, or several as in docker-compose.yml."""

    def __init__(self, parent: str, brokers: int = 1) -> None:
        self.proxy = socket.create_server((HOST, 0))
        if brokers == 1:
            arguments = ["--kafka-jvm", "default", "--kafka-proxy-port", str(self.proxy.getsockname()[1])]
        else:
            arguments = ["--kafka-jvm", "small", "--kafka-property", "min.insync.replicas=2"]
        super().__init__(parent, "--kafka", str(brokers), *arguments)

    @contextmanager
    def at_distance(self, milliseconds: float | None) -> Iterator[None]:
        """Nodes that start in this block reach Kafka through the proxy, unless the delay is None."""
        if milliseconds is None:
            yield
            return
        direct, listener = self.settings["TB_KAFKA_SERVERS"], self.proxy.fileno()
        command = [sys.executable, str(Path(__file__).with_name("proxy.py")), str(listener),
                   self.settings["KAFKA_BEHIND_PROXY"].split(":")[1], str(milliseconds)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener]):
            self.settings["TB_KAFKA_SERVERS"] = f"{HOST}:{self.proxy.getsockname()[1]}"
            try:
                yield
            finally:
                self.settings["TB_KAFKA_SERVERS"] = direct

    def end(self) -> None:
        super().end()
        self.proxy.close()
