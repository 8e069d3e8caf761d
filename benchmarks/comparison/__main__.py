"""Measure recoveries and saves under several launchers, and write docs/measurements/comparison.md.

SCHEMES is a comma-separated list. The run adds jobs until each scheme has a complete sample at each offset, and
publishes after each job, so it continues where an earlier run has stopped. Samples from another kind of host are
dropped, and those of DeepSeekJob once its code has changed. MINUTES limits the whole run. All samples and logs also go
to reports/comparison.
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
from benchmarks.comparison.schemes import PATIENCE, SCHEMES
from benchmarks.comparison.workloads import OFFSETS, SHARED
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, host_load
from tests.support.benchmark_report import describe_machine, get_code_hash, get_commit
from tests.support.cluster.commands import localcluster
from tests.support.cluster.training_nodes import build_python_image

REPORTS = ROOT / "reports/comparison"


def list_schemes() -> list[str]:
    return os.environ["SCHEMES"].split(",") if os.environ.get("SCHEMES") else list(SCHEMES)


def measure(name: str, offset_steps: int, deadline: float, installed: controllers.Installation) -> Sample:
    """Run one job. A failure is recorded in the sample, so that the other schemes are still measured."""
    sample = Sample(
        scheme=name,
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        commit=get_commit(),
        code_hash=get_code_hash(),
        machine=describe_machine(),
        offset_steps=offset_steps,
    )
    try:
        for controller in SCHEMES[name].controllers:
            installed.require(controller)
        faults.measure_scheme(SCHEMES[name], sample, deadline, REPORTS / f"{name}.log")
    except Exception as error:  # noqa: BLE001 - the run is unattended
        traceback.print_exc()
        if isinstance(error, subprocess.CalledProcessError):
            print(error.stderr, file=sys.stderr)
        sample.error = str(error) if isinstance(error, TimeoutError) else f"the benchmark raised {type(error).__name__}"
    with (REPORTS / "samples.jsonl").open("a") as file:
        print(sample.model_dump_json(), file=file)
    return sample


def select_current_samples(samples: list[Sample], machine: str, code_hash: str) -> list[Sample]:
    """Return the samples that can be compared with new ones."""
    current = []
    for sample in samples:
        has_old_code = sample.scheme in report.OUR_SCHEMES and sample.code_hash != code_hash
        if sample.machine == machine and not has_old_code:
            current.append(sample)
    return current


def add_sample(samples: list[Sample], new: Sample) -> list[Sample]:
    """Replace an incomplete sample, so that no offset counts twice."""
    return [*(old for old in samples if (old.scheme, old.offset_steps) != (new.scheme, new.offset_steps)), new]


def is_measured(samples: list[Sample], scheme: str, offset_steps: int) -> bool:
    return any((old.scheme, old.offset_steps, old.error) == (scheme, offset_steps, None) for old in samples)


def plan_jobs(names: list[str]) -> list[tuple[str, int]]:
    """Return the schemes in turns, with their offsets. A second pass repeats jobs that were disturbed or incomplete."""
    return 2 * [(name, offset_steps) for offset_steps in OFFSETS for name in names]


def main() -> None:
    names = list_schemes()
    if unknown := set(names) - set(SCHEMES):
        sys.exit(f"SCHEMES contains {', '.join(sorted(unknown))}. Choose from {', '.join(SCHEMES)}.")
    deadline = time.monotonic() + 60 * float(os.environ.get("MINUTES", "inf"))
    REPORTS.mkdir(parents=True, exist_ok=True)
    is_published = PATIENCE == 1
    recorded = report.read_results().samples if is_published else []
    samples = select_current_samples(recorded, describe_machine(), get_code_hash())
    with ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, SHARED, ignore_errors=True)
        cleanup.callback(localcluster, "up", "--nodes", "1")
        localcluster("up", "--nodes", "2")
        faults.start_second_node()
        build_python_image(faults.SECOND_NODE.name)
        install()
        installed = cleanup.enter_context(controllers.Installation())
        for name, offset_steps in plan_jobs(names):
            if time.monotonic() > deadline or is_measured(samples, name, offset_steps):
                continue
            print(f"{datetime.now():%H:%M:%S} {name}, {offset_steps} steps after a save", flush=True)
            host_load.take_disturbance()
            sample = measure(name, offset_steps, deadline, installed)
            if load := host_load.take_disturbance():
                print(f"This job is not recorded, because {load}.", flush=True)
            elif time.monotonic() < deadline or sample.error is None:
                samples = add_sample(samples, sample)
                if is_published:
                    report.write(samples)
    host_load.take_disturbance()  # Each job has been judged by itself.
    print(report.render_measurements(Results(rates=report.read_rates(), samples=samples)))
