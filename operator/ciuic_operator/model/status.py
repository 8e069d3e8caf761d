"""Pure helpers that read and update a job's status: its conditions, warnings, timestamps and messages.

A status is immutable, so each update returns a copy. Before one is written, `fit_to_schema` shortens what is too long.
The API server would otherwise reject the whole status, and since the operator persists before it acts, that would block
a recovery.
"""

import functools
import re
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar

from ciuic_api.reasons import Reason, rank_warning
from ciuic_api.schema import Schema, Truncated
from ciuic_api.status.job import (
    CONDITION_STATES,
    MAX_LINEAGE_LINKS,
    TERMINAL,
    Condition,
    ConditionType,
    Failure,
    JobStatus,
    State,
)
from ciuic_api.status.problems import JobWarning
from ciuic_api.status.waits import Wait
from ciuic_api.wire.lineage import MAX_SKIPS, Attempt

INT64_MAX = 2**63 - 1
T = TypeVar("T", bound=Schema)


def timestamp(time: datetime) -> str:
    return f"{time.astimezone(UTC).isoformat()[:19]}Z"  # This is faster than strftime.


def parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text)


def seconds_since(text: str | None, now: datetime) -> float:
    """Return the seconds since an RFC 3339 timestamp, or 0 if the timestamp is not set."""
    return (now - parse_time(text)).total_seconds() if text else 0.0


def is_overdue(wait: Wait, now: datetime) -> bool:
    return wait.deadline is not None and now >= parse_time(wait.deadline)


Fields = ParamSpec("Fields")


def _make_updater(_constructor: Callable[Fields, JobStatus]) -> Callable[Concatenate[JobStatus, Fields], JobStatus]:
    """Borrow the constructor's signature, so that mypy checks the field names and types of every update."""

    def update(status: JobStatus, /, *_: Fields.args, **updates: Fields.kwargs) -> JobStatus:
        old = vars(status)
        new = {name: value for name, value in updates.items() if value is not old[name] and value != old[name]}
        return status.model_copy(update=new) if new else status

    return update


update_status = _make_updater(JobStatus)
"""Return a copy of the status with the given fields replaced, or the same object if no value differs."""


def set_state(
    status: JobStatus, state: State, reason: Reason, message: str, now: datetime, generation: int
) -> JobStatus:
    """Return a copy of the job status with the given state, reason and message, and with matching conditions."""
    if status.state is not state or not status.state_since:
        status = update_status(status, state=state, state_since=timestamp(now))
    status = update_status(
        status,
        reason=str(reason),
        message=message,
        announces_restart=False,
        observed_generation=generation,
    )
    existing = {condition.type: (condition.status, condition.reason) for condition in status.conditions}
    for kind, states in CONDITION_STATES.items():
        is_true = state in states
        if kind not in existing and not is_true:
            continue  # As in a Job, a condition appears when it first holds.
        if kind is ConditionType.RECONCILING and not is_true:  # By the convention of kstatus, it is then absent.
            status = update_status(status, conditions=tuple(item for item in status.conditions if item.type != kind))
            continue
        # Other messages contain counters. Following them would turn every progress update into an immediate write.
        if existing.get(kind) != (str(is_true), reason) or reason is Reason.TRAINING:
            status = set_condition(status, kind, Observation(str(is_true), reason, message if is_true else ""), now)
    return status


class Observation(NamedTuple):
    status: str
    """True, False or Unknown."""
    reason: str
    message: str = ""


def set_condition(status: JobStatus, kind: ConditionType, observed: Observation, now: datetime) -> JobStatus:
    """Add or replace a condition. Its transition time changes only together with its status."""
    conditions = {condition.type: condition for condition in status.conditions}
    previous = conditions.get(kind)
    since = None
    if previous is not None and previous.status == observed.status:
        if (previous.reason, previous.message) == (observed.reason, observed.message):
            return status
        since = previous.last_transition_time
    conditions[kind] = Condition(
        type=kind,
        **observed._asdict(),
        last_transition_time=since or timestamp(now),
        observed_generation=status.observed_generation,
    )
    # Conditions of another version are dropped, because they would become stale.
    return update_status(status, conditions=tuple(conditions[known] for known in ConditionType if known in conditions))


def set_observed_generation(status: JobStatus, generation: int) -> JobStatus:
    """Mark the status and all its conditions as current. `kubectl wait` ignores conditions of an older generation."""
    conditions = status.conditions
    if any(condition.observed_generation != generation for condition in conditions):
        conditions = tuple(condition.model_copy(update={"observed_generation": generation}) for condition in conditions)
    return update_status(status, observed_generation=generation, conditions=conditions)


def find_warning(status: JobStatus, reason: str) -> JobWarning | None:
    for warning in status.warnings:
        if warning.reason == reason:
            return warning
    return None


def replace_warning(status: JobStatus, reason: str, warning: JobWarning | None) -> JobStatus:
    """Add or replace the warning with this reason, or remove it if `warning` is None.

    The most important warning stays first.
    """
    warnings = [other for other in status.warnings if other.reason != reason]
    if warning is not None:
        warnings.append(warning)
    return update_status(status, warnings=tuple(sorted(warnings, key=lambda entry: rank_warning(entry.reason))))


def get_lineage_tip(status: JobStatus) -> int | None:
    """Return the newest attempt whose ranks have started.

    Only its checkpoints and those of its ancestors can be restored.
    """
    return status.attempt if status.ranks_started else status.parent


