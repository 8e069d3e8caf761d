"""The classes of failure in docs/failures.md, and how each is brought about. Used by `make failures`."""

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
"""In the rank's pod, when it has its samples and begins to compute: a rank that waits for data has ten minutes. The time is
taken after the interpreter has started."""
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
"""While it reads them, which takes a moment."""


class Blow(NamedTuple):
    at: float | None
    """When it fell; None: when the rank ended of it."""
    slot: int | None = RANK
    """None: no rank is to blame."""


@dataclass(frozen=True)
class Case:
    name: str
    what: str
    strike: Callable[[jobs.TrainingJob], Blow]
    site: Callable[[], AbstractContextManager[dict[str, Any]]]
    replaces: bool = False
    """The pod has to be made anew."""
    after: Callable[[], object] = lambda: None
    told: ConditionKind | None = None
    """Nothing is restarted for it."""
    restarts: int = 1
    """That are right. The last of them brings the ranks back."""
    seen_within_seconds: float = 3.0
    """The target, for the 95th percentile."""
    kills: bool = False
    """Only a rank of the tiny model ends: then there is a target for the next step, too."""
    waits: bool = False
    """For what is away: there is no target for the ranks to run again."""


def holding(status: dict[str, Any]) -> dict[str, str]:
    """Conditions that are True, with their messages."""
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
    """Not the first one, on which the store and the operator are."""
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
    """All copies there are emptied: the shards come from S3."""
    job.wait_committed(1)
    job.execute(0, "python", "-c", WIPE)
    return Blow(float(job.execute(RANK, "python", "-c", KILL.replace("WIPE", WIPE))))


def killed_with_a_damaged_shard(job: jobs.TrainingJob) -> Blow:
    """In the newest checkpoint. All ranks stand still meanwhile, or a newer one would come."""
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
    """All of them wait in the same collective, and their agents hear each other: nobody stands out."""
    return pods_apart(job, *not_of_ports(port for slot in job.pods() for port in ports_of(job.ranks(slot).agent())))


def pod_deleted_without_image(job: jobs.TrainingJob) -> Blow:
    with image_gone(IMAGE):
        blow = pod_deleted(job)
        job.wait_reason("ImageUnavailable")
    return blow


def gpu_broken(job: jobs.TrainingJob) -> Blow:
    """And stays so: its node has to be left. The rank of the other pod ends of it first, as may be where both are in a
    collective; here as soon as the GPU is told."""
    now = time.time()
    gpu_says(job.pods()[RANK]["spec"]["nodeName"], "0 95")
    job.wait("the GPU is told", lambda status: ConditionKind.GPU_FAULT in holding(status))
    job.signal_ranks(0)
    return Blow(now)


ENDS = {
    Chaos.KILL: "SIGKILL",
    Chaos.SEGFAULT: "SIGSEGV",
    Chaos.EXIT: "exit code 1 without a word",
    Chaos.ERROR: "a Python exception",
}
HANGS = {
    Chaos.STOP: "SIGSTOP: lives and does nothing",
    Chaos.LOOP: "an endless loop",
    Chaos.LOCK: "a deadlock",
    Chaos.GIL: "a native wait that keeps the interpreter's lock",
    Chaos.INPUT: "a read that never ends, within a step",
    Chaos.COLLECTIVE: "a collective that nobody else is in",
}
CASES = (
    *(Case(what.value, f"a rank: {words}", by_chaos(what), two_ranks, kills=True) for what, words in ENDS.items()),
    Case("memory", "a rank: takes all of its container's memory", memory_taken, two_ranks, kills=True),
    Case("kill-without-memory", "SIGKILL, and no copy in memory is left", killed_without_memory, two_ranks, kills=True),
    Case(
        "s3-corrupt",
        "SIGKILL, no copy in memory is left, and a shard of the newest checkpoint in S3 is damaged",
        killed_with_a_damaged_shard,
        two_ranks,
        restarts=2,
    ),
    Case("agent", "a pod's agent: SIGKILL, and its container ends with it", agent_killed, two_ranks_in_new_pods),
    Case("delete-pod", "a pod is deleted", pod_deleted, two_ranks, replaces=True),
    Case("evict-pod", "a pod is evicted", pod_evicted, two_ranks, replaces=True),
    Case(
        "kill-without-s3",
        "SIGKILL while S3 is away",
        killed_without_s3,
        two_ranks,
        after=lambda: localcluster("start", "s3"),
        kills=True,
    ),
    Case(
        "kill-without-operator",
        "SIGKILL just after the operator's pod was deleted by force",
        killed_without_operator,
        two_ranks,
        seen_within_seconds=15,
    ),
    Case(
        "nan",
        "the model's numbers go wrong for good",
        by_chaos(Chaos.NAN, slot=None),
        two_ranks_afresh,
    ),
    Case("disk", "/dev/shm of a pod is full", by_chaos(Chaos.DISK), two_ranks, told=ConditionKind.RESOURCE_PRESSURE),
    Case("spare", "a pod is deleted beside a spare", pod_deleted_beside_a_spare, two_ranks_and_a_spare, replaces=True),
    *(
        Case(what.value, f"a rank: {words}", by_chaos(what), three_ranks, seen_within_seconds=MIN_TIMEOUT_SECONDS + 5)
        for what, words in HANGS.items()
    ),
    Case(
        "data",
        "a rank: waits for samples that never come, where `watchdog.timeouts.dataSeconds` is 30 s",
        starved,
        three_ranks_that_read,
        seen_within_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "pods-apart",
        "two pods do not reach each other",
        pods_apart,
        two_ranks_apart,
        seen_within_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "ranks-apart",
        "what ranks send each other does not arrive, and their pods reach each other",
        only_ranks_apart,
        two_ranks_apart,
        seen_within_seconds=UNATTRIBUTED_TIMEOUT_FACTOR * MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "image-gone",
        "a pod is deleted while its image is gone: `ImageUnavailable` until it is back",
        pod_deleted_without_image,
        two_ranks_of_an_image,
        replaces=True,
        waits=True,
    ),
    Case(
        "gpu",
        "a GPU breaks for good (a played NVML), and a rank elsewhere ends of it",
        gpu_broken,
        pretended_gpus,
        replaces=True,
        after=gpus_are_well,
    ),
    Case("slow", "a rank: works a fifth of the time", by_chaos(Chaos.SLOW), two_ranks, told=ConditionKind.SLOW_RANK),
    Case(
        "lose-node",
        "a node's power is cut",
        node_lost,
        training_nodes,
        replaces=True,
        after=nodes_back,
        seen_within_seconds=20,
    ),
)
