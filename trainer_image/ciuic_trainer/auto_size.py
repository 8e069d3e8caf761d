"""Chooses the `Auto` sizes and the passes, and checks that training and snapshots fit in memory."""

from collections.abc import Callable, Sequence

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.memory_estimate import MemoryBudget, find_memory_error, find_memory_warning, resolve_auto_sizes
from ciuic_api.training.passes import Passes, choose_passes
from ciuic_api.training.snapshot_layout import REPLICA_BUFFERS, SnapshotLayout
from ciuic_api.training.spec import ActivationCheckpointing, Training
from ciuic_store.snapshots.memory_tier import REPLICAS, MemoryTier
from ciuic_trainer.checkpoints.state import read_run_metadata
from ciuic_trainer.data.dataset import Split, TokenFiles, max_sequence_length
from ciuic_trainer.errors import ConfigurationError


def fit_to_memory(
    training: Training,
    sources: Sequence[TokenFiles],
    env: RankEnv,
    available: MemoryBudget,
    warn: Callable[[str], None],
    saved: Passes | None,
) -> tuple[Training, Passes]:
    """Replace `Auto` sizes with values that fit in memory, and warn on rank 0 if the estimate is still too high.

    The passes are at most the `saved` ones, if these are given. Raises ConfigurationError if the training state alone
    does not fit.
    """
    if env.has_lacked_memory and training.activation_checkpointing is not ActivationCheckpointing.DISABLED:
        training = training.model_copy(update={"activation_checkpointing": ActivationCheckpointing.ALWAYS})
    # The data cursor in a checkpoint is only valid for the same sequence length.
    if training.sequence_length == "Auto" and env.restore is not None:
        saved_length = read_run_metadata(env, env.restore).sequence_length
        training = training.model_copy(update={"sequence_length": saved_length})
    splits = [Split.TRAIN]
    if training.eval.is_enabled and training.eval.path is None:
        splits.append(Split.HELD_OUT)
    longest = max_sequence_length(sources, splits)
    # Check the smallest size of an elastic job now, instead of failing when a node is lost.
    smallest = resolve_auto_sizes(training, env.min_world_size, available, longest)
    if message := find_memory_error(smallest, env.min_world_size, available):
        if env.min_world_size < env.world_size:
            message = f"elastic.minNodes is too low: on {env.min_world_size} ranks, {message}"
        raise ConfigurationError(message)
    if env.rank == 0 and (message := find_memory_warning(smallest, env.min_world_size, available)):
        warn(message)
    training = training.model_copy(update={"sequence_length": smallest.sequence_length})
    passes = choose_passes(training, (env.min_world_size, env.full_world_size), available, saved)
    return resolve_auto_sizes(passes.apply(training), env.world_size, available, longest), passes


def free_snapshot_memory(env: RankEnv, layout: SnapshotLayout) -> None:
    """Move or delete this rank's buffers and its share of the pod's replicas, before training needs their memory."""
    replicas = sorted(env.memory_tier_dir.with_name(REPLICAS).glob("rank-*"))[env.local_rank :: env.local_world_size]
    for directory, buffers in {env.memory_tier_dir: layout.buffers, **dict.fromkeys(replicas, REPLICA_BUFFERS)}.items():
        tier = MemoryTier(directory, env.rank, env.world_size, buffers)
        if layout.is_on_disk:
            assert env.snapshot_disk_dir is not None
            tier.move_to_disk(env.snapshot_disk_dir, progress.heartbeat)
        else:
            tier.bypass()
