"""The executor applies a plan: it writes the job status, publishes directives to agents and then runs the actions.

New attempt and pod numbers are persisted before they are used, so an operator crash never causes a number to be reused.
If the status write conflicts with a newer version of the job, the rest of the plan is discarded.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

from ciuic_api.names import LABEL_INCARNATION, LABEL_SLOT, POD_SECURITY_TEXT, SPARE, pod_name, slot_label
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.wire.messages import Directive
from ciuic_operator.connections.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Invalid,
    KubeError,
    NotFound,
    RequestTimeout,
    Unavailable,
)
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.connections.kube.events import EventRecorder
from ciuic_operator.connections.kube.flow_control import FairSemaphore
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import PodRecord
from ciuic_operator.model.plan import (
    Action,
    ChangeGroup,
    CreatePod,
    DeleteJob,
    DeletePod,
    EmitEvent,
    Plan,
    PodBody,
    PromoteSpare,
    StopPod,
)
from ciuic_operator.model.world import Job, World
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.pods.default_requests import remove_default_requests
from ciuic_operator.pods.security import build_network_policy, explain_privileges

from .job_cache import JobCache
from .observe import CreationErrors
from .scheduling import GroupController

log = logging.getLogger(__name__)
T = TypeVar("T")

TRANSITION_SECONDS = 1.0
"""Non-urgent status writes for a job are at least this far apart, so that a flapping reason cannot flood the API
server."""
PROGRESS_SECONDS = 5.0
PROGRESS_WRITES_PER_SECOND = 20.0
"""Status writes that only report training progress are limited to this rate across all jobs."""
MAX_CONCURRENT_CREATIONS = 32
"""Concurrent pod creations across all jobs are limited to half of the API request limit, leaving capacity for other
calls."""
CREATION_BUDGET_SECONDS = 30.0
"""One reconcile pass creates pods for at most this long and leaves the rest to the next, as admission webhooks can be
slow."""
MAX_REFUSAL_CHARACTERS = 600
LIMIT_RANGE_TEXTS = (" usage per ", " ratio per ")

PROGRESS_FIELDS = (
    "message",
    "problem",
    "step",
    "total_steps",
    "settings",
    "records_per_epoch",
    "steps_per_epoch",
    "highest_step",
    "loss",
    "eval_loss",
    "metrics",
    "tokens_per_second",
    "eta_seconds",
    "approximate_step",
    "from_log",
    "stage",
    "stage_step",
    "skipped_steps",
    "ready_pods",
    "ready_spares",
    "slow_rank",
    "last_checkpoint",
    "last_committed",
    "unsaved_steps",
    "stored",
    "goodput",
    "ettr",
    "ettr_last_hour",
)
"""Changes to only these status fields are progress updates, which are written less often than other changes."""
PERSISTED_FIELDS = ("attempt", "ranks_started", "next_incarnation", "earlier_jobs", "has_outputs")
"""Changes to these status fields are always written before any action runs, even if the plan is not urgent."""


class StatusRejectedError(Exception):
    """The status does not fit the installed CRD. Unlike other API errors, this does not end by itself."""


@dataclass
class _CreationBatch:
    """The pods that one reconcile pass still has to create, and the outcome so far."""

    pending: deque[CreatePod]
    deadline: float
    refused: bool = False
    is_isolated: bool = False
    """Whether the job's NetworkPolicy is known to exist."""
    isolating: asyncio.Lock = field(default_factory=asyncio.Lock)
    errors: list[KubeError] = field(default_factory=list)


