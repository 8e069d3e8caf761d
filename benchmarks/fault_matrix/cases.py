"""The fault classes in docs/measurements/failures.md and the functions that inject them."""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from signal import Signals
from typing import Any, NamedTuple

from benchmarks.cluster import KILL, WIPE, kubectl
from benchmarks.fault_matrix.environments import (
    IMAGE,
    fake_gpus,
    reset_gpus,
    set_gpu_response,
    simulated_gpus_with_node_faults,
    simulated_gpus_without_a_free_node,
    three_ranks,
    three_ranks_with_data_timeout,
    two_ranks,
    two_ranks_and_a_spare,
    two_ranks_for_partitions,
    two_ranks_for_rollbacks,
    two_ranks_in_new_pods,
    two_ranks_with_removable_image,
)
from ciuic.protocol.chaos import Chaos
from ciuic_api.names import AGENT_PYTHON
from ciuic_api.reasons import Reason
from ciuic_api.status.problems import JobWarning
from ciuic_operator.model.phase_timeouts import MIN_TIMEOUT_SECONDS
from ciuic_operator.watchdog.hang_detection import UNATTRIBUTED_TIMEOUT_FACTOR
from tests.support.cluster import gpu_nodes, jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import exclude_ports, image_unavailable, list_listening_ports, partition_pods
from tests.support.cluster.training_nodes import FIRST_NODE, OTHER_NODES, training_nodes

RANK = 1
GPU_FAULT_RESTARTS = 2
"""A running rank does not notice these faults, so the restart after its death reveals them."""
SCRIPT_PRELUDE = """
import os, pathlib, signal, sys, time
from ciuic_agent import chaos
from ciuic.ipc.progress import Phase, ProgressReader
directories = pathlib.Path('/tmp/ciuic').glob('attempt-*')
newest = max(directories, key=lambda directory: int(directory.name.partition('-')[2]))
record = ProgressReader(newest / f'progress-{int(sys.argv[2]):05d}')
until = time.monotonic() + 60
"""
INJECT_IN_STEP = f"""{SCRIPT_PRELUDE}
before = now = Phase.STEP
while (before, now) != (Phase.DATA, Phase.STEP) and time.monotonic() < until:
    before, now = now, record.read().phase
now = time.time()
chaos.main(sys.argv[1:], os.environ)
print(now)
"""
"""This script injects a fault as a rank enters the step phase, since the data phase has a much longer timeout."""
INJECT_IN_DATA = f"""{SCRIPT_PRELUDE}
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


class InjectedFault(NamedTuple):
    at: float | None
    """The time of the injection, or None to measure from the rank's exit."""
    slot: int | None = RANK
    """The affected slot, or None if no single rank is at fault."""


@dataclass(frozen=True)
class Case:
    name: str
    description: str
    inject: Callable[[jobs.TrainingJob], InjectedFault]
    environment: Callable[[], AbstractContextManager[dict[str, Any]]]
    replaces: bool = False
    """Whether recovery must replace the pod."""
    after: Callable[[], object] = lambda: None
    warning: Reason | None = None
    """The expected warning, for faults that are reported without a restart."""
    restarts: int = 1
    """The expected number of restarts."""
    detection_target_seconds: float = 3.0
    """The target for the p95 detection time."""
    kills: bool = False
    """Whether the fault only kills a rank, in which case the next-step target applies."""
    waits: bool = False
    """Whether recovery waits for an unavailable resource, in which case no restart target applies."""


def get_warnings(status: dict[str, Any]) -> dict[str, str]:
    """Return the cause, location and remedy of each warning, by reason."""
    return {item["reason"]: JobWarning.model_validate(item).describe() for item in status.get("warnings", ())}


def make_injector(action: Chaos, slot: int | None = RANK) -> Callable[[jobs.TrainingJob], InjectedFault]:
    return lambda job: InjectedFault(
        float(job.execute(RANK, AGENT_PYTHON, "-c", INJECT_IN_STEP, action.value, str(RANK))), slot
    )


def block_data_loading(job: jobs.TrainingJob) -> InjectedFault:
    return InjectedFault(float(job.execute(RANK, AGENT_PYTHON, "-c", INJECT_IN_DATA, Chaos.INPUT.value, str(RANK))))


