"""The fault classes in docs/failures.md and the functions that inject them."""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from signal import Signals
from typing import Any, NamedTuple

from ciuic_api.chaos import Chaos
from ciuic_api.conditions import ConditionKind
from ciuic_operator.core.phase_timeouts import MIN_TIMEOUT_SECONDS
from ciuic_operator.planner.recovery.hang import UNATTRIBUTED_TIMEOUT_FACTOR
from tests.benchmarks.bench import KILL, WIPE, kubectl
from tests.benchmarks.fault_matrix.environments import (
    IMAGE,
    gpu_says,
    gpus_are_well,
    pretended_gpus,
    three_ranks,
    three_ranks_that_read,
    two_ranks,
    two_ranks_afresh,
    two_ranks_and_a_spare,
    two_ranks_apart,
    two_ranks_in_new_pods,
    two_ranks_of_an_image,
)
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import apart, image_gone, not_of_ports, ports_of
from tests.support.cluster.training_nodes import FIRST, OTHERS, training_nodes

RANK = 1
IN_THE_POD = """
import os, pathlib, signal, sys, time
from ciuic_trainer import chaos
from ciuic_trainer.ipc.progress import Phase, ProgressReader
folders = pathlib.Path('/tmp/ciuic').glob('attempt-*')
newest = max(folders, key=lambda folder: int(folder.name.partition('-')[2]))
record = ProgressReader(newest / f'progress-{int(sys.argv[2]):05d}')
until = time.monotonic() + 60
"""
HURT = f"""{IN_THE_POD}
before = now = Phase.STEP
while (before, now) != (Phase.DATA, Phase.STEP) and time.monotonic() < until:
    before, now = now, record.read().phase
now = time.time()
chaos.main(sys.argv[1:], os.environ)
print(now)
"""
"""This script injects a fault as a rank enters the step phase, since the data phase has a much longer timeout."""
STARVE = f"""{IN_THE_POD}
while time.monotonic() < until:
    seen = record.read()
    if seen.phase is Phase.DATA:
        os.kill(seen.pid, signal.SIGSTOP)
        time.sleep(0.001)
        if record.read().phase is Phase.DATA:
            break
        os.kill(seen.pid, signal.SIGCONT)
now = time.time()
chaos.main(sys.argv[1:], os.environ)
os.kill(seen.pid, signal.SIGCONT)
print(now)
"""
"""This script injects a fault during a rank's short data phase."""


class Blow(NamedTuple):
    at: float | None
    """The time of the injection, or None to measure from the rank's exit."""
    slot: int | None = RANK
    """The affected slot, or None if no single rank is at fault."""


@dataclass(frozen=True)
class Case:
    name: str
    what: str
    strike: Callable[[jobs.TrainingJob], Blow]
    site: Callable[[], AbstractContextManager[dict[str, Any]]]
    replaces: bool = False
    """Whether recovery must replace the pod."""
    after: Callable[[], object] = lambda: None
    told: ConditionKind | None = None
    """The expected condition, for faults that are reported without a restart."""
    restarts: int = 1
    """The expected number of restarts."""
    seen_within_seconds: float = 3.0
    """The target for the p95 detection time."""
    kills: bool = False
    """Whether the fault only kills a rank, in which case the next-step target applies."""
    waits: bool = False
    """Whether recovery waits for an unavailable resource, in which case no restart target applies."""


def holding(status: dict[str, Any]) -> dict[str, str]:
    """Return the messages of all true conditions, by type."""
    return {one["type"]: one["message"] for one in status["conditions"] if one["status"] == "True"}


def by_chaos(what: Chaos, slot: int | None = RANK) -> Callable[[jobs.TrainingJob], Blow]:
    return lambda job: Blow(float(job.execute(RANK, "python", "-c", HURT, what.value, str(RANK))), slot)


def starved(job: jobs.TrainingJob) -> Blow:
    return Blow(float(job.execute(RANK, "python", "-c", STARVE, Chaos.INPUT.value, str(RANK))))


