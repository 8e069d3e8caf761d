"""Measure the time of a whole run under DeepSeekJob and under torchrun in a JobSet, with and without faults.

The full form publishes after each of its eight runs, so it continues where it was stopped. Runs from another kind of
host are dropped. ARGS=--again drops all of them. ARGS=--short checks only the tuned pair on a short schedule, and
publishes nothing. The logs of all runs go to reports/comparison.
"""

import argparse
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

from benchmarks.comparison import report, runner, workload
from benchmarks.comparison.jobset import install_jobset
from benchmarks.comparison.results import FULL, SHORT, Results, Run, Schedule
from benchmarks.comparison.rows import PAIRS, TUNED, Pair, Row
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, environments, host_load
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.cluster.commands import localcluster
from tests.support.cluster.training_nodes import build_python_image

REPORTS = ROOT / "reports/comparison"
TRAINING_NODES = ("node2", "node3", "node4")


def list_missing_runs(results: Results, pairs: Sequence[Pair]) -> list[tuple[Row, bool]]:
    """Return each row that is still to be run, and whether with faults."""
    missing = []
    for pair in pairs:
        for has_faults in (False, True):
            rows = (pair.peer, pair.ours)
            missing += [(row, has_faults) for row in rows if not results.find_run(row.name, has_faults=has_faults)]
    return missing


def select_comparable_runs(results: Results, machine: str) -> Results:
    """Keep the runs from the same hardware. A reboot into another kernel does not discard hours of work."""
    hardware = machine.partition(", Linux")[0]
    return Results(runs=[run for run in results.runs if run.machine.partition(", Linux")[0] == hardware])


@contextmanager
def prepare_cluster() -> Iterator[None]:
    """Start both controllers on the first node, and then the nodes for training."""
    with ExitStack() as cleanup:
        with host_load.ignore_load():
            environments.install("run-clm")
            localcluster("up", "--nodes", "1")
            install()
            cleanup.enter_context(install_jobset())
            cleanup.callback(shutil.rmtree, workload.SHARED, ignore_errors=True)
            cleanup.callback(localcluster, "up", "--nodes", "1")
            localcluster("up", "--nodes", str(1 + len(TRAINING_NODES)))
            for node in TRAINING_NODES:
                build_python_image(node)
        yield


def measure(row: Row, schedule: Schedule, *, has_faults: bool) -> Run:
    name = f"{row.name}-{'with' if has_faults else 'without'}-faults"
    print(f"{datetime.now():%H:%M:%S} {name}", flush=True)
    commit = get_commit()
    status = runner.run_job(row, schedule, REPORTS / f"{name}.log", has_faults=has_faults)
    run = Run(
        row=row.name,
        fault_steps=schedule.fault_steps if has_faults else {},
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        commit=commit,
        machine=describe_machine(),
        status=status,
        steps=workload.read_steps(),
    )
    (REPORTS / f"{name}.json").write_text(run.model_dump_json())
    return run


def main() -> None:
    parser = argparse.ArgumentParser(prog="make bench NAME=comparison ARGS=", description=__doc__)
    parser.add_argument("--short", action="store_true", help="check the tuned pair, and publish nothing")
    parser.add_argument("--again", action="store_true", help="discard the recorded runs")
    arguments = parser.parse_args()
    schedule, pairs = (SHORT, (TUNED,)) if arguments.short else (FULL, PAIRS)
    results = Results()
    if not arguments.short and not arguments.again:
        results = select_comparable_runs(report.read_results(), describe_machine())
    REPORTS.mkdir(parents=True, exist_ok=True)
    with prepare_cluster():
        for row, has_faults in list_missing_runs(results, pairs):
            host_load.take_disturbance()
            run = measure(row, schedule, has_faults=has_faults)
            if load := host_load.take_disturbance():
                print(f"This run is not recorded, because {load}. Repeat the command to measure it again.", flush=True)
                continue
            results.runs.append(run)
            if not arguments.short:
                report.write(results)
    host_load.take_disturbance()  # Each run has been judged by itself.
    print(report.render_measurements(results, schedule))
