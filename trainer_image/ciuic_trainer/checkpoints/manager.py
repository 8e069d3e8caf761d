"""Saves and restores the checkpoints of the built-in trainer."""

import time
from functools import partial

from ciuic.engine.adapter import Engine
from ciuic.engine.device import Device
from ciuic.errors import DivergedError, RestoreError
from ciuic.ipc.messages import RankWarning, Sender
from ciuic.ipc.progress import Phase, ProgressWriter
from ciuic.ipc.rank_env import RankEnv
from ciuic.snapshots.async_writer import SnapshotWriter
from ciuic.snapshots.snapshot import is_state_finite
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.stored_state import RunMetadata
from ciuic_trainer.metrics.evaluate import is_better
from ciuic_trainer.metrics.log import Log
from ciuic_trainer.optim.guards import build_rollback

from .consistency import require_consistent_ranks
from .state import TrainState, restore_snapshot, take_snapshot


class CheckpointManager:
    def __init__(
        self,
        env: RankEnv,
        training: Training,
        engine: Engine,
        device: Device,
        run: RunMetadata,
        sender: Sender,
        progress: ProgressWriter,
        log: Log,
    ) -> None:
        self._training = training
        self._env = env
        self._engine = engine
        self._device = device
        self._run = run
        self._sender = sender
        self._log = log
        self._writer = SnapshotWriter(
            env, device.torch, sender, self._report_skipped, partial(progress.within, Phase.CHECKPOINT)
        )
        self._writer.prepare(take_snapshot(engine, TrainState(), device, run))

    def restore(self, checkpoint: CheckpointId) -> tuple[TrainState, bool]:
        """Load a checkpoint and return the loop state and whether the RNG state was restored. Raises RestoreError.

        The RNG state is not restored after a change of world size.
        """
        started = time.monotonic()
        with self._writer.read(checkpoint) as shard:
            train = restore_snapshot(shard, self._engine, self._device, self._run)
            has_generators = bool(shard.state["rng"])
        if train.step != checkpoint.step:
            raise RestoreError(f"checkpoint {checkpoint} holds the state of step {train.step}")
        self._log.record("restore", checkpoint=str(checkpoint), milliseconds=_elapsed_milliseconds(started))
        return train, has_generators

    def is_due(self, step: int, *, final: bool) -> bool:
        return self._writer.is_due(step, final=final)

    def save(self, train: TrainState, *, final: bool, stopping: bool) -> None:
        """Check the training state and write a snapshot. See `SnapshotWriter.reserve` for `final` and `stopping`.

        The logged duration is the time that training was blocked, including the wait for the previous snapshot.
        Raises DivergedError if the state is not finite, or RankMismatchError if it differs between ranks.
        """
        started = time.monotonic()
        if not self._writer.all_ranks_agree(is_state_finite(self._engine)):
            message = f"step {train.step}: parameters or Adam moments are not finite, so no checkpoint was written"
            raise DivergedError(message, build_rollback(train.guard.latest_step, train.consumed_samples, message))
        require_consistent_ranks(self._engine, train, self._training, self._device)
        pending = self._writer.reserve(train.step, final=final, stopping=stopping)
        if pending is None:
            return
        if pending.persist:
            update_best_checkpoint(train, CheckpointId(train.step, self._env.attempt))
        state = take_snapshot(self._engine, train, self._device, self._run)
        size_bytes = self._writer.write(pending, train.step, state)
        self._log.record(
            "checkpoint",
            step=train.step,
            persist=pending.persist,
            bytes=size_bytes,
            milliseconds=_elapsed_milliseconds(started),
            parameters_digest=f"{state.state['digests']['parameters']:016x}",
        )

    def _report_skipped(self, step: int, reason: str, message: str) -> None:
        self._sender.send(RankWarning(self._env.rank, reason, f"Step {step}: {message}."))
        self._log.record("checkpoint-skipped", step=step, reason=reason)
        self._log.info(f"step {step}: {message}")


def update_best_checkpoint(train: TrainState, checkpoint: CheckpointId) -> None:
    loss = train.eval_loss
    if train.last_eval_step == train.step and loss is not None and is_better(loss, train.best_checkpoint_loss):
        train.best_checkpoint, train.best_checkpoint_loss = checkpoint, loss


def _elapsed_milliseconds(started: float) -> float:
    return round((time.monotonic() - started) * 1000, 3)
