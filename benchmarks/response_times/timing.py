"""Runs the programs of one checkout as new processes, and times them."""

import os
import resource
import statistics
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.cluster import CACHE
from tests.support.cluster import jobs

ROUNDS = 3
BUDGET_SECONDS = 8.0
"""A measurement is not repeated once it has taken this long."""
TIMEOUT_SECONDS = 240
KUBECTL = str(CACHE / "bin/current/kubectl")
PYTHON = (sys.executable, "-c")
PLUGIN = (*PYTHON, "from ciuic_cli.__main__ import run_in_cluster; run_in_cluster()")


class Timing(NamedTuple):
    seconds: float
    cpu_seconds: float | None = None

    def __str__(self) -> str:
        cpu = "" if self.cpu_seconds is None else f" ({1000 * self.cpu_seconds:,.0f})"
        return f"{1000 * self.seconds:,.0f}{cpu}"


class Row(NamedTuple):
    """One interface with one input, and the tool that it is compared with."""

    name: str
    input: str
    ours: Timing
    reference: str = ""
    theirs: Timing | None = None


def repeat(measure: Callable[[], Timing]) -> Timing:
    """Return the median of some measurements."""
    timings = [measure()]
    while len(timings) < ROUNDS and sum(timing.seconds for timing in timings) < BUDGET_SECONDS:
        timings.append(measure())
    cpu_times = [timing.cpu_seconds for timing in timings if timing.cpu_seconds is not None]
    seconds = statistics.median(timing.seconds for timing in timings)
    return Timing(seconds, statistics.median(cpu_times) if cpu_times else None)


class Checkout:
    """The code that is measured. It runs with the Python and the libraries of this environment."""

    def __init__(self, root: Path) -> None:
        wheel = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
        self.environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(str(root / name) for name in wheel["dev-mode-dirs"]),
            "KUBECONFIG": str(jobs.kubeconfig()),
        }
        packages = [str(root / name) for name in wheel["packages"]]
        self.run([sys.executable, "-m", "compileall", "-q", *packages], root)  # An installation does this too.

    def run(self, command: Sequence[str], directory: Path) -> str:
        """Return the output of a command. Raises RuntimeError if it fails."""
        result = subprocess.run(
            command, cwd=directory, env=self.environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
        )
        if result.returncode != 0:
            raise RuntimeError(f"{' '.join(command)} has failed:\n{result.stdout[-2000:]}{result.stderr}")
        return result.stdout

    def time(self, command: Sequence[str], directory: Path) -> Timing:
        started_at, cpu_before = time.monotonic(), _read_cpu_seconds()
        self.run(command, directory)
        return Timing(time.monotonic() - started_at, _read_cpu_seconds() - cpu_before)


def _read_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
