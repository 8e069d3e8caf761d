"""Adds the jobs of a busy team to the sample cluster: sweeps, jobs that cannot start, and a reused name."""

from ciuic_api import records
from ciuic_api.pod_log import Position
from ciuic_store.backends.base import Store
from ciuic_store.run_archive import RunArchive, RunSummary, Segment
from deepseekjob.cluster.kube import JOBS, Json
from tests.support.fakes.sample_cluster import DAY, POD_SECRET, SampleCluster, stamp

IMAGE_ERROR = f'Failed to pull image "registry.example.com/research/train@sha256:{"0123456789abcdef" * 4}": not found.'
BLOCKED = {
    "wrong-image": ("ImageUnavailable", IMAGE_ERROR),
    "without-secret": ("PodConfigError", 'The secret "hub-token" was not found. ' * 6),
}
COMMON_OPTIONS = [word for number in range(22) for word in (f"--option-{number}", "1")]


def add_job(cluster: SampleCluster, name: str, status: Json, namespace: str = "research", **spec: object) -> None:
    cluster.objects[f"{JOBS}/namespaces/{namespace}/deepseekjobs/{name}"] = {
        "metadata": {"namespace": namespace, "name": name, "uid": name, "creationTimestamp": stamp(cluster.now - 1020)},
        "spec": {"nodes": 1, **(spec or {"command": ["python", "train.py"]})},
        "status": {"stateSince": stamp(cluster.now - 600), "startTime": stamp(cluster.now - 600), **status},
    }


def add_jobs(cluster: SampleCluster) -> None:
    """Raise the number of jobs to 40."""
    running = {"state": "Running", "reason": "Training", "attempt": 1, "progress": {"step": 120, "loss": "2.5000"}}
    for seed in (1, 2, 3):
        command = ["python", "train.py", *COMMON_OPTIONS, "--seed", str(seed), "--max-token-length", str(512 * seed)]
        env = [{"name": "WARMUP", "value": f"{seed}00"}, {"name": "DATABASE", "value": f"{POD_SECRET}-{seed % 2}"}]
        add_job(cluster, f"seed-{seed}", running, command=command, env=env)
    for name, (reason, cause) in BLOCKED.items():
        problem = {"reason": reason, "cause": cause}
        add_job(cluster, name, {"state": "Pending", "reason": reason, "message": cause, "problem": problem})
    add_job(cluster, "a-queued", {"state": "Pending", "reason": "Queued", "message": "Waiting in queue team."})
    warning = {"reason": "Diverged", "since": stamp(cluster.now), "cause": "The loss is NaN."}
    add_job(cluster, "high-rate", running | {"warnings": [warning]})
    for number in range(26):
        state = ("Suspended", "Suspended") if number % 2 else ("Complete", "Completed")
        add_job(cluster, f"ablation-{number}", running | {"state": state[0], "reason": state[1], "message": "Stopped."})


def add_reused_name(store: Store, now: float) -> None:
    """Archive three jobs named `again`. The second continues the first one's run, and the third starts a new one."""
    archive = RunArchive(store, "runs/research/again")
    for attempt in (1, 2, 3):
        uid, at = f"again-{attempt}", now - (4 - attempt) * DAY
        command = ("python", "train.py", "--seed", str(attempt))
        facts = {"command": command, "spec": {"command": command}, "attempt": attempt, "accelerator": "cpu"}
        facts |= {"step": attempt, "from_log": ("Step", "Loss")}
        archive.put_summary(RunSummary(namespace="research", name="again", uid=uid, created=at, updated=at, **facts))
        archive.extend_history(uid, records.History((records.Sample(at, attempt=attempt, step=attempt, loss=1.0),)))
        archive.put_segment(Segment(uid, 0, Position(1, 0), attempt, 0), [(at, f"[rank 0] job {attempt}".encode())])
    archive.put_run_start(3)
