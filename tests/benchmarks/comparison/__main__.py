"""Compare recovery from a killed rank across launchers and write docs/comparison.md.

This needs the local cluster with both images. Each of the ROUNDS rounds (default 5) measures every launcher, so changes
in machine speed affect all of them equally.
"""

import os
import shutil
import signal
import statistics
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from rich.progress import Progress

from localcluster import binaries
from localcluster.layout import Layout
from tests.benchmarks.bench import kubectl
from tests.benchmarks.comparison import baselines
from tests.benchmarks.fault_matrix import __main__
from tests.support import ROOT
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.cluster import jobs

HERE = Path(__file__).parent
TABLE = ROOT / "docs" / "comparison.md"
SHARED = Path("/var/tmp/deepseekjob-comparison")
ROUNDS = int(os.environ.get("ROUNDS", "5"))
STEPS_BEFORE = 13
"""The rank is killed after this step, when two checkpoints exist and none is being written."""
START_SECONDS, RECOVERY_TIMEOUT_SECONDS = 180.0, 180.0
SCHEMES = {
    "deepseekjob": "**DeepSeekJob**, `command`",
    "torchrun": "torchrun, c10d rendezvous, default settings",
    "torchrun-own-store": "torchrun with `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`",
    "job": "batch/v1 Job with a pod failure policy",
    "jobset-recreate": "JobSet 0.12, `Recreate`",
    "jobset-in-place": "JobSet 0.12, `InPlaceRestart` (alpha)",
    "trainjob": "Kubeflow Trainer 2.2, torch runtime",
}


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


def measure(scheme: str, namespace: str) -> Recovery:
    """Measure one recovery in a new job, so that no backoff from earlier failures applies."""
    shutil.rmtree(SHARED / scheme, ignore_errors=True)
    manifest = str(HERE / "manifests" / f"{scheme}.yaml")
    kubectl("apply", "-n", namespace, "-f", manifest)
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
        kubectl("delete", "-n", namespace, "-f", manifest, "--cascade=foreground", "--timeout=120s", check=False)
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


def report(results: dict[str, list[Recovery]]) -> str:
    ours = statistics.median(recovery.seconds or RECOVERY_TIMEOUT_SECONDS for recovery in results["deepseekjob"])
    rows = [row(SCHEMES[scheme], samples, ours) for scheme, samples in results.items()]
    return f"""# Comparison

Measured with `make comparison` on {datetime.now(UTC):%Y-%m-%d}, commit {get_commit()}.
One machine without a GPU ran the cluster and both ranks: {describe_machine()}.

The table shows the time from killing one of two ranks with SIGKILL to the next completed step. Every launcher uses the
same image and [script](../tests/benchmarks/comparison/train.py), a plain DeepSpeed ZeRO-3 loop that saves to a shared
directory every 5 steps. The [manifests](../tests/benchmarks/comparison/manifests) follow each launcher's documentation.
Each measurement uses a new job, and the launchers take turns.

| launcher | n | seconds, p50 | min | max | max lost steps | p50 relative to DeepSeekJob |
| --- | --- | --- | --- | --- | --- | --- |
{chr(10).join(rows)}

A launcher that completes no step within {RECOVERY_TIMEOUT_SECONDS:.0f} s counts as not recovered. The built-in trainer loses
fewer steps because it keeps snapshots in memory. See [failures.md](failures.md) and [benchmarks.md](benchmarks.md).
"""


def row(name: str, samples: list[Recovery], ours: float) -> str:
    seconds = sorted(recovery.seconds for recovery in samples if recovery.seconds is not None)
    failed = len(samples) - len(seconds)
    if not seconds:
        return f"| {name} | {len(samples)} | does not recover | | | | |"
    median = statistics.median(seconds)
    note = f" ({failed} not recovered)" if failed else ""
    lost = max(recovery.lost_steps for recovery in samples)
    return (
        f"| {name} | {len(samples)}{note} | {median:.1f} | {seconds[0]:.1f} | {seconds[-1]:.1f} | {lost} |"
        f" {median / ours:.1f} times |"
    )


def main() -> None:
    wanted = os.environ["SCHEMES"].split(",") if os.environ.get("SCHEMES") else list(SCHEMES)
    if "jobset-in-place" in wanted and binaries.select_cluster_version(Layout.from_environment()) != "newest":
        raise SystemExit(
            "jobset-in-place needs container restart rules (Kubernetes 1.35 or later). Omit it from SCHEMES, or run "
            "`python3 deploy/localcluster down --purge` and then `DEEPSEEKJOB_KUBERNETES=newest make demo`."
        )
    __main__.install()
    baselines.install()
    namespace = f"comparison-{uuid.uuid4().hex[:8]}"
    kubectl("create", "namespace", namespace)
    kubectl("create", "configmap", "baseline", "-n", namespace, f"--from-file={HERE / 'train.py'}")
    is_whole = len(wanted) == len(SCHEMES)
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
                if is_whole:  # Save after each round in case the run is interrupted.
                    TABLE.write_text(report(results))
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false", check=False)
        baselines.remove()
        shutil.rmtree(SHARED, ignore_errors=True)
    if is_whole:
        print(TABLE.read_text())


if __name__ == "__main__":
    main()
