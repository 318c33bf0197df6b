"""Runs the load generator, `sluice bench`."""

import json
import subprocess
from collections.abc import Iterable
from typing import Any

# The output of `sluice bench --json`.
Report = dict[str, Any]


def bench(program: str, *words: object, pids: Iterable[int], check: bool = True, nice: int = 0,
          timeout: float | None = None) -> Report:
    """Also measures the processes in `pids`. Without `check`, it returns the report of a failed run too."""
    command = ["nice", "-n", str(nice), program, "bench", *map(str, words), "--json", *(f"--pid={pid}" for pid in pids)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    if not done.stdout or check and done.returncode:
        raise RuntimeError((done.stderr or done.stdout).strip())
    return dict(json.loads(done.stdout))


def errors(report: Report) -> list[str]:
    """Describes the errors of a run, except for lost messages and failed connections."""
    totals = report["totals"]
    counts = {"not sent": report["not_sent"], "dup": totals["duplicates"], "order": totals["out_of_order"],
              "closed": totals["closed"]}
    return [f"{name} {count}" for name, count in counts.items() if count]
