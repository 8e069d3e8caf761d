"""Collects the evidence that a resume continues exactly where its save was made.

Each save gets a digest of the training state, and a checksum of the batch that follows it. After a resume, the state is
compared with that digest before the first update. The agent compares the checksums of the batches.
"""

from __future__ import annotations

import math
import os
from dataclasses import replace
from functools import cached_property

from ciuic.ipc.checkpoint_directory import MAX_BATCHES, MAX_DIGESTS, BatchDigest, Digest

from ..observations.record import Record
from ..observations.stages import Stages
from ..patching import find_distributed, guarded, passing_errors
from . import batch_digest
from .decision import Resume
from .loads import Loads
from .state_digest import StateTracker


class Verification:
    """The digests of the training state and of the batches of this process."""

    def __init__(self, record: Record, stages: Stages, resume: Resume, loads: Loads) -> None:
        self._record = record
        self._stages = stages
        self._resume = resume
        self._loads = loads
        self.reset()

    def reset(self) -> None:
        self._digest: Digest | None = None
        """The restored digest with which `state` compares."""
        self._batch_follows_save = self._batch_follows_resume = False
        self.forget_state()

    @cached_property
    def state(self) -> StateTracker:
        """The training state of the running stage. It is created at its first use, when the process knows its rank."""
        self._digest = digest = self._find_restored_digest()
        return StateTracker(digest.text if digest else "", has_stage=self._stages.is_running)

    def forget_state(self) -> None:
        """Discard `state`, so that its next use finds the digest of the stage that is then running."""
        vars(self).pop("state", None)

    def end_stage(self) -> None:
        """Discard the state, and expect no further batch of the stage."""
        self._batch_follows_save = self._batch_follows_resume = False
        self.forget_state()

    def _find_restored_digest(self) -> Digest | None:
        """Return this rank's digest of the checkpoint that it has loaded, or else of the restored one."""
        rank, _ = _read_rank()
        briefing = self._record.briefing
        step = next(iter(self._loads.list_steps()), briefing.step)
        for digest in briefing.digests:
            if (digest.rank, digest.stage, digest.step) == (rank, self._stages.identity, step):
                return digest
        return None

    # --- The training state ---

    def begin_update(self, optimizer: object, model: object = None) -> None:
        """Verify the restored state. Call this before each update of the weights.

        Only an optimizer's first update reads its tensors. See `StateTracker.begin_update` for the arguments.

        Raises:
            RuntimeError: The checkpoint that `begin_stage` has returned was loaded with the wrong weights.
        """
        self._resume.check_learning_rate(optimizer)
        if self._record.is_enabled and (error := self._compare_state(optimizer, model)):
            with passing_errors():
                raise RuntimeError(f"DeepSeekJob has stopped a resume that would train a wrong model. {error}")

    @guarded
    def _compare_state(self, optimizer: object, model: object) -> str:
        """Report how the state compares with its digest.

        Returns the cause if the process must stop, or an empty string.
        """
        if self.state.is_waiting:
            self.state.may_mismatch = self._expects_saved_state()
        comparison = self.state.begin_update(optimizer, model)
        if comparison is None:
            return ""
        # Other ranks may get their state from the first one. An equal state shows a load that the hook has missed.
        is_first_plain_rank = not self._stages.is_running and _read_rank()[0] == 0
        if is_first_plain_rank and not self._loads.has_loaded and self.state.has_only_other_weights:
            self._resume.refuse_to_start_over()
        is_fatal = comparison.has_wrong_weights and self._resume.is_loading and not self._resume.is_requested
        self._record.update(comparison=replace(comparison, is_fatal=is_fatal))
        if not is_fatal:
            return ""
        self._record.wait_for_report()
        return comparison.cause

    def _expects_saved_state(self) -> bool:
        """Return whether the restored checkpoint was loaded to resume from it, and with the world size of its save."""
        digest = self._digest
        _, world_size = _read_rank()
        if digest is None or digest.world_size != world_size or self._loads.list_steps() != [digest.step]:
            return False
        has_script_resumed = self._loads.has_loaded and (self._resume.refusal is None or self._resume.is_requested)
        return self._resume.is_loading or has_script_resumed

    @guarded
    def read_state(self, content: object = None) -> None:
        """Take the digest for a save that begins. `content` is what the save writes, if that is known."""
        self._batch_follows_save = True
        rank, world_size = _read_rank()
        ranks_per_digest = math.ceil(world_size / MAX_DIGESTS)
        if rank % ranks_per_digest == 0:
            self.state.begin_save(content)

    @guarded
    def describe_state(self) -> Digest | None:
        """Return the digest that `read_state` has taken, or None if there is none."""
        text = self.state.describe_save()
        return Digest(*_read_rank(), self._stages.identity, text) if text else None

    # --- Batches ---

    def note_first_step(self, *, has_resumed: bool) -> None:
        """Check a stage's optimizers, and expect its first batch if it has resumed."""
        self._resume.check_optimizers()
        self._batch_follows_save = False
        self._batch_follows_resume = has_resumed

    def note_load(self) -> None:
        """Expect the first batch of a plain loop, if the loop has loaded only the restored checkpoint."""
        if not self._stages.is_running and not self._stages.has_stepped:
            self._batch_follows_resume = self._loads.list_steps() == [self._record.briefing.step]

    def consume_batch(self, batch: object) -> None:
        """Report the checksum of a batch, if it is the first one after a save or a resume."""
        follows_resume = self._batch_follows_resume
        is_awaited = follows_resume or self._batch_follows_save
        self._batch_follows_save = self._batch_follows_resume = False
        if is_awaited and (checksum := batch_digest.compute_checksum(batch)) is not None:
            digest = BatchDigest(self._stages.job_step, *_read_rank(), checksum, follows_resume)
            first, *later = *self._record.observations.batches, digest
            self._record.update(batches=(first, *later[-MAX_BATCHES:]))


def _read_rank() -> tuple[int, int]:
    """Return the rank of this process and the world size."""
    if distributed := find_distributed():
        return distributed.get_rank(), distributed.get_world_size()
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
