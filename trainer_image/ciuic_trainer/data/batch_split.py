"""Divides the samples of a step among the ranks, equally or in proportion to their speed.

All ranks run the same number of micro-steps, and the loss is the mean over all tokens. The split does not affect which
samples a step uses or their order.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from ciuic_api.training.memory_estimate import split_samples
from ciuic_api.training.spec import Training
from ciuic_trainer.errors import ConfigurationError


def compute_rank_batch_sizes(training: Training, world_size: int, speeds: Sequence[int] | None) -> tuple[int, ...]:
    """Return each rank's rows per pass. `speeds` holds the measurements for training.rankWeights, if any."""
    weights = speeds or training.get_rank_weights() or (1,) * world_size
    if len(weights) != world_size:
        raise ConfigurationError(
            f"training.rankWeights.values has {len(weights)} numbers; give one for each of {world_size} ranks"
        )
    return split_samples(training.get_pass_rows() * world_size, weights)


@dataclass(frozen=True)
class BatchSplit:
    """Assigns each of a step's samples to exactly one micro-batch.

    On the fewer ranks of a shrunk elastic job, the same samples take more micro-steps. If they do not fill the last
    one, they are spread evenly. With a micro-batch size of 1, some micro-batches are then empty.
    """

    samples: int
    rank_batch_sizes: tuple[int, ...]
    """The largest micro-batch of each rank. The sizes must be equal unless their sum divides `samples`."""

    @property
    def micro_steps(self) -> int:
        return -(-self.samples // sum(self.rank_batch_sizes))

    def get_positions(self, cursor: int, micro_step: int, rank: int) -> range:
        """Return a micro-batch's positions in the sample order, for the step that starts at `cursor`."""
        sizes = self.rank_batch_sizes
        if self.samples % sum(sizes) == 0:
            first = cursor + micro_step * sum(sizes) + sum(sizes[:rank])
            return range(first, first + sizes[rank])
        batches = self.micro_steps * len(sizes)
        index = micro_step * len(sizes) + rank
        size, larger = divmod(self.samples, batches)
        # Stragglers are detected by timing the first micro-step, so its micro-batches must be equal.
        first_larger = 0 if larger >= len(sizes) else batches - larger

        def count_before(number: int) -> int:
            return number * size + min(max(number - first_larger, 0), larger)

        return range(cursor + count_before(index), cursor + count_before(index + 1))