def memory_taken(job: jobs.TrainingJob) -> Blow:
    by_chaos(Chaos.MEMORY)(job)
    return Blow(None)


def agent_killed(job: jobs.TrainingJob) -> Blow:
    agent = job.ranks(RANK).agent()
    now = time.time()
    os.kill(agent, Signals.SIGKILL)
    return Blow(now)


def pod_deleted(job: jobs.TrainingJob) -> Blow:
    now = time.time()
    job.delete_pod(RANK)
    return Blow(now)


def pod_deleted_beside_a_spare(job: jobs.TrainingJob) -> Blow:
    job.wait("the spare is ready", lambda status: status.get("spares") == "1/1")
    return pod_deleted(job)


def pod_evicted(job: jobs.TrainingJob) -> Blow:
    name = job.pod_name(RANK)
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": job.namespace}}
    now = time.time()
    kubectl("create", "--raw", f"/api/v1/namespaces/{job.namespace}/pods/{name}/eviction", "-f", "-", stdin=body)
    return Blow(now)


def node_lost(job: jobs.TrainingJob) -> Blow:
    """Stop a node other than the first one, which hosts S3 and the operator."""
    slot, node = next((slot, node) for slot, pod in job.pods().items() if (node := pod["spec"]["nodeName"]) != FIRST)
    now = time.time()
    localcluster("stop", node)
    return Blow(now, slot)


def nodes_back() -> None:
    for node in OTHERS:
        localcluster("start", node)
    kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=120s")


def killed_without_s3(job: jobs.TrainingJob) -> Blow:
    localcluster("stop", "s3")
    return by_chaos(Chaos.KILL)(job)


def killed_without_operator(job: jobs.TrainingJob) -> Blow:
    where = ("-n", "deepseekjob-system", "-l", "app.kubernetes.io/name=deepseekjob")
    kubectl("delete", "pod", *where, "--wait=false", "--grace-period=0", "--force")
    return by_chaos(Chaos.KILL)(job)


def killed_without_memory(job: jobs.TrainingJob) -> Blow:
    """Erase all snapshots and kill a rank, which forces a restore from S3."""
    job.wait_committed(1)
    job.execute(0, "python", "-c", WIPE)
    return Blow(float(job.execute(RANK, "python", "-c", KILL.replace("WIPE", WIPE))))


