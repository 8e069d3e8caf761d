"""A fake cluster with synthetic jobs in every state, including a 9-day run of 1,024 ranks."""

import math
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from ciuic_api import records as r
from ciuic_api.history import extend_history, round_metric
from ciuic_api.pod_log import Position
from ciuic_api.spec.job_class import CLASSES
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import GpuUsage, Throttle
from ciuic_store.backends.base import Store
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, RunSummary, Segment
from deepseekjob.cluster.kube import JOBS, Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, NotFoundError
from tests.support.kube_objects import job_class

MARKUP = "<img src=x onerror=window.attacked=1><script>window.attacked=1</script>"
POD_SECRET = "a-token-in-the-pod-template"
IMAGE = "registry.example.com/research/train:2.9"
DAY = 86400
SUSPECT = 517
STRAGGLER = 803
STAGES = {
    "detect": 94_000,
    "decide": 3100,
    "kill": 1200,
    "pods": 800,
    "restore": 4200,
    "start": 21_000,
    "firstStep": 9400,
}
CALLERS = ("train/step.py:88 run_step", "train/trainer.py:212 train", "train/__main__.py:61 main")


def stamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat()


def make_lease(renewed_at: datetime, holder: str = "system/deepseekjob/pod/1") -> Json:
    """Return the operator's Lease. Its `renewTime` is wrong, as it would be if the operator's clock were."""
    fields = {"time": renewed_at.isoformat(), "fieldsV1": {"f:spec": {"f:renewTime": {}}}}
    spec = {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": "2000-01-01T00:00:00.000000Z"}
    return {"metadata": {"managedFields": [fields]}, "spec": spec}


class SampleCluster(Cluster):
    """Namespace `research` has jobs, `empty` has none, and all others are forbidden."""

    def __init__(self) -> None:
        super().__init__(None, "research")
        self.now = time.time()
        self.objects: dict[str, Json] = {}
        self.requests: list[tuple[str, str]] = []
        self.outage: list[bool] = []
        """The API server is unreachable while this list is not empty. Copies for other namespaces share it."""
        self.forbidden: list[str] = []
        self.lease = make_lease(datetime.fromtimestamp(self.now, UTC))
        self._add_large_job("moe-236b", stalled=False)
        self._add_large_job("moe-236b-ablation", stalled=True)
        self._add_small_jobs()
        for rate in ("1e-4", "3e-4"):
            status = {"state": "Running", "reason": "Training", "attempt": 1, "progress": {"step": 3000}}
            status |= {"nextIncarnation": 3}
            self._add_job(f"sweep-{rate}", 1, status, custom_script=True, rate=rate)
            self._add_record(f"sweep-{rate}", r.RecordKind.HISTORY, _build_sweep(self.now - 3000, float(rate)))

    def add_store(self, store: Store) -> None:
        """Make `store` the default of the namespace, with the archives of two deleted jobs and of one that exists."""
        checkpoint = {"path": "pvc://shared/runs"}
        self.objects[CLASSES.path()] = {"items": [job_class("research", checkpoint=checkpoint)]}
        self.objects[f"{JOBS}/namespaces/research/deepseekjobs/sweep-1e-4"]["spec"]["checkpoint"] = checkpoint
        start = self.now - DAY
        for run, state in (("research/sweep-1e-3", "Complete"), ("chosen", None), ("research/sweep-1e-4", None)):
            archive = RunArchive(store, f"runs/{run}")
            name = run.rpartition("/")[2]
            summary = RunSummary(namespace="research", name=name, uid=name, created=start, updated=start + 3000)
            command = ("torchrun", "sft.py", "--lr", "1e-3", "--hf-token", POD_SECRET)
            facts = {"command": command, "image": IMAGE, "owner": "li", "ranks_per_node": 8, "accelerator": "nvidia"}
            archive.put_summary(msgspec.structs.replace(summary, **facts, attempt=2, step=3000, state=state))
            archive.extend_history(name, _build_sweep(start, 1e-3))
            for attempt in (1, 2):  # The second attempt ran in a replacement pod.
                texts = [f"[rank {rank}] attempt {attempt} step {step}" for step in range(1500) for rank in (0, 1)]
                lines = [(start + 1500 * (attempt - 1) + index / 2, text.encode()) for index, text in enumerate(texts)]
                archive.put_segment(Segment(name, attempt, Position(1, 0), attempt, 0), lines)

    def with_namespace(self, namespace: str) -> Cluster:
        other = object.__new__(SampleCluster)
        vars(other).update(vars(self), namespace=namespace)
        return other

    def get_object_and_time(self, path: str) -> tuple[Json, datetime | None]:
        return self.lease, datetime.fromtimestamp(self.now, UTC)

    def get_object(self, path: str, query: dict[str, str] | None = None) -> Json:
        self.requests.append(("GET", path))
        if self.outage:
            raise ApiUnreachableError("the API server at https://10.0.0.1:6443 is unreachable (timed out)")
        if self.namespace not in ("research", "empty") or any(resource in path for resource in self.forbidden):
            raise ApiRejectedError(
                f'User "mei" cannot read this resource in the namespace "{self.namespace}"', code=403
            )
        if path.endswith("/deepseekjobs"):
            jobs = [body for key, body in self.objects.items() if "/deepseekjobs/" in key]
            return {"items": jobs if self.namespace == "research" else []}
        if path.endswith("/pods"):
            labels = dict(pair.split("=") for pair in (query or {})["labelSelector"].split(","))
            if "ciuic.io/slot" not in labels:  # For the complete log, all pods are gone.
                return {"items": []}
            metadata = {"name": f"{labels['ciuic.io/job']}-{labels['ciuic.io/slot']}-0", "uid": "pod", "labels": labels}
            status = {"containerStatuses": [{"name": "trainer", "state": {"running": {}}}]}
            pod = {"metadata": metadata, "spec": {"nodeName": "gpu-000"}, "status": status}
            return {"items": [] if labels["ciuic.io/job"] == "long-context" else [pod]}
        if path != JOBS and path not in self.objects:
            raise NotFoundError(path)
        return self.objects.get(path, {})

    def log_lines(
        self, pod: str, follow: bool = False, previous: bool = False, tail: int | None = None, timestamps: bool = False
    ) -> Iterator[str]:
        yield "[agent] starting 8 ranks"
        for step in range(61_100, 61_200):
            yield f"[rank 0] step {step}/100000 | loss 1.{step * 7919 % 900 + 8000} | lr 1.4e-04 | grad norm 0.31"
            yield "[rank 1] a line of another rank"
        yield f"[rank 0] \x1b[31m{MARKUP}\x1b[0m"
        yield f"[agent] {MARKUP}"

    def _add_job(self, name: str, nodes: int, status: Json, custom_script: bool = False, rate: str = "1e-5") -> None:
        command = ["torchrun", "sft.py", "--lr", rate, "--hf-token", POD_SECRET]
        work = {"command": command} if custom_script else {"training": {"steps": 100_000}}
        template = {"spec": {"containers": [{"name": "trainer", "env": [{"name": "HF_TOKEN", "value": POD_SECRET}]}]}}
        self.objects[f"{JOBS}/namespaces/research/deepseekjobs/{name}"] = {
            "metadata": {"namespace": "research", "name": name, "uid": name, "labels": {"ciuic.io/watchdog": "true"}}
            | {"annotations": {"ciuic.io/owner": "mei@example.com"}, "creationTimestamp": stamp(self.now - 9 * DAY)},
            "spec": {"nodes": nodes, "ranksPerNode": 8, "podTemplate": template, **work},
            "status": {"stateSince": stamp(self.now - 600), "image": IMAGE, **status},
        }

    def _add_record(self, name: str, part: r.RecordKind, content: msgspec.Struct) -> None:
        path = f"{JOBS}/namespaces/research/{r.RECORD_PLURAL}/{name}.{part}"
        self.objects[path] = r.build_record("research", name, name, part, content)

    def _add_large_job(self, name: str, stalled: bool) -> None:
        start = self.now - (5400 if stalled else 9 * DAY)
        end = self.now - (240 if stalled else 0)
        shares = () if stalled else (0.22, 0.58, 0.86)
        failure_times = [start + share * (end - start) for share in shares]
        step = round((end - start) / 12.7)
        failures = [
            {"attempt": index + 1, "reason": reason, "at": stamp(at), "rank": rank, "slot": 64, "node": "gpu-064"}
            | {"step": round(share * step), "lostSteps": 4, "restored": {"step": round(share * step) - 4, "attempt": 1}}
            | {"stages": STAGES, "recoveredSeconds": 190, "tier": "Memory"}
            for index, (share, at, reason, rank) in enumerate(
                zip(shares, failure_times, ("NodeLost", "RankKilled", "Hang"), (None, 515, SUSPECT), strict=False)
            )
        ]
        hang = "No rank has made progress for 94 s (timeout 90 s) at step 52658."
        cause = (
            f"Rank {SUSPECT} is blocking the other ranks: it has not reached all_gather 8812, where they are waiting."
        )
        causes = (
            "The pod was lost because its node is unavailable.",
            "Rank 515 was killed by SIGKILL.",
            f"{cause} {hang}",
        )
        failures = [failure | {"cause": cause} for failure, cause in zip(failures, causes, strict=False)]
        stall = {
            "reason": "NoProgress",
            "cause": "No rank has made progress for 240 s. Stack traces show no suspect rank.",
        }
        slow = f"Rank {STRAGGLER} takes 1.6 times as long to compute as the other ranks."
        warning = {"reason": "SlowRank", "since": stamp(end), "cause": slow, "rank": STRAGGLER, "node": "gpu-100"}
        elapsed = round(1000 * (end - start))
        marks = [(0, 0, 0), (1, 180_000, 0), (step, elapsed, elapsed - 180_000 - 190_000 * len(failures))]
        keys = ("step", "elapsedMilliseconds", "productiveMilliseconds")
        training = {} if stalled else {"tokensPerSecond": 1_320_000, "etaSeconds": 492_000, "lostSteps": 12}
        status: Json = {
            "state": "Running",
            "reason": "NoProgress" if stalled else "Training",
            "message": stall["cause"] if stalled else "",
            "problem": stall if stalled else None,
            "attempt": len(failures) + 1,
            "progress": {
                "step": step,
                "loss": "1.8412",
                "evalLoss": "1.8870",
                "ettr": "0.925" if stalled else "0.999",
                "goodput": {"since": stamp(start), "marks": [dict(zip(keys, m, strict=True)) for m in marks]},
                **training,
            },
            "checkpoints": {
                "lastCommitted": {"step": step // 100 * 100, "attempt": 1, "tier": "Store", "at": stamp(end - 380)}
            },
            "restarts": {"total": len(failures)},
            "failureHistory": failures,
            "warnings": [] if stalled else [warning],
            "preflight": _build_preflight(),
        }
        self._add_job(name, 128, status)
        self._add_record(name, r.RecordKind.HISTORY, _build_history(start, end, step, failure_times))
        self._add_record(name, r.RecordKind.RANKS, _build_ranks(name, self.now, step, stalled))
        if not stalled:
            incident = r.Incident(3, failure_times[-1], failures[-1], True, _build_evidence())
            self._add_record(name, r.RecordKind.FAILURES, r.Failures((incident,)))

    def _add_small_jobs(self) -> None:
        unschedulable = "0/140 nodes are available: 128 Insufficient nvidia.com/gpu, 12 node(s) had untolerated taint."
        self._add_job("long-context", 32, {"state": "Pending", "reason": "Unschedulable", "message": unschedulable})
        times = {"startTime": stamp(self.now - 4000), "completionTime": stamp(self.now - 600)}
        complete = {"state": "Complete", "reason": "Completed", "attempt": 1, "progress": {"step": 300}, **times}
        self._add_job("reward-model", 1, complete, custom_script=True)
        samples = (r.Sample(self.now - 3900 + 11 * step, step=step, steps_per_second=0.09) for step in range(1, 301))
        self._add_record("reward-model", r.RecordKind.HISTORY, r.History(tuple(samples)))
        message = f"KeyError: '{MARKUP}'. Rank 3 exited with code 1."
        failure: Json = {
            "attempt": 3,
            "reason": "RankFailed",
            "at": times["completionTime"],
            "rank": 3,
            "node": "gpu-131",
        }
        failure |= {"cause": message}
        problem = {
            "reason": "CrashLoop",
            "cause": message,
            "rank": 3,
            "node": "gpu-131",
            "remedy": "Correct the error.",
        }
        failed = {"state": "Failed", "reason": "CrashLoop", "message": message, "attempt": 3, "restarts": {"total": 2}}
        self._add_job(
            "sft-chat", 2, failed | times | {"failureHistory": [failure], "problem": problem}, custom_script=True
        )
        lines = ("Traceback (most recent call last):", '  File "sft.py", line 40, in collate', f"KeyError: '{MARKUP}'")
        evidence = r.Evidence(False, 1, (r.StackGroup((3,), "S", (MARKUP,)),), output=(r.RankLines(3, lines),))
        incident = r.Incident(3, self.now - 600, failure, True, evidence)
        self._add_record("sft-chat", r.RecordKind.FAILURES, r.Failures((incident,)))
        rows = [r.RankRow(rank, "step", 41, exit_code=1 if rank == 3 else None) for rank in range(16)]
        pods = tuple(r.PodRow(slot, f"sft-chat-{slot}", "gpu-131", 0, tuple(rows[8 * slot :][:8])) for slot in (0, 1))
        self._add_record("sft-chat", r.RecordKind.RANKS, r.RankTable(self.now - 600, 3, pods))


def attach_store(cluster: SampleCluster, directory: Path, monkeypatch: pytest.MonkeyPatch) -> list[RunLocation]:
    """Let the dashboard read a sample store in a directory.

    Returns a list that holds an entry for each open connection.
    """
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(directory)))
    connections: list[RunLocation] = []

    @contextmanager
    def open_store(_cluster: Cluster, location: RunLocation) -> Iterator[Store]:
        connections.append(location)
        yield store
        connections.remove(location)

    cluster.add_store(store)
    monkeypatch.setattr("ciuic_cli.dashboard.runs.open_run_store", open_store)
    return connections


