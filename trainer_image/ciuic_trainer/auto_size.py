"""Chooses the micro-batch size and sequence length for `auto` settings, and checks that training fits in memory."""

from collections.abc import Sequence
from dataclasses import replace

from ciuic.engine.device import Device
from ciuic.errors import ConfigurationError
from ciuic.ipc.rank_env import RankEnv
from ciuic.snapshots.memory_tier import BUFFERS
from ciuic_api.training.memory_estimate import find_memory_error, resolve_auto_sizes
from ciuic_api.training.spec import Training
from ciuic_trainer.checkpoints.state import read_run_metadata
from ciuic_trainer.data.dataset import Split, TokenFiles, max_sequence_length
from ciuic_trainer.rank_setup import measure_available_memory

SNAPSHOT_BYTES_PER_PARAMETER = 12


def fit_to_memory(training: Training, sources: Sequence[TokenFiles], env: RankEnv, device: Device) -> Training:
    """Replace `auto` sizes with values that fit in memory, or raise ConfigurationError. All ranks must call this."""
    takes_snapshots = env.checkpoint_every_steps or env.memory_every_steps
    if training.model.pretrained and takes_snapshots and not env.memory_tier_bytes:
        # The operator does not know the size of a pretrained model, so it has reserved no memory for snapshots.
        shard_bytes = SNAPSHOT_BYTES_PER_PARAMETER * training.model.dimensions().parameters // env.world_size
        env = replace(env, memory_tier_bytes=BUFFERS * shard_bytes * env.local_world_size)
    available = measure_available_memory(device, env)
    # The data cursor in a checkpoint is only valid for the same sequence length.
    if training.sequence_length == "auto" and env.restore is not None:
        saved_length = read_run_metadata(env, env.restore).sequence_length
        training = training.model_copy(update={"sequence_length": saved_length})
    splits = list(Split) if training.eval.every_steps else [Split.TRAIN]
    longest = max_sequence_length(sources, splits)
    if env.min_world_size < env.world_size:
        # Check the smallest size of an elastic job now, instead of failing when a node is lost.
        smallest = resolve_auto_sizes(training, env.min_world_size, available, longest)
        if message := find_memory_error(smallest, env.min_world_size, available):
            raise ConfigurationError(f"elastic.minNodes is too low: on {env.min_world_size} ranks, {message}")
        training = training.model_copy(update={"sequence_length": smallest.sequence_length})
    training = resolve_auto_sizes(training, env.world_size, available, longest)
    if message := find_memory_error(training, env.world_size, available):
        raise ConfigurationError(message)
    return training
