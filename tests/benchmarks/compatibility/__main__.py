"""Take each example in deploy/examples/frameworks through a kill, a hang and a pod loss on the local cluster.

FRAMEWORKS is a comma-separated filter. Each run replaces its row in docs/custom-scripts/compatibility.md.
"""

import os
import re
import tempfile
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml

from localcluster.builds import IMAGES
from tests.benchmarks import environments
from tests.benchmarks.compatibility import inputs
from tests.benchmarks.fault_matrix.__main__ import install
from tests.benchmarks.recovery import kubectl
from tests.support import ROOT
from tests.support.benchmark_report import replace_row
from tests.support.cluster import jobs
from tests.support.cluster.jobs import TrainingJob

PAGE = ROOT / "docs/custom-scripts/compatibility.md"
EXAMPLES = "deploy/examples/frameworks"
STEPS, SAVE_STEPS = 200, 50
"""Every example trains and saves with these settings."""


@dataclass(frozen=True)
class Framework:
    name: str
    """The name of the package, the lock file and the example."""
    title: str
    python: str
    resume_pattern: str = r"global step (\d+)"
    """Matches the framework's own log line about resuming, and captures the step."""


FRAMEWORKS = (
    Framework("trl", "TRL, LoRA SFT", "3.11"),
    Framework("lightning", "Lightning, DDP", "3.9", r"Restored all states from .*step=(\d+)"),
    Framework("ms-swift", "ms-swift, LoRA SFT", "3.11"),
)


def set_step_timeout(job: TrainingJob, seconds: int) -> None:
    job.patch({"watchdog": {"timeouts": {"stepSeconds": seconds}}})


def pause_after_save(job: TrainingJob, step: int) -> None:
    """Stop rank 1 once both ranks have left the save of `step`, so that no later checkpoint is written."""
    job.ranks(1).reach(step + 2, "SIGSTOP", poll_seconds=0.1)


FAULTS: dict[str, Callable[[TrainingJob], Any]] = {
    "RankKilled": lambda job: job.reach(0, slot=1, signal="SIGKILL"),
    "Hang": lambda job: set_step_timeout(job, 5),
    "PodDeleted": lambda job: job.delete_pod(0, grace_seconds=1),
}
"""The action that causes each failure reason while rank 1 is stopped."""


def apply_example(framework: Framework, namespace: str, directory: Path) -> TrainingJob:
    """Apply an example with its own command, but with the local environment, model, dataset and S3 store."""
    *resources, job = yaml.safe_load_all((ROOT / EXAMPLES / f"{framework.name}.yaml").read_text())
    store = jobs.merge(jobs.checkpoint(namespace), {"everySteps": None, "memory": None})
    job["spec"] = jobs.merge(job["spec"], {"image": IMAGES["stock"].name, "checkpoint": store})
    pod = job["spec"]["podTemplate"]["spec"]
    environments.activate(pod, environments.install(framework.name, framework.python))
    environments.mount(pod, "inputs", directory)
    environments.set_variables(
        pod, MODEL=f"{directory}/model", DATASET=f"{directory}/dataset", HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1"
    )
    for resource in (jobs.SECRET, *resources, job):
        kubectl("apply", "-n", namespace, "-f", "-", stdin=resource)
    return TrainingJob(kubectl, namespace, job["metadata"]["name"], {})


def recover(job: TrainingJob, framework: Framework, count: int, reason: str) -> str:
    """Inject the job's `count`-th fault and check that the framework resumes from the latest checkpoint."""
    step = count * SAVE_STEPS
    job.wait_committed(step)
    FAULTS[reason](job)
    status = job.wait("the fault is detected", lambda status: status["restarts"]["total"] >= count)
    assert status["failureHistory"][-1]["reason"] == reason, status["failureHistory"][-1]
    set_step_timeout(job, 600)
    if step + SAVE_STEPS < STEPS:
        pause_after_save(job, step + SAVE_STEPS)
    else:
        job.wait_state("Complete")
    job.save_logs(pod := job.pod_name(0))
    assert re.findall(framework.resume_pattern, job.saved_logs[pod])[-1:] == [str(step)], job.saved_logs[pod]
    assert job.status()["restarts"]["total"] == count, job.describe()
    return f"resumed at step {step}"


def inject_faults(framework: Framework, directory: Path) -> Iterator[str]:
    """Yield the result of each fault, up to the first one that fails."""
    namespace = f"compat-{framework.name}-{uuid.uuid4().hex[:6]}"
    kubectl("create", "namespace", namespace)
    try:
        job = apply_example(framework, namespace, directory)
        set_step_timeout(job, 600)
        pause_after_save(job, SAVE_STEPS)
        for count, reason in enumerate(FAULTS, start=1):
            yield recover(job, framework, count, reason)
    except AssertionError as error:
        print(f"{framework.name} failed: {error}", flush=True)
        yield "failed"
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false")


def write_row(framework: Framework, results: list[str]) -> None:
    versions = [f"{name} {environments.read_version(framework.name, name)}" for name in (framework.name, "torch")]
    cells = [
        f"[{framework.title}](../../{EXAMPLES}/{framework.name}.yaml)",
        ", ".join([*versions, f"Python {framework.python}"]),
        *results,
        *["not run"] * (len(FAULTS) - len(results)),
        f"{datetime.now(UTC):%Y-%m-%d}" if results else "",
    ]
    replace_row(PAGE, cells)


def check_framework(framework: Framework) -> bool:
    """Run one framework, record its results and return whether it recovered from every fault."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        inputs.write_model(Path(directory, "model"))
        inputs.write_dataset(Path(directory, "dataset"))
        results = list(inject_faults(framework, Path(directory)))
    print(framework.name, results, flush=True)
    write_row(framework, results)
    return "failed" not in results


def main() -> None:
    known = {framework.name: framework for framework in FRAMEWORKS}
    names = os.environ.get("FRAMEWORKS", ",".join(known)).split(",")
    if not known.keys() >= set(names):
        raise SystemExit(f"FRAMEWORKS={','.join(names)} has an unknown name. Choose from {', '.join(known)}.")
    install()
    failed = [name for name in names if not check_framework(known[name])]
    if failed:
        raise SystemExit(f"These frameworks did not recover: {', '.join(failed)}. See the output above.")