def _build_history(start: float, end: float, steps: int, failure_times: list[float]) -> r.History:
    noise = random.Random(0).gauss
    count = 1500
    samples = []
    gpus = []
    for index in range(1, count + 1):
        at = start + (end - start) * index / count
        step = steps * index // count
        attempt = 1 + sum(at > failure for failure in failure_times)
        spike = 2.5 * (index == 600)
        rate = 4.2e-4 * min(step / 2000, 0.55 + 0.45 * math.cos(math.pi * step / 100_000))
        speed = 1.32e6 * (1 if index > 0.97 * count else 1.5) * noise(1, 0.008)
        values: dict[str, Any] = {
            "loss": 1.6 + 9 / (1 + index / 8) ** 0.7 + noise(0, 0.02) + spike,
            "eval_loss": 1.66 + 9 / (1 + index / 8) ** 0.7 if index % 75 == 0 else None,
            "learning_rate": rate,
            "gradient_norm": 0.3 + 12 / (5 + index) + abs(noise(0, 0.04)) + spike,
            "tokens_per_second": speed,
            "steps_per_second": speed / 16.8e6,
        }
        samples.append(r.Sample(at, 1, attempt, step, **{key: round_metric(value) for key, value in values.items()}))  # type: ignore[arg-type]
        summaries = {
            "mean_busy_percent": noise(96, 0.5),
            "min_busy_percent": noise(85, 2),
            "max_used_bytes": 7.1e10,
            "max_temperature_celsius": noise(74, 1),
            "total_power_watts": noise(610_000, 6000),
        }
        gpus.append(r.GpuSample(at, 1, attempt, summaries))
    attempts = (r.AttemptStart(index + 1, at + 100) for index, at in enumerate((start, *failure_times)))
    commits = (r.Commit(sample.time, sample.attempt, sample.step) for sample in samples[49::50])
    return extend_history(r.History(), r.History(tuple(samples), tuple(gpus), tuple(attempts), tuple(commits)))


