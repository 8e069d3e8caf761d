"""Measure what steps, saves and faults cost under DeepSeekJob and under torchrun in a JobSet.

The full form has a paired run without faults, and a run with faults for each row. It publishes after each of them, so
it continues where it was stopped. Runs from another kind of host are dropped. ARGS=--again drops all of them.
ARGS=--short checks only the tuned pair on a short schedule, and publishes nothing. The logs of all runs go to
reports/comparison.
"""

import argparse
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime

from benchmarks.comparison import report, runner, targets, workload
from benchmarks.comparison.jobset import install_jobset
from benchmarks.comparison.results import FULL, SHORT, Results, Run, Schedule
from benchmarks.comparison.rows import PAIRED, PAIRS, TUNED, Pair, Row
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, environments, host_load
from tests.support.benchmark_report import describe_machine
from tests.support.cluster.commands import localcluster
from tests.support.cluster.training_nodes import build_python_image

REPORTS = ROOT / "reports/comparison"
TRAINING_NODES = ("node2", "node3", "node4")
MAX_STOLEN_SHARE = 0.1


def list_missing_runs(results: Results, pairs: Sequence[Pair]) -> list[Pair | Row]:
    """Return what is still to be run. A pair stands for the paired run, and a row for its run with faults."""
    paired = [] if results.find_run(PAIRED.ours.name, has_faults=False) else [PAIRED]
    rows = [row for pair in pairs for row in (pair.peer, pair.ours)]
    return [*paired, *(row for row in rows if not results.find_run(row.name, has_faults=True))]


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


def measure(subject: Pair | Row, schedule: Schedule) -> list[Run]:
    name = "paired" if isinstance(subject, Pair) else subject.name
    print(f"{datetime.now():%H:%M:%S} {name}", flush=True)
    with host_load.average_stolen_time() as measure_stolen_share:
        if isinstance(subject, Pair):
            runs = runner.run_paired(subject, schedule.paired, REPORTS)
        else:
            runs = [runner.run_with_faults(subject, schedule, REPORTS)]
        runs = [run.model_copy(update={"stolen_share": round(measure_stolen_share(), 4)}) for run in runs]
    (REPORTS / f"{name}.json").write_text(Results(runs=runs).model_dump_json())
    return runs


def describe_stolen_time(run: Run) -> str | None:
    """Say why a run cannot be recorded, or return None if other virtual machines have left it enough time."""
    if run.stolen_share <= MAX_STOLEN_SHARE:
        return None
    return f"other virtual machines took {run.stolen_share:.0%} of the CPU time (the limit is {MAX_STOLEN_SHARE:.0%})"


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
        for subject in list_missing_runs(results, pairs):
            host_load.take_disturbance()
            runs = measure(subject, schedule)
            if load := host_load.take_disturbance() or describe_stolen_time(runs[0]):
                print(f"This run is not recorded, because {load}. Repeat the command to measure it again.", flush=True)
                continue
            results.runs += runs
            if not arguments.short:
                report.write(results)
    host_load.take_disturbance()  # Each run has been judged by itself.
    print(
        report.render_measurements(results, schedule), targets.judge(report.measure_rows(results, schedule)), sep="\n\n"
    )
