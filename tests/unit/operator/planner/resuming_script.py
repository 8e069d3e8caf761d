"""A script that saves and resumes, driven through the planner."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from msgspec import structs

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.status.job import JobStatus
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import (
    AgentState,
    CheckpointUse,
    Metrics,
    RankState,
    Report,
    ResumeEvidence,
)
from ciuic_operator import planner
from ciuic_operator.outputs.alerts.model import Alert
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from tests.support.builders import (
    NOW,
    PODS,
    job,
    quiesced_report,
    status,
    training_report,
    world,
)

Fields = dict[str, Any]
SAVED = CheckpointId(step=80, attempt=1)
READ: Fields = {"was_read": True}


@dataclass
class Script:
    """A job with two pods that saves to a shared volume and has no store."""

    checkpoint: Fields = field(default_factory=dict)
    status: JobStatus = field(default_factory=status)
    alerts: list[Alert] = field(default_factory=list)
    seconds: int = 0
    spec: Fields = field(default_factory=dict)

    def reconcile(self, *reports: Report) -> None:
        fields: Fields = {"command": ["python", "train.py"], "checkpoint": {"directory": "/out", **self.checkpoint}}
        fields |= self.spec
        self.seconds += 1
        now = NOW + timedelta(seconds=self.seconds)
        before = self.status
        observed = world(job(before, **fields), PODS, {i: structs.replace(r, run=None) for i, r in enumerate(reports)})
        self.status = planner.plan(replace(observed, now=now)).status
        self.alerts += detect_alerts(job(self.status, **fields), before, now)

    def report(
        self, step: int, *pods: Fields, use: Fields | None = None, exit_code: int | None = None, **rank: Any
    ) -> None:
        """Report `step` from both pods, with the given evidence. The steps are counted unless `rank` says otherwise."""
        reports = []
        for slot in (0, 1):
            fields: Fields = {"is_confirmed": True, "has_continued": step > 0}
            evidence = ResumeEvidence(checkpoint=SAVED, **fields | pods[slot]) if pods else None
            state = RankState(
                rank=slot, phase=Phase.STEP, step=step, exit_code=exit_code, **rank or {"relative_step": True}
            )
            reports.append(
                structs.replace(
                    training_report(slot, self.status.attempt),
                    state=AgentState.RUNNING if exit_code is None else AgentState.EXITED,
                    uploads_done=exit_code is not None,
                    ranks=(state,),
                    metrics=Metrics(step=step) if step else None,
                    local_checkpoints=(SAVED,),
                    checkpoint_use=CheckpointUse(detected=True, resume=evidence, **use or {}),
                )
            )
        self.reconcile(*reports)

    def restart(self, kept: tuple[CheckpointId, ...] = (SAVED,)) -> "Script":
        """Crash at step 95, and start the ranks again in pods that have the checkpoints `kept`."""
        self.report(1)
        self.report(95)
        self.report(95, exit_code=1)
        self.reconcile(*(quiesced_report(slot, 2, local_checkpoints=kept) for slot in (0, 1)))
        assert (self.status.attempt, self.status.ranks_started) == (2, True)
        self.alerts.clear()
        return self

    @property
    def outcome(self) -> ResumeOutcome:
        resume = self.status.resume
        recorded = self.status.failure_history[0].resume
        assert resume is not None and recorded is not None and recorded.outcome is resume.outcome
        return resume.outcome


def at_step(step: int, rank: int) -> Fields:
    return {"saved_step": 80, "first_steps": {rank: step}}
