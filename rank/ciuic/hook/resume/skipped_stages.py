"""Asks for a restart with a new seed if a script has skipped a training whose seed it was given.

Its next training would otherwise get the draws of the skipped one, so that two members of an ensemble would be equal.
The script has already created its model and its data by then, so a new seed within the process would be too late.

The skipped stages get the mark `skipped/`, and `seeds` never repeats their numbers again. One rank's request restarts
all ranks, and each pod gets the marks of all others.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from ciuic.ipc.checkpoint_directory import Briefing, Seed, TrainingStage

from ..observations.record import Record
from ..observations.stage_files import get_marker, list_finished_stages
from ..observations.stages import Stages
from ..patching import log
from . import seeds

RESTART_TIMEOUT_SECONDS = 300.0


def check_seed(record: Record, stages: Stages, stage: TrainingStage, *, is_resumed: bool) -> bool:
    """Wait until the job restarts the command, unless a stage may begin with the seed of this process.

    Returns whether the stage has the draws of a skipped one all the same, as a resumed stage may.
    """
    seed = seeds.find_used_seed()
    if seed is None:
        return False
    restored = record.briefing.stages
    # A forked child may have trained the earlier stages.
    begun = [each for each in (*list_finished_stages(), *record.observations.stages) if seed in each.seeds]
    has_recurred = get_marker("recurred", restored[-1]).exists()
    skipped = list_skipped(record.briefing, seed, stage, begun, is_resumed=is_resumed, has_last_recurred=has_recurred)
    if not skipped:
        return any(_has_number(saved, seed) for saved in _list_passed(restored, stage, begun))
    log("the script has skipped a finished training, and needs a new random seed for the next one")
    for each in skipped:
        stages.add_mark(f"skipped/{each.identity}")
    record.wait_for_report()  # The next attempt must find the marks.
    record.update(needs_new_seed=True)
    record.wait_for_report()
    # After an exit, a shell script might take this training for done, and go on.
    time.sleep(RESTART_TIMEOUT_SECONDS)
    os._exit(1)


def list_skipped(
    briefing: Briefing,
    seed: Seed,
    stage: TrainingStage,
    begun: Sequence[TrainingStage],
    *,
    is_resumed: bool,
    has_last_recurred: bool,
) -> list[TrainingStage]:
    """Return the restored stages whose numbers must not be repeated again, or nothing if `stage` may begin.

    `begun` are the stages that have begun with `seed` in this attempt. `has_last_recurred` tells whether any process
    has begun the last restored stage.
    """

    def has_number(saved: TrainingStage) -> bool:
        return _has_number(saved, seed)

    def is_finished(saved: TrainingStage) -> bool:
        return f"finished/{saved.identity}" in briefing.marks

    restored = briefing.stages
    if is_resumed:
        # Only a restart can give an unfinished training its own number, if the skipped one had the same command.
        own = next((saved for saved in restored if saved.identity == stage.identity), None)
        if own is None or is_finished(own) or has_number(own) or not _has_command(own, seed):
            return []
    last = restored[-1]
    is_awaited = last.checkpoint and not (is_finished(last) or has_last_recurred or _is_among(last, [*begun, stage]))
    if is_awaited and has_number(last):
        return []  # Its checkpoint needs the same data.
    passed = _list_passed(restored, stage, begun)
    if not any(map(has_number, passed)):
        return []
    # Each of the other runs of this command would need one more restart.
    return [saved for saved in passed if has_number(saved) or (is_finished(saved) and _has_command(saved, seed))]


def _list_passed(
    restored: Sequence[TrainingStage], stage: TrainingStage, begun: Sequence[TrainingStage]
) -> list[TrainingStage]:
    """Return the restored stages that precede `stage`, and have not begun again."""
    position = next((index for index, saved in enumerate(restored) if _is_among(saved, [stage])), len(restored))
    return [saved for saved in restored[:position] if not _is_among(saved, begun)]


def _has_number(saved: TrainingStage, seed: Seed) -> bool:
    return any(other.number == seed.number for other in saved.seeds)


def _is_among(saved: TrainingStage, stages: Sequence[TrainingStage]) -> bool:
    """Return whether a restored stage has begun again, even if it has other facts or settings now."""
    return any(saved.identity == stage.identity or saved.checksum == stage.checksum for stage in stages)


def _has_command(saved: TrainingStage, seed: Seed) -> bool:
    command = seed.rank, seed.program, seed.arguments
    return any((other.rank, other.program, other.arguments) == command for other in saved.seeds)
