"""Saves and restores the checkpoints of the built-in trainer, and checks that all ranks have the same replicated state.

ZeRO-3 shards parameters and Adam moments, but every rank has its own persistent buffers, loop state and configuration.
If those differ, for example after a bit flip or with mixed versions, the ranks silently train different models.
"""

import hashlib
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import msgspec
import torch

from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.messages import RankWarning, Sender
from ciuic.ipc.rank_env import RankEnv
from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.spec import Training
from ciuic_store.manifest import DamagedCheckpointError, RunMetadata
from ciuic_store.selection import ExportError
from ciuic_trainer.checkpoints.async_writer import SnapshotWriter
from ciuic_trainer.checkpoints.schedule import SaveSchedule, SaveVote
from ciuic_trainer.checkpoints.snapshot import Snapshot, get_persistent_buffers, is_state_finite
from ciuic_trainer.checkpoints.state import TrainState, restore_snapshot, take_snapshot
from ciuic_trainer.checkpoints.stored import StoredRun
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.device import Device, gather_from_ranks
from ciuic_trainer.errors import ConfigurationError, DivergedError, RankMismatchError, ResourceError, RestoreError
from ciuic_trainer.metrics.evaluate import is_better
from ciuic_trainer.metrics.log import Log
from ciuic_trainer.optim.guards import build_rollback

_SIGN = 1 << 63
EXPORTED_UPLOAD_WAIT_SECONDS = 600.0
"""A best checkpoint that is to be exported waits this long for an earlier upload. After that it is skipped."""


