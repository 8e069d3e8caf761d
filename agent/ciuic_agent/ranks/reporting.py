"""Conversion of the ranks' progress records into the states, failures and metrics that the agent reports."""

import enum
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from ciuic.ipc.messages import RankMessage
from ciuic.ipc.progress import Measurement, Progress, ProgressReader, Source
from ciuic.progress import MAX_STEPS
from ciuic.protocol.named_values import MAX_VALUES, STANDARD_NAMES, is_valid_name
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic.system.cgroup_memory import OomKill
from ciuic_agent.ranks import exit_cause
from ciuic_agent.ranks.log_watch import Capture
from ciuic_agent.ranks.processes import RankProcess
from ciuic_api.wire.messages import (
    LOADING_PHASES,
    AgentFailure,
    GpuUsage,
    LoggedLoss,
    Loss,
    Metrics,
    NamedValue,
    PhaseTime,
    RankState,
    encode_number,
)
from ciuic_store.redaction import redact

RATE_WINDOW_STEPS = 30
MAX_REPORTED_TIMEOUT_SECONDS = 1e9


@dataclass(frozen=True, kw_only=True)
class RankInfo:
    """The state of one rank at the time diagnostics are requested."""

    rank: int
    pid: int | None
    """The process ID, or None if the process has exited."""
    worker_pid: int = 0
    """The ID of the process that the startup hook has registered, or 0. It differs from `pid` below a wrapper."""
    exit_code: int | None
    collectives_file: Path
    progress: Mapping[str, Any]
    lines: Sequence[str]
    process: str = ""
    """Names the process if it is not the rank itself, as in a Ray job."""
    group: str = ""


def describe_progress(reader: ProgressReader | None) -> dict[str, Any]:
    """Return a progress record for diagnostics. The result is empty if there is none."""
    if reader is None or (progress := reader.read()) is None:
        return {}
    return asdict(progress)


def read_rank_states(
    ranks: Mapping[int, RankProcess], readers: Mapping[int, ProgressReader], now: float
) -> tuple[RankState, ...]:
    return tuple(_describe_rank(rank, readers[number].read(), now) for number, rank in sorted(ranks.items()))


def _describe_rank(rank: RankProcess, progress: Progress | None, now: float) -> RankState:
    """Return a rank's state.

    Its idle time counts from its last progress, or from its last output if it reports none.
    """
    state = RankState(rank=rank.rank, exit_code=rank.exit_code)
    if progress is not None:
        state = replace(
            state,
            phase=progress.phase,
            step=progress.step,
            micro_step=progress.micro_step,
            compute_seconds=round(progress.compute_seconds, 6),
            total_steps=progress.total_steps,
            epoch_records=progress.epoch_records,
            epoch_steps=progress.epoch_steps,
        )
    if progress is None or progress.phase is Phase.SCRIPT:
        return replace(state, no_output_seconds=max(0.0, now - rank.last_output_at))
    return replace(state, stalled_seconds=max(0.0, now - progress.updated_at_seconds))


def add_step_origin(state: RankState, progress: Progress | None) -> RankState:
    """Return the state of a custom script's rank with the information needed to compare steps between attempts."""
    if progress is None:
        return state
    # A script that uses the progress API may have resumed without reporting it.
    is_known = progress.source is Source.FRAMEWORK or progress.first_step > 0
    return replace(
        state, first_step=progress.first_step if is_known else None, relative_step=progress.source is Source.COUNTED
    )


def add_group_timeout(state: RankState, seconds: float) -> RankState:
    """Return the state with the timeout from a process's record, which may hold any number."""
    if seconds > 0:
        return replace(state, group_timeout_seconds=min(seconds, MAX_REPORTED_TIMEOUT_SECONDS))
    return state


def has_stepped(progress: Progress, restored_step: int) -> bool:
    """Return whether a rank has completed a step. A script need not count from the restored checkpoint."""
    is_restored_step = progress.source is Source.EXPLICIT and progress.step == restored_step
    return progress.step > progress.first_step and not is_restored_step


class StartupState(enum.IntEnum):
    """The states that ranks pass through between process start and their first completed training step."""

    LOADING = 0
    FIRST_STEP = 1
    TRAINING = 2
    """Every local rank has completed a training step."""


