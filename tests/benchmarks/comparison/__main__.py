"""Compare recovery from a killed rank across launchers and write docs/comparison.md.

This needs the local cluster with both images. Each of the ROUNDS rounds (default 5) measures every launcher, so changes
in machine speed affect all of them equally. SCHEMES is a comma-separated filter; the other rows stay as they are.
"""

import os
import re
import shutil
import signal
import statistics
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import yaml
from rich.progress import Progress

from localcluster import binaries
from localcluster.layout import Layout
from tests.benchmarks import environments
from tests.benchmarks.comparison import baselines
from tests.benchmarks.fault_matrix import __main__
from tests.benchmarks.recovery import kubectl
from tests.support import ROOT
from tests.support.benchmark_report import describe_machine, get_commit, replace_row
from tests.support.cluster import jobs

HERE = Path(__file__).parent
TABLE = ROOT / "docs" / "comparison.md"
SHARED = Path("/var/tmp/deepseekjob-comparison")
ROUNDS = int(os.environ.get("ROUNDS", "5"))
STEPS_BEFORE = 13
"""The rank is killed after this step, when two checkpoints exist and none is being written."""
START_SECONDS, RECOVERY_TIMEOUT_SECONDS = 180.0, 180.0
SCHEMES = {
    "deepseekjob": "**DeepSeekJob**, ranks started by fork",
    "deepseekjob-exec": "**DeepSeekJob**, ranks started by exec (`prefork: Never`)",
    "torchrun": "torchrun, c10d rendezvous, default settings",
    "torchrun-own-store": "torchrun with `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`",
    "job": "batch/v1 Job with a pod failure policy",
    "jobset-recreate": "JobSet 0.12, `Recreate`",
    "jobset-in-place": "JobSet 0.12, `InPlaceRestart` (alpha)",
    "trainjob": "Kubeflow Trainer 2.2, torch runtime",
    "dlrover-run": "DLRover `dlrover-run --standalone`, one pod",
    "ft-launcher": "NVRx `ft_launcher`",
}
NEED_CONTROLLERS = {"jobset-recreate", "jobset-in-place", "trainjob"}
NEED_ENVIRONMENT = {"dlrover-run", "ft-launcher"}
"""These launchers are not in the image. Each has a lock file in requirements/third-party."""


@dataclass(frozen=True)
class Step:
    at: float
    process_started_at: float
    """The start time of the process that completed the step."""
    number: int


@dataclass(frozen=True)
class Recovery:
    seconds: float | None
    """The time from SIGKILL to the next completed step, or None if recovery timed out."""
    lost_steps: int = 0


def steps(scheme: str) -> list[Step]:
    try:
        lines = (SHARED / scheme / "steps").read_text().splitlines()
    except OSError:
        return []
    return [Step(float(at), int(started_ns) / 1e9, int(number)) for at, started_ns, number in map(str.split, lines)]


def load_manifest(scheme: str) -> str:
    """Return a launcher's manifest. A launcher that the image lacks is installed on the host and mounted."""
    resources = list(yaml.safe_load_all((HERE / "manifests" / f"{scheme}.yaml").read_text()))
    if scheme in NEED_ENVIRONMENT:
        pod = resources[-1]["spec"]["template"]["spec"]
        environments.activate(pod, environments.install(scheme))
        pod["securityContext"] = {"runAsUser": 0}  # The environment is mounted below root's home directory.
        # The script still uses the image's libraries, including DeepSpeed's precompiled ops.
        environments.set_variables(pod, PYTHONPATH="/opt/ciuic/venv/lib/python3.11/site-packages")
    return yaml.safe_dump_all(resources)


