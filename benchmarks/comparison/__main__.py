"""Measure recoveries and saves under several launchers, and write docs/measurements/comparison.md and the summary in
the READMEs.

SCHEMES is a comma-separated list. The run adds jobs until each of them has its number of complete samples, or ROUNDS,
and publishes after each job, so it continues where an earlier run has stopped. A scheme's samples are replaced once the
product's code has changed. MINUTES limits the whole run. All samples and logs also go to reports/comparison.
"""

import os
import shutil
import subprocess
import sys
import time
import traceback
from contextlib import ExitStack
from datetime import UTC, datetime

from benchmarks.comparison import controllers, faults, report
from benchmarks.comparison.results import Results, Sample
from benchmarks.comparison.schemes import DEFAULT_SCHEMES, PATIENCE, SCHEMES
from benchmarks.comparison.workloads import SHARED
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, host_load
from tests.support.benchmark_report import describe_machine, get_code_hash, get_commit
from tests.support.cluster.commands import localcluster
from tests.support.cluster.training_nodes import build_python_image

REPORTS = ROOT / "reports/comparison"


def list_schemes() -> list[str]:
    return os.environ["SCHEMES"].split(",") if os.environ.get("SCHEMES") else list(DEFAULT_SCHEMES)


def measure(name: str, deadline: float, installed: controllers.Installation) -> Sample:
    """Run one job. A failure is recorded in the sample, so that the other schemes are still measured."""
    sample = Sample(
        scheme=name,
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        commit=get_commit(),
        code_hash=get_code_hash(),
        machine=describe_machine(),
    )
    try:
        for controller in SCHEMES[name].controllers:
            installed.require(controller)
        if name == "jobset" and "kubeflow-trainer" in list_schemes():
            # It waits a minute or two for its certificate, which can overlap with this job.
            installed.install("trainer")
        faults.measure_scheme(SCHEMES[name], sample, deadline, REPORTS / f"{name}.log")
    except Exception as error:  # noqa: BLE001 - the run is unattended
        traceback.print_exc()
        if isinstance(error, subprocess.CalledProcessError):
            print(error.stderr, file=sys.stderr)
        sample.error = str(error) if isinstance(error, TimeoutError) else f"the benchmark raised {type(error).__name__}"
    with (REPORTS / "samples.jsonl").open("a") as file:
        print(sample.model_dump_json(), file=file)
    return sample


def add_sample(samples: list[Sample], new: Sample) -> list[Sample]:
    return [*(old for old in samples if old.scheme != new.scheme or old.code_hash == new.code_hash), new]


def count_complete_samples(samples: list[Sample], scheme: str, code_hash: str) -> int:
    return sum((sample.scheme, sample.code_hash, sample.error) == (scheme, code_hash, None) for sample in samples)


def plan_jobs(rounds: dict[str, int]) -> list[str]:
    """Return the schemes in turns. Each has one extra turn, which replaces a job that was disturbed or incomplete."""
    return [name for turn in range(max(rounds.values()) + 1) for name in rounds if turn <= rounds[name]]


def main() -> None:
    names = list_schemes()
    if unknown := set(names) - set(SCHEMES):
        sys.exit(f"SCHEMES contains {', '.join(sorted(unknown))}. Choose from {', '.join(SCHEMES)}.")
    rounds = {name: int(os.environ.get("ROUNDS") or SCHEMES[name].samples) for name in names}
    deadline = time.monotonic() + 60 * float(os.environ.get("MINUTES", "inf"))
    REPORTS.mkdir(parents=True, exist_ok=True)
    is_published = PATIENCE == 1
    samples = report.read_results().samples if is_published else []
    with ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, SHARED, ignore_errors=True)
        cleanup.callback(localcluster, "up", "--nodes", "1")
        localcluster("up", "--nodes", "2")
        faults.start_second_node()
        build_python_image(faults.SECOND_NODE.name)
        install()
        installed = cleanup.enter_context(controllers.Installation())
        for name in plan_jobs(rounds):
            if time.monotonic() > deadline or count_complete_samples(samples, name, get_code_hash()) >= rounds[name]:
                continue
            print(f"{datetime.now():%H:%M:%S} {name}", flush=True)
            host_load.take_disturbance()
            sample = measure(name, deadline, installed)
            if load := host_load.take_disturbance():
                print(f"This job is not recorded, because {load}.", flush=True)
            elif time.monotonic() < deadline or sample.error is None:
                samples = add_sample(samples, sample)
                if is_published:
                    report.write(samples)
    host_load.take_disturbance()  # Each job has been judged by itself.
    print(report.render_measurements(Results(rates=report.read_rates(), samples=samples)))
