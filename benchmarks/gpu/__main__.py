"""Compare the trainer with TRL and Unsloth on one NVIDIA GPU: `python -m benchmarks gpu [ROW...] [COLUMN...]`.

It needs neither a network nor root. The trials have the GPU one after another, ours first, and a deadline ends them.
Only a run of all rows and columns on a real GPU updates docs/measurements/benchmarks.md. The logs stay in reports/gpu.
With SIMULATED_GPU=1, it runs at tiny sizes on the simulated GPU, which tests the benchmark and measures nothing.
"""

import argparse
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TypeVar

from tests.support import ROOT, benchmark_report, host_load
from tools import host

from . import trials
from .trials import COLUMNS, OURS, OWN_ROWS, ROWS, Bench, Speed, Trial, TrialError

HEADING = "## Results on a GPU"
MINUTES = 8
SIMULATED_MINUTES = 30
STARTED_AHEAD = 2
"""This many peers import their libraries while another one trains, because an import takes longer than the steps."""
LOSS_TOLERANCE = 0.01
OFFLINE_VARIABLES = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1", "UNSLOTH_DISABLE_STATISTICS": "1"}
Result = TypeVar("Result")
Speeds = dict[tuple[str, str], Speed | TrialError]
"""The result for each row and column."""


def select(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the named rows and columns. Without a name of either kind, all of that kind are selected."""
    rows = [*ROWS, *OWN_ROWS]
    if unknown := sorted(set(names) - {*rows, *COLUMNS}):
        sys.exit(f"There is no row or column {unknown[0]!r}. Rows: {', '.join(rows)}. Columns: {', '.join(COLUMNS)}.")
    return [row for row in rows if row in names] or rows, [name for name in COLUMNS if name in names] or list(COLUMNS)


def _try(name: str, measure: Callable[[], Result]) -> Result | TrialError:
    """Print each result at once, because the machine may go away before the end."""
    start_seconds = time.monotonic()
    result: Result | TrialError
    try:
        result = measure()
    except TrialError as error:
        result = error
    text = trials.format_speed(result) if isinstance(result, Speed) else result
    print(f"{name} ({time.monotonic() - start_seconds:.0f} s): {text}", file=sys.stderr, flush=True)
    return result


def measure_peers(bench: Bench, cells: Sequence[tuple[str, str]]) -> Speeds:
    started: dict[tuple[str, str], Trial] = {}
    with ExitStack() as running:

        def start(cell: tuple[str, str]) -> Trial:
            if cell not in started:
                started[cell] = running.enter_context(trials.start_peer(bench, *cell))
            return started[cell]

        def measure(index: int) -> Speed:
            trial = start(cells[index])
            for cell in cells[index + 1 : index + 1 + STARTED_AHEAD]:
                with suppress(TrialError):  # Its own turn reports the error.
                    start(cell)
            return trials.measure_peer(bench, cells[index][0], trial)

        return {cell: _try(" ".join(cell), partial(measure, index)) for index, cell in enumerate(cells)}


def describe_speeds(speeds: Speeds) -> str:
    """Return the table, followed by the peers' versions, their errors, and first losses that differ from ours."""
    rows = [row for row in ROWS if any(cell[0] == row for cell in speeds)]
    columns = [column for column in COLUMNS if any(cell[1] == column for cell in speeds)]
    table = [["Training", *(COLUMNS[column] for column in columns)], ["---"] * (1 + len(columns))]
    notes: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        ours = speeds.get((row, OURS))
        table.append([ROWS[row].title])
        for column in columns:
            speed = speeds[row, column]
            if isinstance(speed, TrialError):
                table[-1].append("no result")
                notes.setdefault((column, f"has no result. {speed}"), []).append(row)
                continue
            table[-1].append(trials.format_speed(speed))
            if speed.versions:
                notes.setdefault((column, f"ran with {speed.versions}."), []).append(row)
            if isinstance(ours, Speed) and column != OURS:
                table[-1][-1] += f" ({ours.tokens_per_second / speed.tokens_per_second:.2f}x)"
                if not math.isclose(speed.first_loss, ours.first_loss, rel_tol=LOSS_TOLERANCE):
                    notes[column, f"began with a loss of {speed.first_loss:.3f}, not {ours.first_loss:.3f}."] = [row]
    lines = [f"| {' | '.join(cells)} |" for cells in table]
    items = [f"- `{column}` ({', '.join(names)}) {note}" for (column, note), names in sorted(notes.items())]
    if OURS in columns and len(columns) > 1:
        lines += ["", "The factor is this trainer's speed divided by the peer's."]
    return "\n".join([*lines, "", *items]).strip()


def describe_own_rows(results: Mapping[str, str | TrialError]) -> str:
    lines = ["| This trainer alone | Result |", "| --- | --- |"]
    for row, result in results.items():
        text = f"No result. {result}" if isinstance(result, TrialError) else result
        lines.append(f"| {OWN_ROWS[row][0]} | {text.replace('|', '/')} |")
    return "\n".join(lines)


def _describe_origin(gpu: str, *, is_tiny: bool) -> str:
    if is_tiny:
        return "These figures come from tiny models on the simulated GPU. They say nothing about a real one."
    commit = "unknown"
    with suppress(OSError, subprocess.CalledProcessError):  # The machine may have only a copy of the files.
        commit = benchmark_report.get_commit()
    return (
        f"Measured with `make bench NAME=gpu` on {datetime.now(UTC):%Y-%m-%d}, commit {commit}, on one {gpu},\n"
        f"and {benchmark_report.describe_machine()}.\n"
        "[The method](../../benchmarks/gpu/README.md) explains the rows and columns."
    )


def _build_environment(directory: Path, *, is_tiny: bool) -> dict[str, str]:
    # TRL refuses to run in one process that sees several GPUs.
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    environment = os.environ | OFFLINE_VARIABLES | {"CUDA_VISIBLE_DEVICES": first_gpu}
    if is_tiny:
        from tests.support import simulated_gpus  # It imports pytest, which a real run does not need.

        environment |= simulated_gpus.build_variables(directory / "gpus", count=1)
    return environment


def main() -> None:
    is_tiny = os.environ.get(host.SIMULATED_GPU) == "1"
    parser = argparse.ArgumentParser(prog="python -m benchmarks gpu", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"rows and columns: {', '.join([*ROWS, *OWN_ROWS, *COLUMNS])}")
    for name in ("trl", "unsloth"):
        parser.add_argument(f"--{name}-python", default=sys.executable, help=f"the Python that has {name}")
    parser.add_argument("--minutes", type=float, default=SIMULATED_MINUTES if is_tiny else MINUTES, help="the deadline")
    parser.add_argument("--logs", type=Path, default=ROOT / "reports/gpu", help="the directory for the trials' logs")
    options = parser.parse_intermixed_args()
    rows, columns = select(options.names)
    if not is_tiny and not host.has_gpu():
        sys.exit(host.NO_GPU)
    # A shell starts a background job with SIGINT ignored. The trials would inherit that, and could not be stopped.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    options.logs.mkdir(parents=True, exist_ok=True)
    pythons = {"trl": options.trl_python, "unsloth": options.unsloth_python}
    monitor = host_load.Monitor()
    with tempfile.TemporaryDirectory(prefix="gpu-") as name:
        directory = Path(name).resolve()
        bench = Bench(
            directory=directory,
            reports=options.logs,
            environment=_build_environment(directory, is_tiny=is_tiny),
            # Each trial has its own working directory. Resolving a link would leave the virtual environment.
            pythons={peer: str(Path(path).absolute()) if "/" in path else path for peer, path in pythons.items()},
            is_tiny=is_tiny,
            deadline=time.monotonic() + 60 * options.minutes - trials.STOP_SECONDS,
            wait_seconds=60 * options.minutes / 3,
        )
        gpu = _try("inputs", partial(trials.prepare, bench, rows))
        if isinstance(gpu, TrialError):
            sys.exit(f"The models could not be written. The log is in {options.logs}.")
        cells = [(row, column) for row in rows if row in ROWS for column in columns]
        speeds: Speeds = {
            cell: _try(" ".join(cell), partial(trials.measure_ours, bench, cell[0]))
            for cell in cells
            if cell[1] == OURS
        }
        own = {row: _try(row, partial(OWN_ROWS[row][1], bench)) for row in rows if row in OWN_ROWS and OURS in columns}
        has_failed = any(isinstance(result, TrialError) for result in (*speeds.values(), *own.values()))
        speeds |= measure_peers(bench, [cell for cell in cells if cell[1] != OURS])
    monitor.update()
    parts = [HEADING, _describe_origin(gpu, is_tiny=is_tiny)]
    parts += [describe_speeds(speeds)] if speeds else []
    parts += [describe_own_rows(own)] if own else []
    text = "\n\n".join(parts)
    print(text)
    if has_failed:
        sys.exit(f"A trial of this trainer has no result, so nothing was recorded. Its log is in {options.logs}.")
    if is_tiny or (rows, columns) != select([]):
        print("\nNothing was recorded, because that needs all rows and columns on a real GPU.")
    elif monitor.load is not None:
        sys.exit(f"The host was busy, so nothing was recorded: {monitor.load}.")
    else:
        benchmark_report.write(text)