def measure(scheme: str, namespace: str) -> Recovery:
    """Measure one recovery in a new job, so that no backoff from earlier failures applies."""
    shutil.rmtree(SHARED / scheme, ignore_errors=True)
    (SHARED / scheme).mkdir(parents=True)
    (SHARED / scheme).chmod(0o777)  # The image does not run as root.
    manifest = load_manifest(scheme)
    kubectl("apply", "-n", namespace, "-f", "-", stdin=manifest)
    try:
        jobs.wait_until(
            f"{scheme} completes {STEPS_BEFORE} steps",
            lambda: len(steps(scheme)) >= STEPS_BEFORE,
            lambda: describe(namespace),
            START_SECONDS,
        )
        killed = kill(rank=1)
        before = steps(scheme)[-1].number
        try:
            after = jobs.wait_until(
                "a step",
                lambda: [step for step in steps(scheme) if step.process_started_at > killed],
                seconds=RECOVERY_TIMEOUT_SECONDS,
            )
        except jobs.Timeout:
            return Recovery(None)
        return Recovery(after[0].at - killed, before - after[0].number + 1)
    finally:
        kubectl(
            "delete", "-n", namespace, "-f", "-", "--cascade=foreground", "--timeout=120s", stdin=manifest, check=False
        )
        jobs.wait_until("the pods are gone", lambda: not pods(namespace), lambda: describe(namespace))


def kill(rank: int) -> float:
    """Send SIGKILL to a rank from the host and return the time of the signal."""
    named = [path for path in Path("/proc").glob("[0-9]*/comm") if _read(path) == f"baseline-{rank}"]
    (process,) = {int(path.parent.name) for path in named}
    now = time.time()
    os.kill(process, signal.SIGKILL)
    return now


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def pods(namespace: str) -> str:
    return str(kubectl("get", "pods", "-n", namespace, "-o", "name").stdout)


def describe(namespace: str) -> str:
    listed = kubectl("get", "pods", "-n", namespace, "-o", "wide").stdout
    logs = [kubectl("logs", "-n", namespace, pod, "--tail=15", check=False).stdout for pod in pods(namespace).split()]
    return "\n".join((listed, *logs))


def never_recovers(samples: list[Recovery]) -> bool:
    """Return whether the first two measurements both timed out."""
    return len(samples) == 2 and all(recovery.seconds is None for recovery in samples)


def write_row(scheme: str, samples: list[Recovery]) -> None:
    seconds = sorted(recovery.seconds for recovery in samples if recovery.seconds is not None)
    failed = len(samples) - len(seconds)
    count = f"{len(samples)} ({failed} not recovered)" if failed else str(len(samples))
    results = ["does not recover", "", "", ""]
    if seconds:
        results = [f"{value:.1f}" for value in (statistics.median(seconds), seconds[0], seconds[-1])]
        results.append(str(max(recovery.lost_steps for recovery in samples)))
    replace_row(TABLE, [SCHEMES[scheme], count, *results, f"{datetime.now(UTC):%Y-%m-%d}, {get_commit()}"])
    TABLE.write_text(re.sub(r"\d+ cores \(.*, Linux \S+(?=\.$)", describe_machine(), TABLE.read_text(), flags=re.M))


def main() -> None:
    wanted = os.environ["SCHEMES"].split(",") if os.environ.get("SCHEMES") else list(SCHEMES)
    if "jobset-in-place" in wanted and binaries.select_cluster_version(Layout.from_environment()) == "1.31":
        raise SystemExit(
            "jobset-in-place needs container restart rules (Kubernetes 1.34 or later). Omit it from SCHEMES, or run "
            "`python3 deploy/localcluster down --purge` and then `make demo`."
        )
    __main__.install()
    if NEED_CONTROLLERS.intersection(wanted):
        baselines.install()
    namespace = f"comparison-{uuid.uuid4().hex[:8]}"
    kubectl("create", "namespace", namespace)
    kubectl("create", "configmap", "baseline", "-n", namespace, f"--from-file={HERE / 'train.py'}")
    results: dict[str, list[Recovery]] = {scheme: [] for scheme in wanted}
    try:
        with Progress() as progress:
            task = progress.add_task("", total=ROUNDS * len(wanted))
            for _ in range(ROUNDS):
                for scheme in wanted:
                    progress.update(task, description=scheme, advance=1)
                    if never_recovers(results[scheme]):
                        continue
                    results[scheme].append(measure(scheme, namespace))
                    progress.console.print(scheme, results[scheme][-1])
                    write_row(scheme, results[scheme])
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false", check=False)
        if NEED_CONTROLLERS.intersection(wanted):
            baselines.remove()
        shutil.rmtree(SHARED, ignore_errors=True)
    print(TABLE.read_text())
