"""Fakes for the executor's dependencies that record every call."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from unittest.mock import AsyncMock

import msgspec

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import Directive
from ciuic_operator.connections.errors import AlreadyExists, Conflict, NotFound
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.connections.kube.events import EventRecorder
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import PodRecord, parse_pod
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.observe import CreationErrors
from ciuic_operator.model.plan import Action, Plan
from ciuic_operator.model.world import Job, World
from ciuic_operator.outputs.metrics import Metrics
from tests.support.kube_objects import job_body, pod_body

NOW = datetime(2026, 11, 30, tzinfo=UTC)
DIRECTIVE = Directive(attempt=1, run=True, slot=0)


@dataclass
class Cluster(Kube):
    """This fake cluster has one job and records the executor's calls in order."""

    body: dict[str, Any] = field(default_factory=lambda: job_body("u", 5, status={"state": "Pending"}))
    done: list[str] = field(default_factory=list)
    failing: dict[str, Exception] = field(default_factory=dict)
    """Calls with these names raise the given errors."""
    existing: dict[str, PodRecord] = field(default_factory=dict)
    now: float = 1000.0
    busy: int = 0
    busiest: int = 0
    events: list[dict[str, Any]] = field(default_factory=list)
    published: dict[str, Mapping[str, Directive]] = field(default_factory=dict)
    jobs: JobCache = field(default_factory=JobCache)
    creation_errors: CreationErrors = field(default_factory=lambda: CreationErrors(lambda: 0.0))
    persisted: list[Job] = field(default_factory=list)
    """These jobs were passed to the alert dispatcher."""
    metrics: Metrics = field(default_factory=Metrics)

    def __post_init__(self) -> None:
        self.jobs.update(self.body)
        self.pods: ObjectCache[PodRecord] = ObjectCache(
            {"owner": lambda record: record.owner}, lambda before, after: None
        )

        self.sender = EventRecorder(self.create_event, lambda: NOW, lambda: self.now)

    def execute(self) -> Executor:
        executor = Executor(
            kube=self,
            jobs=self.jobs,
            pods=self.pods,
            render=self.render,
            groups=AsyncMock(),
            publish=self.publish,
            creation_errors=self.creation_errors,
            events=self.sender,
            metrics=self.metrics,
            persisted=self.persisted.append,
            clock=lambda: self.now,
        )
        self.now += 100  # the process has been running for a while
        return executor

    def _do(self, what: str, call: str) -> None:
        if call in self.failing:
            raise self.failing[call]
        self.done.append(what)

    async def get_job(self, namespace: str, name: str) -> dict[str, Any]:
        self._do("read job", "get_job")
        return self.body

    async def write_job_status(self, namespace: str, name: str, version: str, status: dict[str, Any]) -> dict[str, Any]:
        if version != self.body["metadata"]["resourceVersion"]:
            raise Conflict("the object has been modified")
        self._do("write status", "write_job_status")
        self.body = job_body("u", int(version) + 1, self.body["metadata"]["name"], status=status)
        self.body["metadata"] |= {"deletionTimestamp": "x"} if "deleting" in self.failing else {}
        return self.body

    def render(self, job: Job, slot: int, incarnation: int) -> dict[str, Any]:
        if "render" in self.failing:
            raise self.failing["render"]
        name = f"{job.name}-{slot}-{incarnation}"
        return pod_body(name, 50 + incarnation, job.uid, slot=slot, incarnation=incarnation)

    async def delete_job(self, namespace: str, name: str, uid: str) -> None:
        self._do(f"delete job {uid}", "delete_job")

    async def get_pod(self, namespace: str, name: str) -> PodRecord:
        if name not in self.existing:
            raise NotFound(name)
        return self.existing[name]

    async def dry_run_pod(self, namespace: str, body: dict[str, Any]) -> None:
        pass

    async def create_pod(self, namespace: str, body: dict[str, Any]) -> PodRecord:
        name = body["metadata"]["name"]
        self.busy += 1
        self.busiest = max(self.busiest, self.busy)
        await asyncio.sleep(0)
        self.busy -= 1
        if name in self.existing:
            raise AlreadyExists(f'pods "{name}" already exists')
        self._do(f"create {name}", f"create {name}" if f"create {name}" in self.failing else "create_pod")
        return parse_pod(msgspec.json.encode(body))

    async def label_pod(self, namespace: str, name: str, uid: str, labels: Mapping[str, str]) -> PodRecord:
        self._do(f"label {name} {uid} {sorted(labels.items())}", "label_pod")
        slot = int(labels["ciuic.io/slot"])
        incarnation = int(labels["ciuic.io/incarnation"])
        return parse_pod(msgspec.json.encode(pod_body(name, 99, "u", slot=slot, incarnation=incarnation)))

    async def create_network_policy(self, namespace: str, body: dict[str, Any]) -> None:
        self._do("create network policy", "create_network_policy")

    async def stop_pod(self, namespace: str, name: str, uid: str) -> PodRecord:
        self._do(f"stop {name} {uid}", "stop_pod")
        return parse_pod(msgspec.json.encode(pod_body(name, 99, "u")))

    async def delete_pod(self, namespace: str, name: str, uid: str, grace_seconds: int | None) -> None:
        self._do(f"delete {name} {uid} {grace_seconds}", "delete_pod")

    async def create_event(self, namespace: str, body: dict[str, Any]) -> None:
        self._do(f"event {body['reason']}", "create_event")
        self.events.append(body)

    def publish(self, job_uid: str, directives: Mapping[str, Directive]) -> None:
        self.done.append("publish")
        self.published[job_uid] = directives

    @property
    def world(self) -> World:
        parsed = self.jobs.get("u")
        assert parsed is not None
        return World(now=NOW, job=parsed.job)

    @property
    def version(self) -> str:
        parsed = self.jobs.get("u")
        assert parsed is not None
        return parsed.version

    async def apply_plan(self, plan: Plan, execute: Executor | None = None, world: World | None = None) -> float:
        sending = asyncio.create_task(self.sender.run())
        try:
            return await (execute or self.execute()).execute(world or self.world, self.version, plan)
        finally:
            await self.sender.flush()
            sending.cancel()


def plan(*actions: Action, urgent: bool = False, recheck: float = 30.0, **status: Any) -> Plan:
    return Plan(
        reason=Reason.CREATING_PODS,
        message="m",
        status=JobStatus(**status),
        urgent=urgent,
        actions=actions,
        directives={"pod": DIRECTIVE},
        recheck_after=recheck,
    )