def killed_with_a_damaged_shard(job: jobs.TrainingJob) -> Blow:
    """Corrupt the newest checkpoint and force a restore. Training is paused so that no newer one appears."""
    step = (job.reach(0) // 10 + 1) * 10
    job.hold(step + 2)  # the checkpoint is written after its step is completed
    job.wait_committed(step)
    store = S3()
    store.alter_shard(job.namespace, store.manifests(job.namespace)[-1], RANK)
    return killed_without_memory(job)


def pods_apart(job: jobs.TrainingJob, *packets: str) -> Blow:
    attempt, pods = int(job.status()["attempt"]), job.pods()
    now = time.time()
    with apart(pods[0]["status"]["podIP"], pods[1]["status"]["podIP"], *packets):
        job.wait("a restart", lambda status: int(status["attempt"]) > attempt)
    return Blow(now, slot=None)


def only_ranks_apart(job: jobs.TrainingJob) -> Blow:
    """Block traffic between ranks but not between agents, which causes a hang without a suspect rank."""
    return pods_apart(job, *not_of_ports(port for slot in job.pods() for port in ports_of(job.ranks(slot).agent())))


def pod_deleted_without_image(job: jobs.TrainingJob) -> Blow:
    with image_gone(IMAGE):
        blow = pod_deleted(job)
        job.wait_reason("ImageUnavailable")
    return blow


def gpu_broken(job: jobs.TrainingJob) -> Blow:
    """Inject a permanent GPU fault, then kill the other pod's rank as a failed collective would."""
    now = time.time()
    gpu_says(job.pods()[RANK]["spec"]["nodeName"], "0 95")
    job.wait("the GPU fault is reported", lambda status: ConditionKind.GPU_FAULT in holding(status))
    job.signal_ranks(0)
    return Blow(now)


ENDS = {
    Chaos.KILL: "receives SIGKILL",
    Chaos.SEGFAULT: "receives SIGSEGV",
    Chaos.EXIT: "exits with code 1 and no output",
    Chaos.ERROR: "raises a Python exception",
}
HANGS = {
    Chaos.STOP: "receives SIGSTOP",
    Chaos.LOOP: "enters an infinite loop",
    Chaos.LOCK: "deadlocks",
    Chaos.GIL: "blocks in native code while holding the GIL",
    Chaos.INPUT: "blocks on a read during a step",
    Chaos.COLLECTIVE: "calls a mismatched collective",
}
CASES = (
    *(Case(what.value, f"a rank {words}", by_chaos(what), two_ranks, kills=True) for what, words in ENDS.items()),
    Case("memory", "a rank exceeds the container's memory limit", memory_taken, two_ranks, kills=True),
    Case("kill-without-memory", "SIGKILL with all snapshots lost", killed_without_memory, two_ranks, kills=True),
    Case(
        "s3-corrupt",
        "SIGKILL with all snapshots lost and a corrupt shard in the newest checkpoint",
        killed_with_a_damaged_shard,
        two_ranks,
        restarts=2,
    ),
    Case("agent", "an agent receives SIGKILL, which stops its container", agent_killed, two_ranks_in_new_pods),
    Case("delete-pod", "a pod is deleted", pod_deleted, two_ranks, replaces=True),
    Case("evict-pod", "a pod is evicted", pod_evicted, two_ranks, replaces=True),
    Case(
        "kill-without-s3",
        "SIGKILL during an S3 outage",
        killed_without_s3,
        two_ranks,
        after=lambda: localcluster("start", "s3"),
        kills=True,
    ),
    Case(
        "kill-without-operator",
        "SIGKILL just after the operator's pod is force-deleted",
        killed_without_operator,
        two_ranks,
        seen_within_seconds=15,
    ),
    Case(
        "nan",
        "the loss diverges permanently",
        by_chaos(Chaos.NAN, slot=None),
        two_ranks_afresh,
    ),
    Case("disk", "/dev/shm of a pod is full", by_chaos(Chaos.DISK), two_ranks, told=ConditionKind.RESOURCE_PRESSURE),
    Case(
        "spare",
        "a pod is deleted while a spare is ready",
        pod_deleted_beside_a_spare,
        two_ranks_and_a_spare,
        replaces=True,
    ),
    *(
        Case(what.value, f"a rank {words}", by_chaos(what), three_ranks, seen_within_seconds=MIN_TIMEOUT_SECONDS + 5)
        for what, words in HANGS.items()
    ),
    Case(
        "data",
        "a rank blocks on data loading, with `watchdog.timeouts.dataSeconds` set to 30",
        starved,
        three_ranks_that_read,
        seen_within_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "pods-apart",
        "network partition between two pods",
        pods_apart,
        two_ranks_apart,
        seen_within_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "ranks-apart",
        "traffic is blocked between ranks but not between agents",
        only_ranks_apart,
        two_ranks_apart,
        seen_within_seconds=UNATTRIBUTED_TIMEOUT_FACTOR * MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "image-gone",
        "a pod is deleted while its image is unavailable (`ImageUnavailable`)",
        pod_deleted_without_image,
        two_ranks_of_an_image,
        replaces=True,
        waits=True,
    ),
    Case(
        "gpu",
        "a GPU fails permanently (fake NVML) and a rank on another node exits",
        gpu_broken,
        pretended_gpus,
        replaces=True,
        after=gpus_are_well,
    ),
    Case("slow", "a straggler runs 20% of the time", by_chaos(Chaos.SLOW), two_ranks, told=ConditionKind.SLOW_RANK),
    Case(
        "lose-node",
        "a node loses power",
        node_lost,
        training_nodes,
        replaces=True,
        after=nodes_back,
        seen_within_seconds=20,
    ),
)
