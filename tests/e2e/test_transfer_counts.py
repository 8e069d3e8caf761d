"""Counts the bytes and connections of four real pods in a save, a crash, a lost pod and a drain.

The counts come from the kernel. Requests are encrypted and checksums are internal, so only the component test of the
same name counts those.
"""

import glob
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from ciuic_agent.peers.heartbeat import PING_INTERVAL_SECONDS
from tests.e2e.conftest import Apply
from tests.support import WORKLOADS
from tests.support.cluster import jobs
from tests.support.cluster.jobs import TrainingJob, wait_until

PART_BYTES = 64 * 2**20
SMALL_PART_BYTES = 2**20
SHARD_BYTES = (SMALL_PART_BYTES, PART_BYTES, SMALL_PART_BYTES, PART_BYTES)
"""Pod 1 is replaced. The replica that it must refill is small, so that it can be told from what the pod fetches to
load."""
SLOTS = range(len(SHARD_BYTES))
TOLERANCE_PARTS = 0.2
MAX_CONNECTIONS = 70
MAX_FIRST_POD_CONNECTIONS = 140
"""These include the store but not the heartbeats to both adjacent pods. The first pod also scans the run and
commits."""


class Counts(NamedTuple):
    received_bytes: int = 0
    connections: int = 0


def read_counts(job: TrainingJob) -> dict[str, Counts]:
    """Return what each pod has received and opened since it was created, by its UID."""
    counts = {}
    for slot, uid in job.uids().items():
        network = Path(f"/proc/{job.ranks(slot).agent()}/net")
        received_bytes = (network / "dev").read_text().partition("eth0:")[2].split()[0]
        names, values = (line.split() for line in (network / "snmp").read_text().splitlines() if line[:4] == "Tcp:")
        counts[uid] = Counts(int(received_bytes), int(values[names.index("ActiveOpens")]))
    return counts


@contextmanager
def expect_parts(job: TrainingJob, event: str, most_parts: tuple[int, ...]) -> Iterator[None]:
    """Check how many large parts each pod receives during a block."""
    began_at = time.monotonic()
    before = read_counts(job)
    yield
    after = read_counts(job)
    heartbeats = round(2 * (time.monotonic() - began_at) / PING_INTERVAL_SECONDS)
    parts = []
    connections = []
    for _, uid in sorted(job.uids().items()):
        old = before.get(uid, Counts())
        new = after[uid]
        parts.append(round((new.received_bytes - old.received_bytes) / PART_BYTES, 2))
        connections.append(new.connections - old.connections)
    print(f"{event}: received {parts} parts and opened {connections} connections, about {heartbeats} for heartbeats")
    is_within_limits = all(count <= most + TOLERANCE_PARTS for count, most in zip(parts, most_parts, strict=True))
    assert is_within_limits, f"{event}: received {parts} parts\n{job.describe()}"
    assert connections[0] <= heartbeats + MAX_FIRST_POD_CONNECTIONS
    assert max(connections[1:]) <= heartbeats + MAX_CONNECTIONS


def wait_for_replicas(job: TrainingJob, step: int) -> None:
    def has_replica(slot: int) -> bool:
        # `Path.glob` raises an error if the agent removes a directory during the search.
        pattern = f"/proc/{job.ranks(slot).agent()}/root/ciuic/*/automatic-saves/replica-*/{step}.a*"
        return bool(glob.glob(pattern))  # noqa: PTH207

    wait_until(f"each pod has a replica of step {step}", lambda: all(map(has_replica, SLOTS)), job.describe)


def save(job: TrainingJob, step: int) -> None:
    for slot in SLOTS:
        job.signal_ranks(slot, "SIGUSR1")
    wait_for_replicas(job, step)
    job.wait(f"step {step} is saved", lambda status: status["checkpoints"]["lastCheckpoint"]["step"] == step)


def wait_for_load(job: TrainingJob, slot: int, attempt: int, step: int) -> float:
    """Return the parts that a pod had received in its life when its rank had loaded a step."""
    pattern = rf"attempt {attempt} has loaded step (\d+) and received (\d+) bytes"

    def search() -> re.Match[str] | None:
        if (pod := job.pods().get(slot)) is None:
            return None
        job.save_logs(pod["metadata"]["name"])
        return re.search(pattern, job.saved_logs[pod["metadata"]["name"]])

    match = wait_until(f"pod {slot} logs {pattern}", search, job.describe)
    assert int(match[1]) == step, job.describe()
    return int(match[2]) / PART_BYTES


def wait_for_resume(job: TrainingJob, attempt: int, step: int) -> list[float]:
    parts = [wait_for_load(job, slot, attempt, step) for slot in SLOTS]
    print(f"attempt {attempt}: pod 1 had received {parts[1]:.2f} parts at its load")
    wait_for_replicas(job, step)
    return parts


@pytest.fixture
def job(apply: Apply, run_name: str) -> Iterator[TrainingJob]:
    body = jobs.script(
        "counts",
        (WORKLOADS / "sharded_saves.py").read_text(),
        nodes=len(SLOTS),
        env=[{"name": MIN_INTERVAL_ENV, "value": "0"}],
        resources={"requests": {"cpu": "10m", "memory": "64Mi"}},
        checkpoint=jobs.STORE | {"run": run_name, "directory": "/tmp/output"},
        watchdog={"timeouts": {"stepSeconds": 600}},
    )
    body["spec"]["command"] += map(str, SHARD_BYTES)
    job = apply(body)
    yield job
    # The script takes no step for an ordinary stop, so its pods would wait for most of their grace period.
    job.delete(wait=False)
    job.kubectl("delete", "pods", "--all", "-n", job.namespace, "--grace-period=0", "--force", check=False)


@pytest.mark.suite("pods")
def test_each_pod_receives_only_what_it_lacks(job: TrainingJob) -> None:
    job.wait_committed(1)

    with expect_parts(job, "save", (1, 0, 1, 0)):
        save(job, 3)

    with expect_parts(job, "crash", (0, 0, 0, 0)):
        job.signal_ranks(1)
        wait_for_resume(job, 2, 3)

    # A new pod also gets its part of the script's own checkpoint back, but does not wait for it.
    with expect_parts(job, "lost pod", (0, 2, 0, 0)):
        job.kubectl("delete", "pod", job.pod_name(1), "-n", job.namespace, "--grace-period=0", "--force")
        assert 1 <= wait_for_resume(job, 3, 3)[1] <= 1 + TOLERANCE_PARTS

    save(job, 6)  # The pods have then told the operator that they can save before a stop.
    with expect_parts(job, "drain", (1, 3, 1, 0)):
        job.delete_pod(1)
        assert wait_for_resume(job, 4, 7)[1] <= 1 + TOLERANCE_PARTS
