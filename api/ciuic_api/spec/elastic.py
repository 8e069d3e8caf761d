"""The model of `spec.elastic`, which lets the built-in trainer continue on fewer nodes."""

from typing import Annotated

from ciuic_api.schema import Schema, bounded, cel
from ciuic_api.training.spec import Training

ELASTIC_RULES = (
    cel(
        "!has(self.elastic) || has(self.training)",
        "elastic requires the built-in trainer, because the global batch of a command would change with the number of"
        " nodes; remove elastic, or use watchdog.spares",
    ),
    cel(
        "!has(self.elastic) || self.elastic.minNodes < self.nodes",
        "elastic.minNodes must be less than nodes; lower it, or remove elastic",
    ),
    cel(
        "!has(self.elastic) || !has(self.training) || !has(self.training.rankWeights)",
        "elastic cannot be combined with training.rankWeights, because ranks move between nodes; remove one of them",
    ),
    cel(
        "!has(self.elastic) || !has(self.training) || self.training.expertParallel <= 1"
        " || self.elastic.minNodes * self.ranksPerNode % self.training.expertParallel == 0",
        "training.expertParallel must divide elastic.minNodes x ranksPerNode; lower it, or change elastic.minNodes",
    ),
)
"""The CEL rules that relate `elastic` to other fields of the spec."""


class Elastic(Schema):
    """Lets the job train on fewer than `nodes` pods while capacity is missing. The global batch size and the order of
    the samples do not change. Requires the built-in trainer and the watchdog."""

    min_nodes: Annotated[int, bounded(1, 4095)]
    """The smallest number of pods to train on. The model must fit in their memory."""
    shrink_after_seconds: Annotated[int, bounded(1, 10**7)] = 120
    """How long the job waits for a missing pod before it continues without it."""
    grow_after_seconds: Annotated[int, bounded(1, 10**7)] = 300
    """How long the job trains at a smaller size before it may grow. Growing stops training for one checkpoint upload
    and one restart."""


def find_partition_error(training: Training, ranks_per_node: int) -> str | None:
    """Return an error message if the ZeRO++ groups of an elastic job would not fit every size, otherwise None."""
    size = training.zero().zero_hpz_partition_size
    if size <= 1 or ranks_per_node % size == 0:
        return None
    return (
        f"zero_optimization.zero_hpz_partition_size is {size}, but with elastic it must divide ranksPerNode; set it to"
        f" {ranks_per_node}"
    )
