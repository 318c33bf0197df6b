"""Runs Sluice and other brokers as child processes."""

import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Self

from .api import PASSWORD, Api
from .output import say
from .system import HOST, cpu_seconds, free_port, is_listening, statistic, wait_for

MOSQUITTO = shutil.which("mosquitto") or "/usr/sbin/mosquitto"


class Broker:
    """A process with an MQTT port and a new folder below `parent`. `with` starts it, and afterwards ends it."""

    start_timeout: float = 60
    process: subprocess.Popen[bytes]

    def __init__(self, parent: str | Path | None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="broker-", dir=parent)).resolve()
        self.port = free_port()
        self.command: list[str] = []
        self.environment = {"PATH": os.environ["PATH"]}
        self.working_folder = self.folder
        # Without a log file, the output goes to the terminal.
        self.log: Path | None = self.folder / "log"

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def spawn(self) -> None:
        with self.log.open("a") if self.log else nullcontext() as log:
            self.process = subprocess.Popen(self.command, cwd=self.working_folder, env=self.environment,
                                            stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_ready(self) -> bool:
        return is_listening(self.port)

    def start(self) -> None:
        self.spawn()
        wait_for("a broker to start", lambda: self.process.poll() is not None or self.is_ready(), self.start_timeout)
        if self.process.returncode is not None:
            raise RuntimeError(f"{self.command[0]} failed to start: {self.last_output()}")

    def last_output(self) -> str:
        return "\n".join(self.log.read_text().splitlines()[-5:]) if self.log else "see above"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.kill()

    def end(self) -> None:
        """Stops the process, and deletes the folder."""
        if hasattr(self, "process"):
            self.stop()
            if self.process.returncode in (-signal.SIGABRT, -signal.SIGSEGV):
                say(f"error: a node has crashed with signal {-self.process.returncode}")
        shutil.rmtree(self.folder, ignore_errors=True)

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.process.pid)

    def memory(self, kind: str = "VmRSS") -> int:
        """The resident memory in bytes."""
        return statistic(self.process.pid, "status", kind) << 10


class Node(Broker):
    """Sluice. Unless it is `quiet`, its warnings go to the terminal."""

    def __init__(self, program: str, parent: str | Path | None, settings: dict[str, str] | None = None,
                 quiet: bool = False) -> None:
        super().__init__(parent)
        self.program = os.path.abspath(shutil.which(program) or program)
        self.command, self.api = [self.program], Api(free_port())
        if not quiet:
            self.log, self.environment["RUST_LOG"] = None, "warn"
        self.environment |= {
            "LISTENER_TCP_BIND_ADDRESS": HOST,
            "LISTENER_TCP_BIND_PORT": str(self.port),
            "LISTENER_WS_ENABLED": "false",
            "HTTP_BIND_ADDRESS": HOST,
            "HTTP_BIND_PORT": str(self.api.port),
            "SECURITY_ADMIN_PASSWORD": PASSWORD,
            "STORAGE_EMBEDDED_PATH": str(self.folder / "data"),
            **(settings or {}),
        }


class DisposableNode(Node):
    """A node that is killed at the end, because a clean shutdown could wait for its backlog."""

    def stop(self) -> None:
        self.kill()


class Peer(Broker):
    """Another broker. In its command and configuration, {port} is its port, {data} its folder, and {spare} a free
    port. The configuration is written to {data}/broker.conf."""

    def __init__(self, command: str, parent: str | Path | None, configuration: str = "") -> None:
        super().__init__(parent)

        def fill(template: str) -> str:
            for name, value in {"{port}": self.port, "{data}": self.folder, "{spare}": free_port()}.items():
                template = template.replace(name, str(value))
            return template

        # The broker may switch to another user, and its command may contain relative paths.
        self.folder.chmod(0o755)
        self.working_folder, self.environment = Path.cwd(), dict(os.environ)
        self.command = [fill(word) for word in shlex.split(command)]
        if configuration:
            (self.folder / "broker.conf").write_text(fill(configuration))


def mosquitto(parent: str | Path | None, settings: str = "") -> Peer:
    configuration = f"listener {{port}} {HOST}\nallow_anonymous true\n{settings}"
    return Peer(f"{MOSQUITTO} -c {{data}}/broker.conf", parent, configuration)
