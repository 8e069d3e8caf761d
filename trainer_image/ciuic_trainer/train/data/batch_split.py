"""Divides the samples of a micro-step among the ranks, equally or in proportion to their speed.

All ranks run the same number of micro-steps, and the loss is the mean over all tokens. The split does not affect which samples
a step uses or their order.
"""

from collections.abc import Sequence

from ciuic_api.training.memory_estimate import split_samples
from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.errors import ConfigurationError


def compute_rank_batch_sizes(training: Training, world_size: int, speeds: Sequence[int] | None) -> tuple[int, ...]:
    """Return each rank's micro-batch size. `speeds` holds the measurements for training.autoRankWeights, if enabled."""
    weights = speeds or training.rank_weights or (1,) * world_size
    if len(weights) != world_size:
        raise ConfigurationError(
            f"training.rankWeights has {len(weights)} numbers; give one for each of {world_size} ranks"
        )
    return split_samples(training.get_micro_batch_size() * world_size, weights)
