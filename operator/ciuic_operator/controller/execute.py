"""Carries out a plan: writes the status, then publishes directives and acts. Called by `reconcile`.

Persist, then act. What the plan numbers (an attempt, a pod) is in the status before anybody hears of it, so that no
number is used twice however often the operator dies. When the write meets a newer object, nothing else is done.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Protocol

from ciuic_api.names import LABEL_INCARNATION, LABEL_SLOT, SPARE, pod_name, slot_label
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.wire.messages import Directive
from ciuic_operator.core.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Invalid,
    KubeError,
    Late,
    NotFound,
    Unavailable,
)
from ciuic_operator.core.model import (
    Action,
    CreatePod,
    DeleteJob,
    DeletePod,
    EmitEvent,
    GiveSlot,
    Job,
    Plan,
    PodBody,
    World,
)
from ciuic_operator.kube.client import JsonObject
from ciuic_operator.kube.events import Events
from ciuic_operator.kube.flow_control import FairSemaphore
from ciuic_operator.kube.informer import Store
from ciuic_operator.kube.objects import PodRecord
from ciuic_operator.telemetry.metrics import Metrics

from .creation_errors import Obstacles
from .job_cache import Jobs

log = logging.getLogger(__name__)

TRANSITION_SECONDS = 1.0
"""Between two writes that nothing waits for, even when they say something new: a flapping reason is no reason to flood."""
PROGRESS_SECONDS = 5.0
JOBS_PER_SECOND = 20.0
"""Progress writes a second at most, however many jobs there are."""
CREATED_AT_ONCE = 32
"""Pods, of all jobs: half of the calls that may be under way are left for everything else."""
CREATING_SECONDS = 30.0
"""Of one pass. What is left comes with the next one, behind what others wait for: a webhook may take that long for each pod."""

PROGRESS_FIELDS = (
    "message",
    "step",
    "total_steps",
    "highest_step",
    "loss",
    "eval_loss",
    "tokens_per_second",
    "eta_seconds",
    "skipped_steps",
    "ready",
    "spares",
    "slow_rank",
    "last_checkpoint",
    "last_committed",
    "goodput",
    "ettr",
    "ettr_last_hour",
)
"""A status that differs in these alone waits for its turn; any other difference is written at once."""
PERSISTED_FIELDS = ("attempt", "ranks_started", "next_incarnation")
"""A difference in these is never acted on before it is written, whatever the plan says of its urgency."""


class Calls(Protocol):
    """What of Kube is needed here."""

    async def get_job(self, namespace: str, name: str) -> JsonObject: ...
    async def write_job_status(self, namespace: str, name: str, version: str, status: JsonObject) -> JsonObject: ...
    async def delete_job(self, namespace: str, name: str, uid: str) -> None: ...
    async def get_pod(self, namespace: str, name: str) -> PodRecord: ...
    async def create_pod(self, namespace: str, body: PodBody, patient: bool) -> PodRecord: ...
    async def label_pod(self, namespace: str, name: str, uid: str, labels: Mapping[str, str]) -> PodRecord: ...
    async def delete_pod(self, namespace: str, name: str, uid: str, grace_seconds: int | None) -> None: ...


@dataclass
class _CreationBatch:
    """The pods that one reconcile pass still has to create, and the outcome so far."""

    pending: deque[CreatePod]
    deadline: float
    refused: bool = False
    errors: list[KubeError] = field(default_factory=list)


class Execute:
    def __init__(
        self,
        *,
        kube: Calls,
        jobs: Jobs,
        pods: Store[PodRecord],
        render: Callable[[Job, int, int], PodBody],
        publish: Callable[[str, Mapping[str, Directive]], None],
        obstacles: Obstacles,
        events: Events,
        metrics: Metrics,
        persisted: Callable[[Job], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kube = kube
        self._jobs = jobs
        self._pods = pods
        self._render = render
        """Job, slot and incarnation to the pod's body."""
        self._publish = publish
        self._obstacles = obstacles
        self._events = events
        self._metrics = metrics
        self._persisted = persisted
        """Told of each job as it is in the API server; the same may come again."""
        self._clock = clock
        self._creating = FairSemaphore(CREATED_AT_ONCE)
        self._running: set[str] = set()
        """UIDs of jobs that make progress, as far as is known."""
        self._written_at: dict[str, float] = {}
        self._started_at = clock()

    async def __call__(self, world: World, version: str, plan: Plan) -> float:
        """Seconds after which to look again at the latest. Raises Conflict when the job is not what the plan rests on."""
        job = world.job
        # Also what was written although the answer got lost.
        self._persisted(job)
        (self._running.discard if plan.status.state in (*TERMINAL, State.SUSPENDED) else self._running.add)(job.uid)
        due_in = self._due_in(job, plan)
        changed = plan.status != job.status
        write = changed and due_in <= 0
        if write:
            await self._write(job, version, plan.status)
        elif any(isinstance(action, CreatePod) for action in plan.actions):
            await self._confirm(job)
        # Before the actions: thousands of pods take a while, and nobody needs to wait for them to end old ranks.
        self._publish(job.uid, plan.directives)
        errors = await self._act(job, plan.actions)
        if errors:
            raise errors[0]
        if changed and not write:
            return min(plan.recheck_after, due_in)
        moving = plan.status.state not in TERMINAL and any(agent.connected for agent in world.agents.values())
        return min(plan.recheck_after, self._progress_seconds()) if moving else plan.recheck_after

    def forget(self, job_uid: str) -> None:
        self._written_at.pop(job_uid, None)
        self._running.discard(job_uid)

    # ---- persist

    def _progress_seconds(self) -> float:
        return max(PROGRESS_SECONDS, len(self._running) / JOBS_PER_SECOND)

    def _due_in(self, job: Job, plan: Plan) -> float:
        """Seconds until the plan's status is to be written, if it differs."""
        if plan.urgent or any(getattr(plan.status, f) != getattr(job.status, f) for f in PERSISTED_FIELDS):
            return 0.0
        if any(isinstance(action, DeletePod) for action in plan.actions):
            return 0.0  # with the pod goes what its agent told last
        pause = TRANSITION_SECONDS if is_transition(job.status, plan.status) else self._progress_seconds()
        # After a start all jobs would be due at once, most of them only because their agents have not come back yet.
        return self._written_at.get(job.uid, self._started_at) + pause - self._clock()

    async def _write(self, job: Job, version: str, status: JobStatus) -> None:
        try:
            body = await self._kube.write_job_status(job.namespace, job.name, version, status.to_json())
        except NotFound as error:
            raise Conflict(str(error)) from error
        finally:
            # After a failure too: the next try is the loop's, at its own pace.
            self._written_at[job.uid] = self._clock()
        self._jobs.accept(body)
        self._metrics.status_written(job.status, status)
        self._persisted(replace(job, status=status))
        if "deletionTimestamp" in body["metadata"] and not job.deleting:
            raise Conflict(f"job {job.namespace}/{job.name} is being deleted")

    async def _confirm(self, job: Job) -> None:
        """Before pods are created without a write that would have noticed: is it still the same job object?"""
        try:
            body = await self._kube.get_job(job.namespace, job.name)
        except NotFound as error:
            raise Conflict(str(error)) from error
        meta = body["metadata"]
        if meta["uid"] != job.uid or "deletionTimestamp" in meta:
            raise Conflict(f"job {job.namespace}/{job.name} was deleted")

    # ---- act

    async def _act(self, job: Job, actions: tuple[Action, ...]) -> list[KubeError]:
        """Run the actions concurrently and return the API errors of those that failed."""
        creations = deque(action for action in actions if isinstance(action, CreatePod))
        batch = _CreationBatch(creations, deadline=self._clock() + CREATING_SECONDS)
        # Each worker queues one pod at a time, so the jobs of one namespace also take turns.
        workers = [self._create_pods(job, batch) for _ in range(min(len(creations), CREATED_AT_ONCE))]
        others = [self._run_action(job, action) for action in actions if not isinstance(action, CreatePod)]
        results = await asyncio.gather(*workers, *others, return_exceptions=True)
        errors = batch.errors
        for result in results:
            if isinstance(result, KubeError):
                errors.append(result)
            elif isinstance(result, BaseException):
                raise result
        return errors

    async def _run_action(self, job: Job, action: GiveSlot | DeletePod | EmitEvent | DeleteJob) -> None:
        match action:
            case GiveSlot():
                await self._give_slot(job, action)
            case DeletePod():
                await self._delete_pod(job, action)
            case EmitEvent():
                self._events.emit(job, action.reason, action.message, action.warning)
            case DeleteJob():
                await self._delete_job(job)

    async def _create_pods(self, job: Job, batch: _CreationBatch) -> None:
        """Create pods one by one until none is left, one is refused or the deadline passes."""
        while batch.pending and not batch.refused:
            action = batch.pending.popleft()
            async with self._creating.acquire(job.namespace):
                if batch.refused or self._clock() >= batch.deadline:
                    return
                try:
                    await self._create_pod(job, action, batch)
                except KubeError as error:
                    batch.errors.append(error)

    def _record_refusal(self, job: Job, batch: _CreationBatch, message: str) -> None:
        """Stop the batch: its pods share one template and one quota, so the rest would be refused too."""
        batch.refused = True
        self._obstacles.refuse(job.uid, message)

    async def _create_pod(self, job: Job, action: CreatePod, batch: _CreationBatch) -> None:
        name = pod_name(job.name, action.slot, action.incarnation)
        try:
            body = self._render(job, action.slot, action.incarnation)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            why = error if isinstance(error, ValueError) else repr(error)
            words = f"spec.podTemplate can not be used ({why}); correct it while the job is suspended"
            self._record_refusal(job, batch, words)
            raise Invalid(f"pods can not be made: {words}", words) from error
        try:
            record = await self._kube.create_pod(job.namespace, body, patient=action.slot != SPARE)
        except AlreadyExists:
            record = await self._kube.get_pod(job.namespace, name)
            if record.owner != job.uid:
                self._obstacles.name_taken(job.uid, name)
                return
        except (Forbidden, Invalid, Unavailable) as error:
            # Quota, an admission policy, a webhook that fails: the server's words tell the user what to change. Without
            # the pod's number they are the same each time.
            words = error.words.replace(f'"{name}" ', "")
            if isinstance(error, Late):
                words = "the API server takes too long to admit them; look for a slow admission webhook"
            if action.slot == SPARE:
                self._record_refusal(job, batch, words or str(error))
                return  # nobody waits for it: the job is looked after as ever, without a pause
            if words:
                self._record_refusal(job, batch, words)
                raise type(error)(f"pods are refused: {words}", words) from error
            raise
        if not batch.refused:
            self._obstacles.refuse(job.uid, "")
        # The next decision must see it, or the slot would get another pod.
        self._pods.learn(record)

    async def _give_slot(self, job: Job, action: GiveSlot) -> None:
        """Its labels say so before any directive does."""
        labels = {LABEL_SLOT: slot_label(action.slot), LABEL_INCARNATION: str(action.incarnation)}
        try:
            self._pods.learn(await self._kube.label_pod(job.namespace, action.name, action.uid, labels))
        except NotFound:
            self._pods.gone(action.uid)

    async def _delete_pod(self, job: Job, action: DeletePod) -> None:
        try:
            await self._kube.delete_pod(job.namespace, action.name, action.uid, action.grace_seconds)
            log.info("%s/%s: pod %s deleted: %s", job.namespace, job.name, action.name, action.why)
        except (NotFound, Conflict):
            self._pods.gone(action.uid)

    async def _delete_job(self, job: Job) -> None:
        try:
            await self._kube.delete_job(job.namespace, job.name, job.uid)
        except (NotFound, Conflict) as error:
            log.debug("%s/%s is gone already: %s", job.namespace, job.name, error)


def is_transition(before: JobStatus, after: JobStatus) -> bool:
    progress = {name: getattr(before, name) for name in PROGRESS_FIELDS}
    return after.model_copy(update=progress) != before
