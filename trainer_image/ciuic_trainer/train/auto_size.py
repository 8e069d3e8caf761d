"""Chooses the micro-batch size and sequence length for `auto` settings, and checks that training fits in memory."""

from collections.abc import Sequence

from ciuic_api.training.memory_estimate import find_memory_error, resolve_auto_sizes
from ciuic_api.training.spec import Training
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.base.device import Device, room
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.checkpoints.async_writer import read_run_metadata
from ciuic_trainer.train.data.dataset import Split, TokenFiles, longest_sample


def fit(training: Training, sources: Sequence[TokenFiles], env: RankEnv, device: Device) -> Training:
    """Replace `auto` sizes with values that fit in memory, or raise ConfigurationError. All ranks must call this."""
    available = room(device, env)
    # The data cursor in a checkpoint is only valid for the same sequence length.
    if training.sequence_length == "auto" and env.restore is not None:
        kept = read_run_metadata(env, env.restore).sequence_length
        training = training.model_copy(update={"sequence_length": kept})
    splits = list(Split) if training.eval.every_steps else [Split.TRAIN]
    training = resolve_auto_sizes(training, env.world_size, available, longest_sample(sources, splits))
    if sentence := find_memory_error(training, env.world_size, available):
        raise ConfigurationError(sentence)
    return training