def _build_sweep(start: float, rate: float) -> r.History:
    noise = random.Random(rate).gauss
    samples = []
    for index, step in enumerate(range(7 + round(rate * 1e4), 3000, 7)):
        loss = (0.02 + 3 / (1 + 30 * rate * step) ** 1.2) * noise(1, 0.12)
        values = {"accuracy": 1 / (1 + loss)} if index % 10 == 0 else {}
        samples.append(r.Sample(start + step, attempt=1, step=step, loss=loss, learning_rate=rate, values=values))
    return r.History(tuple(samples))


def _build_ranks(name: str, now: float, step: int, stalled: bool) -> r.RankTable:
    noise = random.Random(0).randrange

    def build_row(rank: int) -> r.RankRow:
        is_slow = rank == STRAGGLER and not stalled
        return r.RankRow(
            rank=rank,
            phase="step",
            step=step,
            stalled_seconds=240 if stalled else 0,
            compute_seconds=(1.6 if is_slow else 1) * (0.8 + noise(30) / 1000),
            gpu=GpuUsage(
                busy_percent=0 if stalled and rank == SUSPECT else 94 + noise(6),
                used_bytes=7 * 10**10,
                temperature_celsius=89 if is_slow else 62 + noise(8),
                throttle=Throttle.THERMAL if is_slow else None,
            ),
        )

    pods = (
        r.PodRow(
            slot, f"{name}-{slot}-{slot}", f"gpu-{slot:03d}", 0, tuple(map(build_row, range(8 * slot, 8 * slot + 8)))
        )
        for slot in range(128)
    )
    return r.RankTable(now, 4, tuple(pods))