def exhaust_memory(job: jobs.TrainingJob) -> InjectedFault:
    make_injector(Chaos.MEMORY)(job)
    return InjectedFault(None)


def agent_killed(job: jobs.TrainingJob) -> InjectedFault:
    agent = job.ranks(RANK).agent()
    now = time.time()
    os.kill(agent, Signals.SIGKILL)
    return InjectedFault(now)


def pod_deleted(job: jobs.TrainingJob) -> InjectedFault:
    now = time.time()
    job.delete_pod(RANK)
    return InjectedFault(now)


def pod_deleted_with_spare(job: jobs.TrainingJob) -> InjectedFault:
    job.wait("the spare is ready", lambda status: status.get("readySpares") == 1)
    return pod_deleted(job)


def pod_evicted(job: jobs.TrainingJob) -> InjectedFault:
    name = job.pod_name(RANK)
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": job.namespace}}
    now = time.time()
    kubectl("create", "--raw", f"/api/v1/namespaces/{job.namespace}/pods/{name}/eviction", "-f", "-", stdin=body)
    return InjectedFault(now)


def node_lost(job: jobs.TrainingJob) -> InjectedFault:
    """Stop a node other than the first one, which hosts S3 and the operator."""
    slot, node = next(
        (slot, node) for slot, pod in job.pods().items() if (node := pod["spec"]["nodeName"]) != FIRST_NODE
    )
    now = time.time()
    localcluster("stop", node)
    return InjectedFault(now, slot)


def restart_nodes() -> None:
    for node in OTHER_NODES:
        localcluster("start", node)
    kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=120s")


def killed_without_s3(job: jobs.TrainingJob) -> InjectedFault:
    localcluster("stop", "s3")
    return make_injector(Chaos.KILL)(job)


def killed_without_operator(job: jobs.TrainingJob) -> InjectedFault:
    where = ("-n", "deepseekjob-system", "-l", "app.kubernetes.io/name=deepseekjob")
    kubectl("delete", "pod", *where, "--wait=false", "--grace-period=0", "--force")
    return make_injector(Chaos.KILL)(job)


def killed_without_memory(job: jobs.TrainingJob) -> InjectedFault:
    """Erase all snapshots and kill a rank, which forces a restore from S3."""
    job.wait_committed(1)
    job.execute(0, "python", "-c", WIPE)
    return InjectedFault(float(job.execute(RANK, "python", "-c", KILL.replace("WIPE", WIPE))))


