"""Ports, threads, and the resources that processes use."""

import contextlib
import os
import resource
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HOST = "127.0.0.1"


def free_port() -> int:
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def raise_file_limit() -> int:
    """Returns how many files this process and its children can now open."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    return limit


def wait_for[T](what: str, find: Callable[[], T | None], timeout: float = 120, interval: float = 0.02) -> T:
    """Calls `find` until its result is true, and returns that result."""
    deadline = time.monotonic() + timeout
    while not (found := find()):
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting for {what}")
        time.sleep(interval)
    return found


def run_threads[T](count: int, workers: int, work: Callable[[int], T]) -> list[T]:
    """Calls `work` with each number below `count`, and returns the results."""
    with ThreadPoolExecutor(workers) as pool:
        return list(pool.map(work, range(count)))


def cpu_seconds(pid: int) -> float:
    # The clock ID of clock_getcpuclockid(3), which Python lacks. /proc counts only in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def thread_seconds(pid: int) -> dict[tuple[str, int], float]:
    """The CPU time of each thread, by its name and ID."""
    found = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            nanoseconds = int((task / "schedstat").read_text().split()[0])
            found[(task / "comm").read_text().strip(), int(task.name)] = nanoseconds / 1e9
    return found


def children_cpu_seconds() -> float:
    """The CPU time of all child processes that have finished."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def statistic(pid: int, file: str, name: str) -> int:
    """A value from one of the process's files in /proc, such as `status` or `io`."""
    words = Path(f"/proc/{pid}/{file}").read_text().split()
    return int(words[words.index(f"{name}:") + 1])


def name_of(pid: int) -> str:
    return Path(f"/proc/{pid}/comm").read_text().strip()


def descendants(pid: int) -> list[int]:
    files = (Path(f"/proc/{pid}/task/{task}/children") for task in os.listdir(f"/proc/{pid}/task"))
    children = [int(child) for file in files for child in file.read_text().split()]
    return children + [one for child in children for one in descendants(child)]