def get_restored_step(status: JobStatus) -> int:
    """Return the step of the checkpoint that the current attempt has restored, or 0 if it has none."""
    return status.restored.step if status.restored is not None else 0


def append_lineage_link(status: JobStatus, link: Attempt) -> JobStatus:
    """Append an attempt to the checkpoint lineage in the job status, dropping the oldest entries if it is full.

    The store records only the attempts up to the last committed checkpoint. If a dropped attempt is newer than that,
    the next entry inherits its parent, restored checkpoint and skipped samples.
    """
    links = [*status.lineage, link]
    committed = status.last_committed
    while len(links) > MAX_LINEAGE_LINKS:
        dropped = links.pop(0)
        if committed is None or dropped.attempt > committed.attempt:
            skips = (*dropped.skipped_samples, *links[0].skipped_samples)[-MAX_SKIPS:]
            links[0] = replace(links[0], parent=dropped.parent, restored=dropped.restored, skipped_samples=skips)
    return update_status(status, lineage=tuple(links))


def update_last_failure(status: JobStatus, **fields: Any) -> JobStatus:
    """Return a copy of the status in which the newest failure has the given fields. There must be one."""
    *older, newest = status.failure_history
    return update_status(status, failure_history=(*older, newest.model_copy(update=fields)))


def is_blocked(status: JobStatus) -> bool:
    """Return whether the job is blocked and needs intervention, as opposed to restarting for the same reason."""
    return find_blocking_reason(status) is not None


def find_blocking_reason(status: JobStatus) -> str | None:
    """Return why the job needs intervention. After a release, that stays true while the job tries again."""
    if status.state in (*TERMINAL, State.RUNNING):
        return None
    if Reason.parse(status.reason).entry.blocks and not status.announces_restart:
        return status.reason
    if status.release is not None and status.release.blocker is not None:
        return status.release.blocker.reason
    return None


def list_failures_since_start(status: JobStatus) -> list[Failure]:
    """Return the failures since the job was started, resumed or retried, oldest first."""
    return [entry for entry in status.failure_history if entry.at >= (status.start_time or "")]


def follows_failure(status: JobStatus, failure: Failure) -> bool:
    """Return whether the current attempt is the automatic restart after a failure, with no suspension or retry
    between."""
    return status.previous_attempt == failure.attempt and failure.at >= (status.start_time or "")


def have_ranks_run(status: JobStatus) -> bool:
    """Return whether the job's ranks have run, even if they only crashed. Its spec can then pass preflight."""
    return has_signs_of_training(status) or bool(status.failure_history)


def has_signs_of_training(status: JobStatus) -> bool:
    """Return whether the job has reported a step, started with or written a checkpoint, or reached the minimum uptime.

    Unlike `status.has_trained`, this needs no proof, so it also holds for a script that shows neither steps nor saves.
    """
    # A new job inherits the last checkpoint of its run before any of its own ranks have started.
    is_saved = status.last_committed is not None or status.last_checkpoint is not None
    has_checkpoint = is_saved and (status.ranks_started or bool(status.failure_history))
    return status.highest_step > 0 or has_checkpoint or status.min_uptime_reached


# The limits of the schema


def fit_to_schema(model: T, persisted: T | None = None) -> T:
    """Return a validated copy in which strings keep their start, lists keep their end and integers fit into 64 bits.

    Fields shared with `persisted` are known to fit and are skipped. Raises ValidationError for an unknown field or a
    value of the wrong type, which `model_copy` does not detect.
    """
    if model is persisted:
        return model
    limits = _get_max_lengths(type(model))
    known = vars(persisted) if persisted is not None else {}
    fields = dict(vars(model))
    for name, value in fields.items():
        if value is not known.get(name):
            fields[name] = _fit_value(value, limits.get(name))
    return model.model_validate(fields)


def _fit_value(value: Any, max_length: int | None = None) -> Any:
    if type(value) is int:
        return max(-INT64_MAX, min(value, INT64_MAX))
    if isinstance(value, str):
        return value[:max_length]
    if isinstance(value, tuple):
        if max_length:
            value = value[-max_length:]
        return tuple(_fit_value(item) for item in value)
    if isinstance(value, Attempt):
        return replace(value, skipped_samples=value.skipped_samples[-MAX_SKIPS:])
    if isinstance(value, Schema):
        return fit_to_schema(value)
    return value


@functools.cache
def _get_max_lengths(model: type[Schema]) -> dict[str, int]:
    return {
        name: constraint.length
        for name, field in model.model_fields.items()
        for constraint in field.metadata
        if isinstance(constraint, Truncated)
    }


# Messages


def join_sentences(*parts: str) -> str:
    """Join the non-empty parts as sentences, adding capitals and periods where they are missing.

    Text from agents, the store and Kubernetes may be a fragment. A leading field path or identifier keeps its case.
    """
    sentences = []
    for part in parts:
        sentence = part.strip()
        if not sentence:
            continue
        if re.match(r"[a-z]+ ", sentence):
            sentence = sentence[0].upper() + sentence[1:]
        if not sentence.endswith((".", "!", "?")):
            sentence += "."
        sentences.append(sentence)
    return " ".join(sentences)


def format_all_ranks(world_size: int) -> str:
    """Return a sentence subject that refers to every rank of a job, such as "All 8 ranks"."""
    return "Rank 0" if world_size == 1 else f"All {world_size} ranks"