def find_startup_state(readers: Iterable[ProgressReader], restored_step: int) -> StartupState:
    """Return the startup state of the slowest rank. Ranks that do not report progress are ignored."""
    records = [reader.read() for reader in readers]
    reporting = [record for record in records if record is not None and record.phase is not Phase.SCRIPT]
    if all(has_stepped(record, restored_step) for record in reporting):
        return StartupState.TRAINING
    if any(record.phase in LOADING_PHASES for record in reporting):
        return StartupState.LOADING
    return StartupState.FIRST_STEP


def find_first_failure(
    ranks: Sequence[RankProcess], now: float, oom_kill: OomKill | None, idle_gpus: Sequence[GpuUsage] = ()
) -> AgentFailure | None:
    """Describe the failure of the rank that failed first, which usually caused the others.

    Returns None if none failed.
    """
    failed = [
        (rank.aborted_at or rank.exited_at or now, local_rank)
        for local_rank, rank in enumerate(ranks)
        if rank.exit_code not in (None, 0, STOPPED_EXIT_CODE) or rank.is_aborting(now)
    ]
    if not failed:
        return None
    failed_at, local_rank = min(failed)
    first = ranks[local_rank]
    return exit_cause.describe_failure(
        first.rank,
        first.exit_code,
        list(first.lines),
        now - failed_at,
        oom_kill,
        idle_gpus=idle_gpus,
        local_rank=local_rank,
        recorded=first.error,
    )


@dataclass
class MetricsTracker:
    """Computes training metrics from rank 0's progress record and from the numbers that log rules capture."""

    restored_step: int
    _samples: list[tuple[float, int]] = field(default_factory=list)
    """The (monotonic time, step) pairs at which recent steps were first observed."""
    _pid: int = 0
    """The process that has made those steps."""
    _captured: dict[str, tuple[Capture, int]] = field(default_factory=dict)
    """Each captured number, and the step at which it was first observed."""
    _loss_step: int = 0
    """The step at which the latest loss was measured."""

    def update(
        self, progress: Progress | None, values: Mapping[str, Measurement], captures: Mapping[str, Capture], now: float
    ) -> Metrics | None:
        """Return the metrics, or None if there are none yet.

        A captured number replaces a reported one of the same name.
        """
        if progress is not None and has_stepped(progress, self.restored_step):
            metrics = self._read_progress(progress, now)
            self._loss_step = progress.metrics_step
        elif captures:
            metrics = _read_logged_step(captures)
        else:
            return None
        named = dict(values)
        standard = dict[str, Any]()
        for name, capture in captures.items():
            if name == "step":
                continue
            if name not in self._captured or self._captured[name][0] is not capture:
                self._captured[name] = capture, metrics.step
            if name == "loss":
                self._loss_step = self._captured[name][1]
            if name in ("learning_rate", "tokens_per_second"):  # JSON has no number for other values.
                standard[name] = capture.value if math.isfinite(capture.value) else None
            elif name in STANDARD_NAMES:
                standard[name] = encode_number(capture.value)
            else:
                named[name] = Measurement(capture.value, self._captured[name][1])
        encoded = (
            NamedValue(name=redact(name), value=encode_number(value), step=min(step, MAX_STEPS))
            for name, (value, step) in named.items()
            if is_valid_name(name)
        )
        return replace(metrics, values=tuple(encoded)[:MAX_VALUES], **standard)

    def list_earlier_loss(self, metrics: Metrics) -> tuple[LoggedLoss, ...]:
        """Return the loss of the latest metrics with its own step, if it was measured before their step."""
        if metrics.loss is None or self._loss_step >= metrics.step:
            return ()
        step = self._loss_step
        return (LoggedLoss(number=0, step=step, is_step_from_log=metrics.is_step_from_log, loss=metrics.loss),)

    def _read_progress(self, progress: Progress, now: float) -> Metrics:
        if progress.pid != self._pid:  # The time between two trainings of a command is no step.
            self._pid = progress.pid
            self._samples = []
        if not self._samples or self._samples[-1][1] != progress.step:
            self._samples = [*self._samples[-RATE_WINDOW_STEPS:], (now, progress.step)]
        (first_at, first_step) = self._samples[0]
        (last_at, last_step) = self._samples[-1]
        steps_per_second = None
        if last_at > first_at:
            steps_per_second = (last_step - first_step) / (last_at - first_at)
        return Metrics(
            step=progress.step,
            loss=_encode_loss(progress.loss),
            tokens_per_second=progress.tokens_per_second,
            steps_per_second=steps_per_second,
            eval_loss=_encode_loss(progress.eval_loss),
            learning_rate=progress.learning_rate,
            gradient_norm=_encode_loss(progress.gradient_norm),
            skipped_steps=progress.skipped_steps,
            save_milliseconds=progress.save_microseconds // 1000,
        )


