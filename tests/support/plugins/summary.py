"""A pytest plugin that measures each test, and ends the output with the slowest tests and the failures.

CPU time includes all descendants of the test process. It excludes the local cluster and its pods. A shared fixture is
charged to the first test that uses it.
"""

import csv
import os
import textwrap
import time
from collections import defaultdict
from collections.abc import Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

SLOWEST_COUNT = 10
MIN_SCAN_SECONDS = 0.25
"""Listing processes takes milliseconds, which is longer than most tests. Faster tests are charged only their own CPU
time."""
MAX_MESSAGE_CHARACTERS = 3000


@dataclass
class Timing:
    wall_seconds: float = 0.0
    cpu_seconds: float = 0.0


def read_descendant_cpu_seconds() -> float:
    """Return the CPU time that the running and the finished descendants of this process have used."""
    own = os.times()
    seconds = own.children_user + own.children_system
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


class TimingPlugin:
    """Workers attach the CPU time to their reports, and the main process collects it."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._timings: dict[str, Timing] = defaultdict(Timing)
        self._own_seconds = 0.0
        self._descendant_seconds = 0.0

    def pytest_collection_finish(self) -> None:
        self._own_seconds = time.process_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before = self._own_seconds + self._descendant_seconds
        if report.duration >= MIN_SCAN_SECONDS:
            self._descendant_seconds = read_descendant_cpu_seconds()
        self._own_seconds = time.process_time()
        # The total drops when a process is orphaned, because it takes its CPU time with it.
        report.cpu_seconds = max(0.0, self._own_seconds + self._descendant_seconds - before)  # type: ignore[attr-defined]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        timing = self._timings[report.nodeid]
        timing.wall_seconds += report.duration
        timing.cpu_seconds += getattr(report, "cpu_seconds", 0.0)  # A crashed worker reports none.

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["wall_seconds", "cpu_seconds", "test"])
            for test, timing in self._timings.items():
                writer.writerow([f"{timing.wall_seconds:.3f}", f"{timing.cpu_seconds:.3f}", test])
        terminalreporter.section(f"slowest tests (all are in {self._file})")
        terminalreporter.line(format_timings(self._timings))


class FailurePlugin:
    """Prints each failure when it happens, because a suite can run for an hour or be interrupted."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal is not None:
            terminal.write_line("\n" + format_failures([(report.nodeid, _get_message(report))]))


def format_timings(timings: dict[str, Timing]) -> str:
    """Return a table of the tests with the highest wall time and CPU time, followed by the totals."""
    by_wall = sorted(timings, key=lambda test: -timings[test].wall_seconds)
    by_cpu = sorted(timings, key=lambda test: -timings[test].cpu_seconds)
    rows = {test: timings[test] for test in by_wall[:SLOWEST_COUNT] + by_cpu[:SLOWEST_COUNT]}
    rows["all tests; the CPU time excludes the local cluster"] = Timing(
        sum(timing.wall_seconds for timing in timings.values()), sum(timing.cpu_seconds for timing in timings.values())
    )
    lines = [f"{timing.wall_seconds:8.1f} {timing.cpu_seconds:8.1f}  {test}" for test, timing in rows.items()]
    return "\n".join(["  wall s    CPU s", *lines])


def format_failures(failures: Iterable[tuple[str, str]]) -> str:
    """Given (test, message) pairs, return each distinct message once, below the tests that reported it."""
    tests_by_message = defaultdict(list)
    for test, message in failures:
        tests_by_message[message].append(test)
    lines = []
    for message, tests in tests_by_message.items():
        lines += [f"FAILED {test}" for test in tests]
        lines.append(textwrap.indent(_shorten(message), "    "))
    return "\n".join(lines)


def _shorten(message: str) -> str:
    if len(message) <= MAX_MESSAGE_CHARACTERS:
        return message
    half = MAX_MESSAGE_CHARACTERS // 2
    return f"{message[:half]} [...] {message[-half:]}"


def _get_message(report: pytest.TestReport) -> str:
    crash = getattr(report.longrepr, "reprcrash", None)
    return report.longreprtext if crash is None else f"{crash.path}:{crash.lineno}: {crash.message}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--timings", type=Path, metavar="FILE", help="write each test's wall and CPU time to a CSV file")


def pytest_configure(config: pytest.Config) -> None:
    file = config.getoption("timings")
    if file is not None:
        config.pluginmanager.register(TimingPlugin(file))
        config.pluginmanager.register(FailurePlugin(config))


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Repeat the failures after all captured output, because CI systems often keep only the end of a log."""
    reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    if reports:
        terminalreporter.section("failure messages")
        terminalreporter.line(format_failures((report.nodeid, _get_message(report)) for report in reports))
