"""Measure the time lost per failure under several launchers, and write docs/comparison.md and the chart in the READMEs.

SCHEMES is a comma-separated filter; the samples of the other schemes are kept. ROUNDS (default 1) is the number of jobs
per scheme, and MINUTES limits the whole run. Results are saved after each job. Logs, and samples that cannot be published
because the host was busy, go to reports/comparison.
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
from benchmarks.comparison.schemes import PATIENCE, SCHEMES, TIMEOUT_SECONDS
from benchmarks.comparison.workloads import SAVE_STEPS, SHARED
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, host_load
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.cluster.commands import localcluster
from tests.support.cluster.training_nodes import build_python_image

REPORTS = ROOT / "reports/comparison"


def list_schemes() -> list[str]:
    return os.environ["SCHEMES"].split(",") if os.environ.get("SCHEMES") else list(SCHEMES)


def measure(name: str, deadline: float, installed: controllers.Installation) -> Sample:
    """Run one job. A failure is recorded in the sample, so that the other schemes are still measured."""
    sample = Sample(
        scheme=name,
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        commit=get_commit(),
        machine=describe_machine(),
        timeout_seconds=TIMEOUT_SECONDS,
        save_steps=SAVE_STEPS,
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
    return sample


def publish(measured: Results) -> None:
    """Replace the published samples of the measured schemes, unless the measurement was disturbed."""
    (REPORTS / "samples.json").write_text(measured.model_dump_json(indent=1))
    if PATIENCE != 1:
        return
    try:
        host_load.require_undisturbed()
    except host_load.BusyHostError as error:
        print(error, file=sys.stderr)
        return
    names = {sample.scheme for sample in measured.samples}
    kept = [sample for sample in report.read_results().samples if sample.scheme not in names]
    report.write(Results(samples=kept + measured.samples))


def main() -> None:
    names = list_schemes()
    if unknown := set(names) - set(SCHEMES):
        sys.exit(f"SCHEMES contains {', '.join(sorted(unknown))}. Choose from {', '.join(SCHEMES)}.")
    deadline = time.monotonic() + 60 * float(os.environ.get("MINUTES", "inf"))
    REPORTS.mkdir(parents=True, exist_ok=True)
    measured = Results()
    with ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, SHARED, ignore_errors=True)
        cleanup.callback(localcluster, "up", "--nodes", "1")
        localcluster("up", "--nodes", "2")
        faults.start_second_node()
        build_python_image(faults.SECOND_NODE.name)
        install()
        installed = cleanup.enter_context(controllers.Installation())
        for name in names * int(os.environ.get("ROUNDS", "1")):
            if time.monotonic() > deadline:
                break
            print(f"{datetime.now():%H:%M:%S} {name}", flush=True)
            measured.samples.append(measure(name, deadline, installed))
            publish(measured)
    print(report.render_results(measured))