def killed_with_a_damaged_shard(job: jobs.TrainingJob) -> InjectedFault:
    """Corrupt the newest checkpoint and force a restore. Training is paused so that no newer one appears."""
    step = (job.reach(0) // 10 + 1) * 10
    job.pause_ranks(step + 2)  # the checkpoint is written after its step is completed
    job.wait_committed(step)
    store = S3()
    store.corrupt_shard(job.namespace, store.manifests(job.namespace)[-1], RANK)
    return killed_without_memory(job)


def pods_partitioned(job: jobs.TrainingJob, *packets: str) -> InjectedFault:
    attempt = int(job.status()["attempt"])
    pods = job.pods()
    now = time.time()
    with partition_pods(pods[0]["status"]["podIP"], pods[1]["status"]["podIP"], *packets):
        job.wait("a restart", lambda status: int(status["attempt"]) > attempt)
    return InjectedFault(now, slot=None)


def ranks_partitioned(job: jobs.TrainingJob) -> InjectedFault:
    """Block traffic between ranks but not between agents, which causes a hang without a suspect rank."""
    return pods_partitioned(
        job, *exclude_ports(port for slot in job.pods() for port in list_listening_ports(job.ranks(slot).agent()))
    )


def pod_deleted_without_image(job: jobs.TrainingJob) -> InjectedFault:
    with image_unavailable(IMAGE):
        fault = pod_deleted(job)
        job.wait_reason("ImageUnavailable")
    return fault


def gpu_broken(job: jobs.TrainingJob) -> InjectedFault:
    """Inject a permanent GPU fault, then kill the other pod's rank as a failed collective would."""
    now = time.time()
    set_gpu_response(job.pods()[RANK]["spec"]["nodeName"], "0 95")
    job.wait("the GPU fault is reported", lambda status: Reason.GPU_FAULT in get_warnings(status))
    job.signal_ranks(0)
    return InjectedFault(now)


def make_gpu_injector(inject: Callable[[jobs.TrainingJob, int], None]) -> Callable[[jobs.TrainingJob], InjectedFault]:
    def run(job: jobs.TrainingJob) -> InjectedFault:
        job.wait_committed(1)
        now = time.time()
        inject(job, RANK)
        return InjectedFault(now)

    return run


CRASHES = {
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
    *(
        Case(action.value, f"a rank {description}", make_injector(action), two_ranks, kills=True)
        for action, description in CRASHES.items()
    ),
    Case("memory", "a rank exceeds the container's memory limit", exhaust_memory, two_ranks, kills=True),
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
        detection_target_seconds=15,
    ),
    Case(
        "nan",
        "the loss diverges permanently",
        make_injector(Chaos.NAN, slot=None),
        two_ranks_for_rollbacks,
    ),
    Case(
        "disk",
        "/dev/shm of a pod is full",
        make_injector(Chaos.DISK),
        two_ranks,
        warning=Reason.RESOURCE_PRESSURE,
    ),
    Case(
        "spare",
        "a pod is deleted while a spare is ready",
        pod_deleted_with_spare,
        two_ranks_and_a_spare,
        replaces=True,
    ),
    *(
        Case(
            action.value,
            f"a rank {description}",
            make_injector(action),
            three_ranks,
            detection_target_seconds=MIN_TIMEOUT_SECONDS + 5,
        )
        for action, description in HANGS.items()
    ),
    Case(
        "data",
        "a rank blocks on data loading, with `watchdog.timeouts.dataSeconds` set to 30",
        block_data_loading,
        three_ranks_with_data_timeout,
        detection_target_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "pods-apart",
        "network partition between two pods",
        pods_partitioned,
        two_ranks_for_partitions,
        detection_target_seconds=MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "ranks-apart",
        "traffic is blocked between ranks but not between agents",
        ranks_partitioned,
        two_ranks_for_partitions,
        detection_target_seconds=UNATTRIBUTED_TIMEOUT_FACTOR * MIN_TIMEOUT_SECONDS + 5,
    ),
    Case(
        "image-gone",
        "a pod is deleted while its image is unavailable (`ImageUnavailable`)",
        pod_deleted_without_image,
        two_ranks_with_removable_image,
        replaces=True,
        waits=True,
    ),
    Case(
        "gpu",
        "a GPU fails permanently (fake NVML) and a rank on another node exits",
        gpu_broken,
        fake_gpus,
        replaces=True,
        after=reset_gpus,
    ),
    Case(
        "gpu-access",
        "a container loses its simulated GPU, no node is free, and its rank is killed",
        make_gpu_injector(gpu_nodes.remove_gpu_access),
        simulated_gpus_without_a_free_node,
        restarts=GPU_FAULT_RESTARTS,
        waits=True,
    ),
    Case(
        "fabric-manager",
        "CUDA error 802 on one node (simulated GPUs), and its rank is killed",
        make_gpu_injector(gpu_nodes.stop_fabric_manager),
        simulated_gpus_with_node_faults,
        replaces=True,
        after=gpu_nodes.repair_nodes,
        restarts=GPU_FAULT_RESTARTS,
        waits=True,
    ),
    Case(
        "nccl-network",
        "NCCL reports a network error (simulated GPUs)",
        make_gpu_injector(gpu_nodes.interrupt_network),
        simulated_gpus_without_a_free_node,
    ),
    Case(
        "slow",
        "a straggler runs 20% of the time",
        make_injector(Chaos.SLOW),
        two_ranks,
        warning=Reason.SLOW_RANK,
    ),
    Case(
        "lose-node",
        "a node loses power",
        node_lost,
        training_nodes,
        replaces=True,
        after=restart_nodes,
        detection_target_seconds=20,
    ),
)