def _read_logged_step(captures: Mapping[str, Capture]) -> Metrics:
    """Return metrics whose step is the number in the group `step`, or else the number of matching lines."""
    if (step := captures.get("step")) is not None and 0 <= step.value < MAX_STEPS:
        return Metrics(step=int(step.value), is_step_from_log=True, is_step_named=True)
    return Metrics(step=max(capture.count for capture in captures.values()), is_step_from_log=True)


def _encode_loss(loss: float | None) -> Loss | None:
    return None if loss is None else encode_number(loss)


# --- Validates the notifications that ranks send to the agent ---

_TYPES: dict[str, type[RankMessage]] = {kind.__name__: kind for kind in get_args(RankMessage)}


def decode_rank_message(datagram: bytes) -> RankMessage | None:
    """Decode a rank's message. Returns None for invalid data, since any process in the pod can write to the socket."""
    try:
        name, fields = msgspec.json.decode(datagram, type=tuple[str, msgspec.Raw])
        message: RankMessage = msgspec.json.decode(fields, type=_TYPES[name])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, KeyError):
        return None
    return message


# --- Statistics of training phase durations, from which the operator derives its stall timeouts ---

PhaseDurations = Mapping[Phase, tuple[int, tuple[float, ...]]]
"""For each phase of one rank, the number of completions and the most recent durations in seconds, oldest first."""
PAUSE_RATIO = 2.0
"""A step that takes this many times as long as both of its neighbors may contain an unreported save or evaluation."""


def summarize_phase_times(ranks: Iterable[PhaseDurations]) -> tuple[PhaseTime, ...]:
    """Return the highest p99 duration and sample count of any rank, for each phase.

    Counts are not summed, because ranks run in lockstep and their samples are not independent.
    """
    counts: dict[Phase, int] = {}
    slowest_seconds: dict[Phase, float] = {}
    pauses: dict[Phase, float] = {}
    for durations in ranks:
        for phase, (count, seconds) in durations.items():
            counts[phase] = max(counts.get(phase, 0), count)
            slowest_seconds[phase] = max(slowest_seconds.get(phase, 0.0), percentile(seconds, 0.99))
            pauses[phase] = max(pauses.get(phase, 0.0), _find_longest_pause(phase, seconds))
    return tuple(
        PhaseTime(
            phase=phase,
            count=counts[phase],
            p99_seconds=round(slowest_seconds[phase], 2),
            pause_seconds=round(pauses[phase], 2),
        )
        for phase in sorted(counts)
    )


def _find_longest_pause(phase: Phase, seconds: Sequence[float]) -> float:
    """Return the duration of the longest save or evaluation among the samples. Consecutive slow steps do not count."""
    if phase in (Phase.CHECKPOINT, Phase.EVAL):
        return max(seconds)
    if phase is not Phase.STEP:
        return 0.0
    triples = zip(seconds, seconds[1:], seconds[2:], strict=False)
    return max((step for before, step, after in triples if step > PAUSE_RATIO * max(before, after)), default=0.0)


def percentile(values: Iterable[float], fraction: float) -> float:
    """Return the nearest-rank percentile: the smallest value that at least `fraction` of the values do not exceed."""
    ordered = sorted(values)
    rank = math.ceil(len(ordered) * round(fraction * 100) / 100)  # Whole percents avoid a rounding error.
    return ordered[max(0, rank - 1)]
