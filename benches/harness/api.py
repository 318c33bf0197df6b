"""A client for a node's REST API and metrics."""

import json
import re
from contextlib import closing, nullcontext
from http.client import HTTPConnection
from typing import Any

from .system import HOST

PASSWORD = "only for the bench"


class StatusError(OSError):
    """The node has answered with an error."""


class Api:
    def __init__(self, port: int, timeout: float = 120) -> None:
        self.port, self.timeout, self.token = port, timeout, ""

    def connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection(HOST, self.port, timeout=self.timeout))

    def fetch(self, path: str, body: object = None, method: str = "", over: HTTPConnection | None = None) -> bytes:
        """Sends GET, or POST if there is a body. Without `over`, each request has its own connection."""
        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        data = None if body is None else json.dumps(body)
        with nullcontext(over) if over else self.connect() as connection:
            connection.request(method or ("POST" if data else "GET"), path, data, headers)
            response = connection.getresponse()
            answer = response.read()
        if response.status >= 300:
            raise StatusError(f"{path}: status {response.status}: {answer.decode()}")
        return answer

    def call(self, path: str, body: object = None, method: str = "") -> Any:
        """Decodes the answer to a request for a path below /api/."""
        return json.loads(self.fetch(f"/api/{path}", body, method) or "null")

    def log_in(self) -> Api:
        self.token = ""
        self.token = self.call("auth/login", {"username": "admin", "password": PASSWORD})["token"]
        return self

    def metrics(self) -> str:
        return self.fetch("/actuator/prometheus").decode()

    def samples(self, name: str) -> list[float]:
        """The values of a metric, one for each set of labels."""
        return [float(value) for value in re.findall(rf"^{name}(?:{{.*}})? (\S+)", self.metrics(), re.MULTILINE)]
