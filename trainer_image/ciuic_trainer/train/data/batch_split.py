"""How many samples of a micro-step each rank takes: equally many, or as many as its device is fast. Pure; used by the loop.

All ranks make the same number of micro-steps, and the loss is the mean over all tokens, whoever had them. The samples of a
step and their order do not depend on the shares.
"""

from collections.abc import Sequence

from ciuic_api.training.memory_estimate import split_samples
from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.errors import ConfigurationError


def shares(training: Training, world_size: int, speeds: Sequence[int] | None) -> tuple[int, ...]:
    """Samples of each rank. `speeds` were measured where training.autoRankWeights asks for it."""
    weights = speeds or training.rank_weights or (1,) * world_size
    if len(weights) != world_size:
        raise ConfigurationError(
            f"training.rankWeights has {len(weights)} numbers; give one for each of {world_size} ranks"
        )
    return split_samples(training.get_micro_batch_size() * world_size, weights)
