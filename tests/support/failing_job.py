"""A job with two pods whose attempts end as a test says.

The real planner decides, and pods follow its actions at once.
"""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import (
    AgentState,
    CheckpointUse,
    Directive,
    ForkPoint,
    LoadFailure,
    RankState,
    Report,
    ResumeEvidence,
    StoreState,
)
from ciuic_operator import planner
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.status import seconds_since, timestamp
from ciuic_operator.model.world import Node, Pod
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from tests.support import builders
from tests.support.builders import KINDS, NOW

TRAINER: dict[str, Any] = {"training": {"steps": 100_000}}
SCRIPT = KINDS["script with a directory"]
BARE_SCRIPT = KINDS["script without a store"]
BUG = "ValueError: bad record"
SLOTS = (0, 1)


def format_traceback(error: str) -> list[str]:
    return ["Traceback (most recent call last):", '  File "/app/train.py", line 9, in <module>', *error.split("\n")]


@dataclass
class FailingJob:
    spec: dict[str, Any] = field(default_factory=lambda: SCRIPT)
    free_nodes: int = 0
    attempt_seconds: float = 1
    """How long each attempt runs before it fails."""
    rank: dict[str, Any] = field(default_factory=dict)
    """More fields for the state of each rank."""
    use: CheckpointUse | None = None
    """What each pod reports while its ranks run."""
    status: JobStatus = field(default_factory=lambda: builders.status(last_start_time=timestamp(NOW)))
    pods: dict[int, Pod] = field(default_factory=lambda: dict(enumerate(builders.PODS)))
    store: StoreState = StoreState.OK
    saved: list[CheckpointId] = field(default_factory=list)
    automatic_saves: list[CheckpointId] = field(default_factory=list)
    restart_request: str = ""
    is_attended: bool = False
    seconds: float = 0
    start_seconds: list[float] = field(default_factory=list)
    directives: list[Directive] = field(default_factory=list)
    """The time of each restart, and the directive with which pod 0 has started."""
    messages: list[str] = field(default_factory=list)
    alerts: list[str] = field(default_factory=list)
    blamed_nodes: set[str] = field(default_factory=set)
    boots: dict[int, int] = field(default_factory=lambda: dict.fromkeys(SLOTS, 0))
    _attempts: dict[int, Attempt] = field(default_factory=dict)

    @property
    def has_failed(self) -> bool:
        return self.status.state is State.FAILED

    @property
    def restored_steps(self) -> list[int]:
        return [directive.restore.checkpoint.step if directive.restore else 0 for directive in self.directives]

    def train(self, step: int, *saved_steps: int, is_automatic: bool = False) -> "FailingJob":
        """Reach a step, and commit checkpoints on the way."""
        checkpoints = [CheckpointId(saved, self.status.attempt) for saved in saved_steps]
        self.saved += checkpoints
        if is_automatic:
            self.automatic_saves += checkpoints
        self._attempts |= {link.attempt: link for link in self.status.lineage}
        self.reconcile(*(self.report(slot, step) for slot in SLOTS))
        return self

    def crash(
        self, error: str = BUG, step: int = 0, *, slots: tuple[int, ...] = (1,), code: int = 1, **fields: Any
    ) -> "FailingJob":
        """End the attempt with an exception, and start the next one.

        `fields` are for the reports of the failed pods.
        """
        self.end_attempt(error, step, slots=slots, code=code, **fields)
        return self.restart()

    def end_attempt(
        self, error: str = BUG, step: int = 0, *, slots: tuple[int, ...] = (1,), code: int = 1, **fields: Any
    ) -> None:
        self.seconds += self.attempt_seconds
        lines = format_traceback(error) if code == 1 else error.split("\n")
        reports = [self.report(slot, step) for slot in SLOTS]
        for slot in slots:
            failure = describe_failure(slot, code, lines, 0.5) if code else None
            reports[slot] = self.report(slot, step, code, **({"failure": failure} | fields))
        attempt = self.status.attempt
        self.reconcile(*reports)
        assert self.has_failed or self.status.attempt > attempt, self.status.message

    def fail_to_load(self, error: str = "KeyError: 'x'", *, is_injected: bool = True, code: int = 1) -> "FailingJob":
        assert self.status.restored is not None
        failure = LoadFailure(error=error, is_injected=is_injected)
        use = CheckpointUse(resume=ResumeEvidence(checkpoint=self.status.restored, load_failure=failure))
        return self.crash(error, code=code, checkpoint_use=use)

    def lose_pod(self, reason: str, message: str = "") -> "FailingJob":
        """Let Kubernetes fail pod 1, and start the next attempt."""
        self.seconds += self.attempt_seconds
        self.pods[1] = replace(
            self.pods[1], phase="Failed", status_reason=reason, status_message=message, deletion_grace_seconds=0
        )
        self.reconcile(self.report(0, 0))
        del self.pods[1]
        return self.restart()

    def crash_until_failed(self, error: str = BUG, step: int = 0, **fields: Any) -> tuple[str, int]:
        """Return the job's reason and its number of restarts, after at most 50 crashes."""
        for _ in range(50):
            if self.crash(error, step, **fields).has_failed:
                break
        return self.status.reason, self.status.restarts.total

    def restart(self) -> "FailingJob":
        """Do what the planner asks, and wait for as long as it says, until the ranks start or the job has failed."""
        for _ in range(10):
            if self.has_failed:
                return self
            plan = self.prepare()
            if self.status.ranks_started:
                self.start_seconds.append(self.seconds)
                self.directives.append(plan.directives[self.pods[0].uid])
                return self
            if plan.is_waiting_for(WaitKind.BACKOFF):
                self.seconds = max(self.seconds, -seconds_since(self.status.next_start_time, NOW))
        raise AssertionError(f"the job does not start: {self.status.message}")

    def prepare(self) -> Plan:
        """Make one pass with agents that have no ranks."""
        return self.reconcile(*(self.report(slot) for slot in self.pods))

    def report(self, slot: int, step: int | None = None, code: int | None = None, **fields: Any) -> Report:
        attempt = self.status.attempt
        state = AgentState.QUIESCED
        if step is not None:
            state = AgentState.RUNNING if code is None else AgentState.EXITED
            fields.setdefault("checkpoint_use", self.use)
            fields["ranks"] = (RankState(rank=slot, phase=Phase.STEP, step=step, exit_code=code, **self.rank),)
        if not builders.job(**self.spec).has_store:
            fields |= {"run": None, "local_checkpoints": tuple(self.saved)}
            fields["automatic_checkpoints"] = tuple(self.automatic_saves)
        elif slot == 0:
            fields["run"] = builders.run_state(
                attempt,
                store=self.store,
                manifests=tuple(self.saved),
                automatic_manifests=tuple(self.automatic_saves),
                attempts=tuple(self._attempts.values()),
            )
        incarnation = self.pods[slot].incarnation
        identity = {"boot": f"{incarnation}-{self.boots[slot]}", "incarnation": incarnation}
        return builders.report(slot, attempt, state, fork_point=ForkPoint(), **identity, **fields)

    def reconcile(self, *reports: Report) -> Plan:
        job = replace(builders.job(self.status, **self.spec), restart_request=self.restart_request)
        names = [f"node{number}" for number in range(len(SLOTS) + self.free_nodes)]
        nodes = {name: Node(name=name, ready=True, unreachable=False) for name in names}
        free = {name: node for name, node in nodes.items() if all(pod.node != name for pod in self.pods.values())}
        slots = {pod.incarnation: slot for slot, pod in self.pods.items()}
        by_slot = {slots[report.incarnation]: report for report in reports}
        world = builders.world(job, tuple(self.pods.values()), by_slot, nodes=nodes)
        world = replace(world, now=NOW + timedelta(seconds=self.seconds), is_attended=self.is_attended)
        plan = planner.plan(replace(world, free_nodes=free if needs_free_nodes(world) else {}))

        self.alerts += [alert.kind for alert in detect_alerts(replace(job, status=plan.status), self.status, world.now)]
        self.status = JobStatus.model_validate(plan.status.to_json())
        self.messages.append(self.status.message)
        self.blamed_nodes.update(entry.node for entry in self.status.excluded_nodes)
        self._carry_out(plan, [name for name in free if name not in job.excluded_nodes])
        return plan

    def _carry_out(self, plan: Plan, usable_nodes: list[str]) -> None:
        for directive in plan.directives.values():
            if directive.restart_boot:
                self.boots[directive.slot] += 1
        for action in plan.actions:
            if isinstance(action, DeletePod):
                self.pods = {slot: pod for slot, pod in self.pods.items() if pod.uid != action.uid}
            elif isinstance(action, CreatePod):
                self.pods[action.slot] = builders.pod(action.slot, action.incarnation, node=usable_nodes.pop(0))