def _build_evidence() -> r.Evidence:
    reading = ("train/data/dataset.py:131 read_tokens", "train/data/sampler.py:74 next_batch", *CALLERS)
    waiting = ("torch/distributed/distributed_c10d.py:4104 all_gather_into_tensor", "runtime/engine.py:2179 forward")
    others = tuple(rank for rank in range(1024) if rank != SUSPECT)
    stacks = (
        r.StackGroup((SUSPECT,), "D", reading, 0.0, "all_reduce #8811"),
        r.StackGroup(others, "R", (*waiting, *CALLERS), 1.0, "all_gather #8812"),
    )
    return r.Evidence(True, 128, stacks, output=(r.RankLines(SUSPECT, ("opening /data/shard-00412.bin",)),))


def _build_preflight() -> Json:
    finding = {"code": "MtuMismatch", "severity": "Warning", "message": "The MTU differs between pods."}
    return {
        "passedPodsHash": "1",
        "findings": [finding | {"remedy": "Set the same MTU on all nodes."}],
        "facts": [
            {"name": "torch", "value": "2.9.0", "pods": 128},
            {"name": "MTU", "value": "9000", "pods": 127},
            {"name": "MTU", "value": "1500", "pods": 1, "outliers": "slot 100"},
        ],
        "interfaces": [{"name": "bond0", "address": "10.2.0.4/16", "megabitsPerSecond": 94_000, "reason": "fastest"}],
    }