def require_consistent_ranks(engine: Engine, train: TrainState, training: Training, device: Device) -> None:
    """Raise RankMismatchError on every rank if replicated state differs between ranks. All ranks must call this."""
    local_digests = {
        "configuration": _digest(training.model_dump_json().encode()),
        "training state": _digest(msgspec.json.encode(train)),
    }
    for name, buffer in get_persistent_buffers(engine).items():
        local_digests[name] = _digest(buffer.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
    encoded = torch.tensor([value - _SIGN for value in local_digests.values()], dtype=torch.int64, device=device.torch)
    by_rank = [digests.tolist() for digests in gather_from_ranks(encoded)]
    digests_by_name = dict(zip(local_digests, zip(*by_rank, strict=True), strict=True))
    if message := describe_mismatch(digests_by_name):
        raise RankMismatchError(f"step {train.step}: {message}")


def describe_mismatch(digests_by_name: Mapping[str, Sequence[int]]) -> str | None:
    """Describe the first entry whose per-rank digests differ, or return None if all ranks agree."""
    for name, digests in digests_by_name.items():
        [(common, _)] = Counter(digests).most_common(1)  # In a tie, this is the digest of the lowest rank.
        if others := [str(rank) for rank, digest in enumerate(digests) if digest != common]:
            return (
                f"rank {', '.join(others)} of {len(digests)} has a different {name} than rank {digests.index(common)}"
            )
    return None


def _digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


class CheckpointManager:
    def __init__(
        self,
        env: RankEnv,
        training: Training,
        engine: Engine,
        device: Device,
        run: RunMetadata,
        sender: Sender,
        log: Log,
        buffers: int,
        shard_bytes: int,
    ) -> None:
        self._training = training
        self._env = env
        self._engine = engine
        self._device = device
        self._run = run
        self._sender = sender
        self._log = log
        self._was_last_upload_unscheduled = False
        self._is_upload_postponed = False
        self._writer = SnapshotWriter(env, device.torch, sender, self._report_skipped, buffers)
        if env.restore is None:
            self._writer.prepare(take_snapshot(engine, TrainState(), device, run))
        self._schedule = SaveSchedule(env, shard_bytes, time.monotonic(), has_buffers=self._writer.has_buffers)

    def restore(self, checkpoint: CheckpointId) -> tuple[TrainState, bool]:
        """Load the attempt's checkpoint and return the loop state and whether the RNG state was restored.

        Raises RestoreError. The RNG state is not restored after a change of world size.
        """
        started = time.monotonic()
        with self._writer.read() as shard:
            train = restore_snapshot(shard, self._engine, self._device, self._run)
            has_generators = bool(shard.header.state["rng"])
        if train.step != checkpoint.step:
            raise RestoreError(f"checkpoint {checkpoint} holds the state of step {train.step}")
        self._log.record("restore", checkpoint=str(checkpoint), milliseconds=_elapsed_milliseconds(started))
        return train, has_generators

    def vote(self) -> SaveVote:
        """Return the saves that this rank wants after the current step. This waits for no device and no other rank."""
        vote = self._schedule.vote(time.monotonic(), read_instruction(self._env.attempt_dir, Orders) or Orders())
        return vote._replace(upload=vote.upload and not self._writer.tier.upload_pending())

    def is_due(self, step: int, *, final: bool) -> bool:
        """Return whether the step is the last one, or ends an interval that the user has set."""
        memory_every_steps = self._env.memory_every_steps if self._writer.has_buffers else 0
        if final:
            return self._env.stores_checkpoints or memory_every_steps != 0
        return _ends_interval(step, self._env.checkpoint_every_steps) or _ends_interval(step, memory_every_steps)

    def is_new_best(self, train: TrainState) -> bool:
        """Return whether this step must be uploaded because its evaluation is the best so far."""
        return self._env.stores_checkpoints and self._training.saves_best() and has_best_loss(train)

    def can_upload_postponed(self) -> bool:
        """Return whether a scheduled upload had to give way to another one, which has finished by now."""
        return self._is_upload_postponed and not self._writer.is_upload_pending()

    def wait_for_upload(self, stop_requested: Callable[[], bool]) -> None:
        """Let an earlier upload finish, so that it neither prevents nor is replaced by the next one."""
        deadline = time.monotonic() + EXPORTED_UPLOAD_WAIT_SECONDS
        self._writer.wait_for_upload(lambda: time.monotonic() < deadline and not stop_requested())

    def load_best(self, best: CheckpointId) -> int:
        """Replace the engine's state with the best checkpoint in the store, and return its step."""
        run = StoredRun(self._env)
        try:
            return restore_snapshot(run.open_shard(run.wait_for_best(best)), self._engine, self._device, self._run).step
        except (DamagedCheckpointError, ConfigurationError, ExportError) as error:
            raise ResourceError(
                f"training.export.checkpoint: the best checkpoint, of step {best.step}, cannot be read: {error};"
                " set the field to Last, or export another step with `kubectl deepseek checkpoints export`"
            ) from error

    def save(self, train: TrainState, *, final: bool, stopping: bool, scheduled: bool = False) -> None:
        """Check the training state and write a snapshot. See `SnapshotWriter.reserve` for `final` and `stopping`.

        A `scheduled` snapshot is uploaded like one at a multiple of the interval, and so is a new best one.
        The logged duration is the time that training was blocked, including the wait for the previous snapshot.
        Raises DivergedError if the state is not finite, or RankMismatchError if it differs between ranks.
        """
        started = time.monotonic()
        if not self._writer.all_ranks_agree(is_state_finite(self._engine)):
            message = f"step {train.step}: parameters or Adam moments are not finite, so no checkpoint was written"
            raise DivergedError(message, build_rollback(train.guard.latest_step, train.consumed_samples, message))
        require_consistent_ranks(self._engine, train, self._training, self._device)
        if not self._writer.has_buffers:
            self._upload(train, started, final=final)
            return
        may_postpone = scheduled or self._was_last_upload_unscheduled
        scheduled = scheduled or _ends_interval(train.step, self._env.checkpoint_every_steps)
        persist = self._env.stores_checkpoints and (final or scheduled or self.is_new_best(train))
        pending = self._writer.reserve(train.step, final=final, stopping=stopping, persist=persist)
        if pending is not None and pending.persist:
            self._was_last_upload_unscheduled = not scheduled
            self._is_upload_postponed = False
        elif scheduled and may_postpone:  # Saving the best checkpoint must not lengthen the interval.
            self._is_upload_postponed = pending is not None or self._writer.is_upload_pending()
        if pending is None:
            self._schedule.record_save(started, time.monotonic(), is_upload=scheduled, was_skipped=True)
            return
        if pending.persist:
            update_best_checkpoint(train, CheckpointId(train.step, self._env.attempt))
        state = take_snapshot(self._engine, train, self._device, self._run)
        size_bytes = self._writer.write(pending, train.step, state)
        self._record_saved(train.step, state, size_bytes, started, persist=pending.persist)

    def _upload(self, train: TrainState, started: float, *, final: bool) -> None:
        previous_best = train.best_checkpoint, train.best_checkpoint_loss
        update_best_checkpoint(train, CheckpointId(train.step, self._env.attempt))
        state = take_snapshot(self._engine, train, self._device, self._run)
        if size_bytes := self._writer.upload(train.step, state, final=final):
            self._record_saved(train.step, state, size_bytes, started, persist=True)
        else:
            train.best_checkpoint, train.best_checkpoint_loss = previous_best
            self._schedule.record_save(started, time.monotonic(), is_upload=True, was_skipped=True)

    def _record_saved(self, step: int, state: Snapshot, size_bytes: int, started: float, *, persist: bool) -> None:
        self._schedule.record_save(started, time.monotonic(), is_upload=persist, was_skipped=False)
        self._log.record(
            "checkpoint",
            step=step,
            persist=persist,
            bytes=size_bytes,
            milliseconds=_elapsed_milliseconds(started),
            parameters_digest=f"{state.state['digests']['parameters']:016x}",
        )

    def _report_skipped(self, step: int, reason: str, message: str) -> None:
        self._sender.send(RankWarning(self._env.rank, reason, f"Step {step}: {message}."))
        self._log.record("checkpoint-skipped", step=step, reason=reason)
        self._log.info(f"step {step}: {message}")


def has_best_loss(train: TrainState) -> bool:
    """Return whether the current step was evaluated, with a lower loss than that of the best checkpoint."""
    loss = train.eval_loss
    return train.last_eval_step == train.step and loss is not None and is_better(loss, train.best_checkpoint_loss)


def update_best_checkpoint(train: TrainState, checkpoint: CheckpointId) -> None:
    if has_best_loss(train):
        train.best_checkpoint = checkpoint
        train.best_checkpoint_loss = train.eval_loss


def _ends_interval(step: int, every_steps: int | None) -> bool:
    return bool(every_steps and step % every_steps == 0)


def _elapsed_milliseconds(started: float) -> float:
    return round((time.monotonic() - started) * 1000, 3)
