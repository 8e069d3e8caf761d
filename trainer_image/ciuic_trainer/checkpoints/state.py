"""The built-in trainer's loop state and run metadata, which a checkpoint shard stores next to the engine's state."""

from typing import Literal

import msgspec

from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import describe_key_difference
from ciuic_api.training.defaults import FORMER_DEFAULTS, SOURCE_WEIGHT
from ciuic_store.manifest import RunMetadata, Stored, convert_strictly
from ciuic_store.snapshots.shard_format import ShardCursor, ShardHeader
from ciuic_trainer.checkpoints.async_writer import open_restored_shard
from ciuic_trainer.checkpoints.snapshot import Snapshot, capture_engine, restore_engine
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import ORDER_VERSION
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.errors import IncompatibleCheckpointError
from ciuic_trainer.optim.dynamic_accumulation import AccumulationState
from ciuic_trainer.optim.guards import GuardState
from ciuic_trainer.optim.reduce_on_plateau import PlateauState


class TrainState(msgspec.Struct, kw_only=True):
    """The training loop's state between two steps.

    The encoded field names of this struct and the structs in it are part of the checkpoint format. To rename an
    attribute, keep its stored name with `msgspec.field(name=...)`.
    """

    step: int = 0
    """The number of completed optimizer steps, including skipped ones."""
    consumed_samples: int = 0
    """The data cursor: the number of samples that all ranks together have used or skipped."""
    order_version: Literal[3] = ORDER_VERSION
    """A checkpoint with another sample order cannot be restored, because its cursor would point at other samples."""
    trained_samples: int = 0
    """The number of samples in all completed steps. Unlike the data cursor, it excludes samples that a rollback
    skipped."""
    samples_per_step: int = 0
    """The configured global batch size, before any adjustment of gradient accumulation."""
    skipped_steps: int = 0
    last_eval_step: int | None = None
    eval_loss: float | None = None
    eval_samples: int = 0
    """The number of samples on which the evaluation losses were measured."""
    eval_data: str = ""
    """The digest of the validation data, if the losses were not measured on the held-out records."""
    best_eval_loss: float | None = None
    best_eval_step: int | None = None
    best_checkpoint: CheckpointId | None = None
    """The uploaded checkpoint with the lowest evaluation loss. Retention never deletes it."""
    best_checkpoint_loss: float | None = None
    mixture: Mixture = Mixture()
    reduce_on_plateau: PlateauState = PlateauState()
    dynamic_accumulation: AccumulationState = AccumulationState()
    guard: GuardState = GuardState()


def take_snapshot(engine: Engine, train: TrainState, device: Device, run: RunMetadata) -> Snapshot:
    """Collect this rank's state for a checkpoint."""
    return capture_engine(engine, device, run=msgspec.to_builtins(run), train=msgspec.to_builtins(train))


def restore_snapshot(shard: ShardCursor, engine: Engine, device: Device, run: RunMetadata) -> TrainState:
    """Load a checkpoint shard into the engine and return the loop state.

    Raises IncompatibleCheckpointError, or RestoreError if the shard is damaged.
    """
    _require_compatible(load_section(shard.header, "run", RunMetadata), run)
    train = load_section(shard.header, "train", TrainState)
    restore_engine(shard, engine, device)
    return train


def read_run_metadata(env: RankEnv, checkpoint: CheckpointId) -> RunMetadata:
    """Read the run's metadata from the header of the attempt's checkpoint.

    The defaults that its writer did not record yet are added with the values that the run has used.
    """
    with open_restored_shard(env, checkpoint) as shard:
        run = load_section(shard.header, "run", RunMetadata)
        mixture = load_section(shard.header, "train", TrainState).mixture
    unrecorded = FORMER_DEFAULTS | {SOURCE_WEIGHT: 1 if set(mixture.weights) == {1} else None}
    return msgspec.structs.replace(run, defaults=unrecorded | run.defaults)


def load_section(shard: ShardHeader, name: str, struct_type: type[Stored]) -> Stored:
    """Load one section of a shard's JSON state.

    Raises IncompatibleCheckpointError if a field is missing, unknown or invalid.
    """
    try:
        return convert_strictly(shard.state.get(name), struct_type)
    except msgspec.ValidationError as error:
        raise IncompatibleCheckpointError(
            f"cannot load the {name} state of checkpoint {shard.identity.checkpoint}: {error};"
            " use the version and command that wrote it, or start a run with another name"
        ) from error


def _require_compatible(saved: RunMetadata, current: RunMetadata) -> None:
    problem = describe_key_difference(saved.compatibility_key, current.compatibility_key)
    for name, old, new in (
        ("the digest of training.data", saved.data_digest, current.data_digest),
        ("the sequence length", saved.sequence_length, current.sequence_length),
    ):
        if not problem and old != new:
            problem = f"{name} is {old or 'not set'} in the checkpoint and {new or 'not set'} in this job"
    if saved.data_digest != current.data_digest:
        problem += (
            ", so the records, the tokenizer or a field of training.data have changed, or an earlier version has"
            " misread a file"
        )
    if problem:
        raise IncompatibleCheckpointError(
            f"the checkpoint is incompatible: {problem}; undo the change, or start a run with another name. To keep"
            " what was learned, make this run's export its training.model.pretrained"
        )
