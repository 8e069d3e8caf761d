"""Conversion of the ranks' progress records into the states, failures and metrics that the agent reports."""

import enum
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ciuic_api.wire.messages import LOADING_PHASES, STOPPED_EXIT_CODE, AgentFailure, Loss, Metrics, RankState
from ciuic_trainer.ipc.progress import Phase, Progress, ProgressReader
from ciuic_trainer.system.cgroup_memory import OomKill

from . import exit_cause
from .processes import Rank

PACE_STEPS = 30


def rank_states(ranks: Mapping[int, Rank], readers: Mapping[int, ProgressReader], now: float) -> tuple[RankState, ...]:
    states = []
    for number, rank in sorted(ranks.items()):
        seen = readers[number].read()
        moved_at = seen.updated_at_seconds if seen is not None and seen.phase is not Phase.SCRIPT else None
        states.append(
            RankState(
                rank=number,
                phase=seen.phase if seen else Phase.INIT,
                step=seen.step if seen else 0,
                micro_step=seen.micro_step if seen else 0,
                stalled_seconds=max(0.0, now - moved_at) if moved_at is not None else 0.0,
                no_output_seconds=max(0.0, now - rank.printed_at) if moved_at is None else 0.0,
                exit_code=rank.exit_code,
                compute_seconds=round(seen.compute_seconds, 6) if seen else 0.0,
            )
        )
    return tuple(states)


class Start(enum.IntEnum):
    """The stages that ranks pass through between process start and their first completed training step."""

    LOADS = 0
    COMPUTES = 1
    TRAINS = 2
    """Every local rank has completed a training step."""


def start_of(readers: Iterable[ProgressReader], restored_step: int) -> Start:
    """Return the startup stage of the slowest rank. Ranks that do not report progress are ignored."""
    seen = [found for reader in readers if (found := reader.read()) is not None and found.phase is not Phase.SCRIPT]
    if all(one.step > restored_step for one in seen):
        return Start.TRAINS
    return Start.LOADS if any(one.phase in LOADING_PHASES for one in seen) else Start.COMPUTES


def rank_failure(ranks: Sequence[Rank], now: float, oom_kill: OomKill | None) -> AgentFailure | None:
    """Describe the failure of the rank that exited first, which usually caused the others. Returns None if none failed."""
    dead = [rank for rank in ranks if rank.exit_code not in (None, 0, STOPPED_EXIT_CODE)]
    if not dead:
        return None
    first = min(dead, key=lambda rank: (rank.ended_at or now, rank.rank))
    return exit_cause.describe(
        first.rank, first.exit_code or 0, list(first.lines), now - (first.ended_at or now), oom_kill
    )


@dataclass
class Pace:
    """Computes training metrics from rank 0's progress record, once the attempt has completed its first step."""

    restored_step: int
    _seen: list[tuple[float, int]] = field(default_factory=list)
    """The (monotonic time, step) pairs at which recent steps were first observed."""

    def metrics(self, seen: Progress | None, now: float) -> Metrics | None:
        if seen is None or seen.step <= self.restored_step:
            return None
        if not self._seen or self._seen[-1][1] != seen.step:
            self._seen = [*self._seen[-PACE_STEPS:], (now, seen.step)]
        (then, first), (last, step) = self._seen[0], self._seen[-1]
        return Metrics(
            step=seen.step,
            loss=_told(seen.loss),
            tokens_per_second=seen.tokens_per_second,
            steps_per_second=(step - first) / (last - then) if last > then else None,
            eval_loss=_told(seen.eval_loss),
            skipped_steps=seen.skipped_steps,
        )


def _told(loss: float | None) -> Loss | None:
    if loss is None or math.isfinite(loss):
        return loss
    if math.isnan(loss):
        return "nan"
    return "inf" if loss > 0 else "-inf"