@dataclass(kw_only=True, eq=False, repr=False)
class Executor:
    """Applies the plans of all jobs, and shares the rate of status writes and pod creations between them."""

    kube: Kube
    jobs: JobCache
    pods: ObjectCache[PodRecord]
    render: Callable[[Job, int, int], PodBody]
    """This callback builds a pod manifest from a job, a slot and an incarnation."""
    groups: GroupController
    publish: Callable[[str, Mapping[str, Directive]], None]
    """This callback replaces the directives of a job's agents."""
    creation_errors: CreationErrors
    events: EventRecorder
    metrics: Metrics
    persisted: Callable[[Job], None]
    """This callback receives each job with its persisted status, possibly more than once."""
    network_policies: bool = False
    """Whether each job gets a NetworkPolicy."""
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._creating = FairSemaphore(MAX_CONCURRENT_CREATIONS)
        self._running: set[str] = set()
        """The jobs with these UIDs are neither finished nor suspended."""
        self._written_at: dict[str, float] = {}
        self._started_at = self.clock()

    async def execute(self, world: World, version: str, plan: Plan) -> float:
        """Apply a plan and return the seconds until the next pass.

        The reconciler calls this at the end of each pass, with the resourceVersion of the job that was planned. It
        raises Conflict if the job has changed since, and otherwise the first error of an action after all actions have
        run.
        """
        job = world.job
        # This also covers an earlier write that succeeded although its response was lost.
        self.persisted(job)
        if plan.status.state in (*TERMINAL, State.SUSPENDED):
            self._running.discard(job.uid)
        else:
            self._running.add(job.uid)

        # 1. Persist the status. A change that no action depends on may be left to a later pass.
        write_delay_seconds = self._seconds_until_write(job, plan)
        has_changed = plan.status != job.status
        if has_changed and write_delay_seconds <= 0:
            await self._write_status(job, version, plan.status)
        elif any(isinstance(action, CreatePod) for action in plan.actions):
            await self._confirm_job_exists(job)

        # 2. Send the directives, so that stopping old ranks does not wait for thousands of pods to be created.
        self.publish(job.uid, plan.directives)

        # 3. Create, change and delete pods and groups.
        await self._run_actions(job, plan.actions)

        if has_changed and write_delay_seconds > 0:
            return min(plan.recheck_after, write_delay_seconds)
        if plan.status.state not in TERMINAL and any(agent.connected for agent in world.agents.values()):
            return min(plan.recheck_after, self._progress_seconds())  # Progress causes no pass, so it is polled.
        return plan.recheck_after

    async def dry_run_pods(self, job: Job) -> str | None:
        """Return why a new rank pod or spare would be rejected, or None. Raises Unavailable if the API server fails."""
        incarnation = job.status.next_incarnation
        slots = (0, SPARE) if job.watchdog_config.spares else (0,)
        for slot in slots:
            try:
                body = self._build_pod(job, slot, incarnation)
            except Invalid as error:
                return error.server_message[:MAX_REFUSAL_CHARACTERS]
            try:
                if job.schedulers:
                    body = await self.groups.add_dry_run_pod(job, body)
                await _submit_pod(partial(self.kube.dry_run_pod, job.namespace), body)
            except Unavailable:
                raise
            except KubeError as error:
                name = pod_name(job.name, slot, incarnation, has_spares=job.has_spares)
                cause = _explain_rejection(job, name, error)
                if isinstance(error, Invalid) or POD_SECURITY_TEXT in cause:
                    return f"the API server rejects its pods: {cause[:MAX_REFUSAL_CHARACTERS]}"
                # For example, the current pods still use the namespace's quota.
                log.info("%s/%s: ignoring the result of a dry run: %s", job.namespace, job.name, error)
        return None

    def forget(self, job_uid: str) -> None:
        self._written_at.pop(job_uid, None)
        self._running.discard(job_uid)

    # ---- persist

    def _progress_seconds(self) -> float:
        return max(PROGRESS_SECONDS, len(self._running) / PROGRESS_WRITES_PER_SECOND)

    def _seconds_until_write(self, job: Job, plan: Plan) -> float:
        """Return the seconds until a changed job status should be written. Zero or less means now."""
        if plan.urgent or any(getattr(plan.status, f) != getattr(job.status, f) for f in PERSISTED_FIELDS):
            return 0.0
        if any(isinstance(action, DeletePod) for action in plan.actions):
            return 0.0  # Deleting a pod also discards its agent's last report.
        interval = TRANSITION_SECONDS if is_transition(job.status, plan.status) else self._progress_seconds()
        # Count from startup, or all jobs would be written at the same time, before their agents have reconnected.
        return self._written_at.get(job.uid, self._started_at) + interval - self.clock()

    async def _write_status(self, job: Job, version: str, status: JobStatus) -> None:
        # The cached job has this version, or else the write is about to conflict.
        parsed = self.jobs.get(job.uid)
        content = parsed.stored.build_update(status) if parsed is not None else status.to_json()
        try:
            body = await self.kube.write_job_status(job.namespace, job.name, version, content)
        except NotFound as error:
            raise Conflict(str(error)) from error
        except Invalid as error:
            raise StatusRejectedError(error.server_message or str(error)) from error
        finally:
            # Failed writes count too. The reconcile loop retries them with its own backoff.
            self._written_at[job.uid] = self.clock()
        self.jobs.update(body)
        self.metrics.record_status_write(job.status, status)
        self.persisted(replace(job, status=status))
        if "deletionTimestamp" in body["metadata"] and not job.deleting:
            raise Conflict(f"job {job.namespace}/{job.name} is being deleted")

    async def _confirm_job_exists(self, job: Job) -> None:
        """Raise Conflict if the job was deleted or recreated.

        This guards pod creation when no status write precedes it.
        """
        try:
            body = await self.kube.get_job(job.namespace, job.name)
        except NotFound as error:
            raise Conflict(str(error)) from error
        meta = body["metadata"]
        if meta["uid"] != job.uid or "deletionTimestamp" in meta:
            raise Conflict(f"job {job.namespace}/{job.name} was deleted")

    # ---- act

    async def _run_actions(self, job: Job, actions: tuple[Action, ...]) -> None:
        """Run the actions concurrently. When all have ended, raise the first error. A bug comes before an API error."""
        creations = deque(action for action in actions if isinstance(action, CreatePod))
        batch = _CreationBatch(creations, deadline=self.clock() + CREATION_BUDGET_SECONDS)
        # Each worker queues one pod at a time, so the jobs of one namespace also take turns.
        workers = [self._create_pods(job, batch) for _ in range(min(len(creations), MAX_CONCURRENT_CREATIONS))]
        others = [self._run_action(job, action) for action in actions if not isinstance(action, CreatePod)]
        results = await asyncio.gather(*workers, *others, return_exceptions=True)
        for result in results:
            if isinstance(result, KubeError):
                batch.errors.append(result)
            elif isinstance(result, BaseException):
                raise result
        if batch.errors:
            raise batch.errors[0]

    async def _run_action(
        self, job: Job, action: PromoteSpare | DeletePod | StopPod | EmitEvent | DeleteJob | ChangeGroup
    ) -> None:
        match action:
            case PromoteSpare():
                await self._promote_spare(job, action)
            case DeletePod():
                await self._delete_pod(job, action)
            case StopPod():
                await self._stop_pod(job, action)
            case EmitEvent():
                self.events.emit(job, action.reason, action.message, action.warning)
            case DeleteJob():
                await self._delete_job(job)
            case ChangeGroup():
                await self.groups.apply(job, action)

    async def _create_pods(self, job: Job, batch: _CreationBatch) -> None:
        """Create pods one by one until none is left, one is refused or the deadline passes."""
        while batch.pending and not batch.refused:
            action = batch.pending.popleft()
            async with self._creating.acquire(job.namespace):
                if batch.refused or self.clock() >= batch.deadline:
                    return
                try:
                    await self._create_pod(job, action, batch)
                except KubeError as error:
                    batch.errors.append(error)

    def _record_refusal(self, job: Job, batch: _CreationBatch, message: str) -> None:
        """Stop the batch: its pods share one template and one quota, so the rest would be refused too."""
        batch.refused = True
        self.creation_errors.set_rejection(job.uid, message)

    def _build_pod(self, job: Job, slot: int, incarnation: int) -> PodBody:
        if job.claims.error:
            raise Invalid(f"cannot build the pod manifest: {job.claims.error}", job.claims.error)
        try:
            return self.render(job, slot, incarnation)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            detail = error if isinstance(error, ValueError) else repr(error)
            message = f"spec.podTemplate is invalid ({detail}); correct it and apply the job again"
            raise Invalid(f"cannot build the pod manifest: {message}", message) from error

    async def _create_pod(self, job: Job, action: CreatePod, batch: _CreationBatch) -> None:
        """Build one pod, add it to the job's groups and create it. A refusal is recorded for the next plan."""
        name = pod_name(job.name, action.slot, action.incarnation, has_spares=job.has_spares)
        try:
            body = self._build_pod(job, action.slot, action.incarnation)
        except Invalid as error:
            self._record_refusal(job, batch, error.server_message)
            raise
        try:
            if job.schedulers:
                body = await self.groups.add_pod(job, action, body)
            await self._ensure_network_policy(job, batch)
            create = partial(self.kube.create_pod, job.namespace)
            record = await _submit_pod(create, body)
        except AlreadyExists:
            record = await self.kube.get_pod(job.namespace, name)
            if record.owner != job.uid:
                self.creation_errors.record_name_conflict(job.uid, name)
                return
        except (Forbidden, Invalid, Unavailable) as error:
            message = _explain_rejection(job, name, error)
            if action.slot == SPARE:
                self._record_refusal(job, batch, message or str(error))
                return  # Training does not depend on a spare, so do not make the reconcile loop back off.
            if message:
                self._record_refusal(job, batch, message)
                raise type(error)(f"the API server rejected a pod: {message}", message) from error
            raise
        if not batch.refused:
            self.creation_errors.set_rejection(job.uid, "")
        # Cache the pod now, or the next pass would create a duplicate.
        self.pods.update_from_response(record)

    async def _ensure_network_policy(self, job: Job, batch: _CreationBatch) -> None:
        """Create the job's NetworkPolicy once per batch, so that no pod starts unprotected."""
        async with batch.isolating:
            if self.network_policies and not batch.is_isolated:
                with contextlib.suppress(AlreadyExists):
                    await self.kube.create_network_policy(job.namespace, build_network_policy(job))
                batch.is_isolated = True

    async def _promote_spare(self, job: Job, action: PromoteSpare) -> None:
        """Promote a spare pod by updating its slot and incarnation labels, before its agent receives the slot."""
        labels = {LABEL_SLOT: slot_label(action.slot), LABEL_INCARNATION: str(action.incarnation)}
        try:
            self.pods.update_from_response(await self.kube.label_pod(job.namespace, action.name, action.uid, labels))
        except NotFound:
            self.pods.remove(action.uid)

    async def _delete_pod(self, job: Job, action: DeletePod) -> None:
        try:
            await self.kube.delete_pod(job.namespace, action.name, action.uid, action.grace_seconds)
            log.info("%s/%s: pod %s deleted: %s", job.namespace, job.name, action.name, action.message)
        except (NotFound, Conflict):
            self.pods.remove(action.uid)

    async def _stop_pod(self, job: Job, action: StopPod) -> None:
        try:
            self.pods.update_from_response(await self.kube.stop_pod(job.namespace, action.name, action.uid))
        except NotFound:
            self.pods.remove(action.uid)
        except (Forbidden, Invalid):  # Releasing the pod's GPUs matters more than its logs.
            await self._delete_pod(job, DeletePod(name=action.name, uid=action.uid, message="it cannot be stopped"))

    async def _delete_job(self, job: Job) -> None:
        try:
            await self.kube.delete_job(job.namespace, job.name, job.uid)
        except (NotFound, Conflict) as error:
            log.debug("job %s/%s was already deleted: %s", job.namespace, job.name, error)


async def _submit_pod(send: Callable[[PodBody], Awaitable[T]], body: PodBody) -> T:
    """Send a pod. Estimated requests give way to a LimitRange: its default limit, its minimum and its ratio."""
    try:
        return await send(body)
    except (Invalid, Forbidden) as error:
        may_fit = isinstance(error, Invalid) or any(text in error.server_message for text in LIMIT_RANGE_TEXTS)
        if not may_fit:
            raise
        reduced = remove_default_requests(body)
        if reduced is None:
            raise
    return await send(reduced)


def _explain_rejection(job: Job, name: str, error: KubeError) -> str:
    """Return the server's message, which names the quota, policy or webhook at fault.

    Removing the pod name keeps it stable.
    """
    if isinstance(error, RequestTimeout):
        return "pod creation timed out; check for a slow admission webhook"
    message = error.server_message.replace(f'"{name}" ', "")
    if POD_SECURITY_TEXT in message:
        return f"{message}. {explain_privileges(job)}".rstrip()
    return message


def is_transition(before: JobStatus, after: JobStatus) -> bool:
    progress = {name: getattr(before, name) for name in PROGRESS_FIELDS}
    return after.model_copy(update=progress) != before
