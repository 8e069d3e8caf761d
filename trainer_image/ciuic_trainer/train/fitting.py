"""What `auto` stands for on these devices, and whether the training fits into them. Called by the loop."""

from collections.abc import Sequence

from ciuic_api.memory_estimate import fitted, problem
from ciuic_api.training import Training
from ciuic_trainer.shared.rank_env import RankEnv

from .copying import read_run_metadata
from .data import Split, TokenFiles, longest_sample
from .device import Device, room
from .errors import ConfigurationError


def fit(training: Training, sources: Sequence[TokenFiles], env: RankEnv, device: Device) -> Training:
    """All ranks call it together, and get the same. Raises ConfigurationError where there is too little memory."""
    available = room(device, env)
    if training.sequence_length == "auto" and env.restore is not None:  # samples of another length are others
        kept = read_run_metadata(env, env.restore).sequence_length
        training = training.model_copy(update={"sequence_length": kept})
    splits = list(Split) if training.eval.every_steps else [Split.TRAIN]
    training = fitted(training, env.world_size, available, longest_sample(sources, splits))
    if sentence := problem(training, env.world_size, available):
        raise ConfigurationError(sentence)
    return training
