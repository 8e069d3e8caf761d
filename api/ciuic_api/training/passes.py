"""Chooses how many rows a pass on a GPU takes, and how large the chunks of its loss are.

A GPU waits for Python if a pass is small, because each pass launches the same kernels whatever its size. The rows of
a step are therefore computed in as few passes as the memory allows. That changes no batch, but it changes the rounding
and the dropout. A run therefore chooses once and stores the choice in its checkpoints, and the passes only ever shrink.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple, Self

from .accumulation import AccumulationMode
from .deepspeed_config import Precision
from .defaults import Defaults
from .memory_estimate import MemoryBudget, count_chunk_logits, count_pass_tokens, estimate_step, resolve_auto_sizes
from .spec import ActivationCheckpointing, Training

MAX_PASS_TOKENS = 16384
CHUNK_FACTORS = (1, 2, 4, 8)
_KEYS = ("passRows", "lossChunkFactor", "passDeviceBytes")


class Passes(NamedTuple):
    """The defaults stand for the smallest passes, which have one micro-batch each."""

    rows: int = 1
    """A pass has this many rows, or `microBatchSize` if that is more."""
    chunk_factor: int = 1
    """A chunk of the loss has this many times `MAX_LOGITS_PER_CHUNK` logits."""
    device_bytes: int = 0
    """The size of the smallest GPU for which the two numbers were chosen."""

    @classmethod
    def from_defaults(cls, defaults: Defaults) -> Self:
        """Read the passes of a stored run. One without these keys has the smallest."""
        return cls(*(defaults[key] for key in _KEYS if key in defaults))

    def to_defaults(self) -> Defaults:
        return dict(zip(_KEYS, self, strict=True))

    def apply(self, training: Training) -> Training:
        return training.with_passes(self.rows, self.chunk_factor)


def may_enlarge_passes(written: Training, training: Training) -> bool:
    """Return whether a job leaves the size of a pass to the trainer. `training` is `written` with its defaults."""
    settings = written.deepspeed_config().settings
    if written.micro_batch_size or settings.train_micro_batch_size_per_gpu or settings.train_batch_size:
        return False
    if training.activation_checkpointing is ActivationCheckpointing.ALWAYS:  # The user wants the least memory.
        return False
    if training.rank_weights is not None or not training.model.has_known_layers():
        return False
    # In these cases, the size would change more than the rounding. Dynamic accumulation reads the free memory, FP8
    # scales each pass as a whole, and a model's own balance loss is a statistic of the pass.
    return not (
        training.accumulation.mode is AccumulationMode.DYNAMIC
        or training.precision is Precision.FP8
        or getattr(training.model.config, "output_router_logits", False)
    )


def choose_passes(training: Training, world_sizes: Sequence[int], budget: MemoryBudget, saved: Passes | None) -> Passes:
    """Return the largest passes that recompute no more layers than the smallest do, at each of the world sizes.

    `training` has a sequence length, but its activation checkpointing is not resolved yet. A run keeps its `saved`
    passes, even if it must recompute more layers for them, unless the GPU is smaller or cannot hold them at all.
    """
    if budget.device is None:
        return Passes()

    def estimate(passes: Passes, world_size: int) -> tuple[int, int]:
        """Return the recomputed layers and the bytes of device memory."""
        resolved = resolve_auto_sizes(passes.apply(training), world_size, budget, training.get_sequence_length())
        needed = estimate_step(resolved, world_size, budget)
        return needed.recomputed_layers, needed.device

    free_bytes = budget.device - budget.device_in_use
    if saved and budget.device >= saved.device_bytes and estimate(saved, min(world_sizes))[1] <= free_bytes:
        return saved

    usable_bytes = budget.subtract_margin().device or 0
    allowed_layers = {size: estimate(Passes(), size)[0] for size in world_sizes}

    def fits(passes: Passes) -> bool:
        estimates = {size: estimate(passes, size) for size in world_sizes}
        return all(
            layers <= allowed_layers[size] and used <= usable_bytes for size, (layers, used) in estimates.items()
        )

    limit = saved or Passes(MAX_PASS_TOKENS // training.get_sequence_length(), max(CHUNK_FACTORS))
    step_samples = training.limit_batch(training.get_micro_batch_size() * training.get_micro_steps() * max(world_sizes))
    most_rows = max(1, min(limit.rows, -(-step_samples // min(world_sizes))))
    rows = _find_largest(range(1, most_rows + 1), lambda count: fits(Passes(count)))
    factors = [factor for factor in CHUNK_FACTORS if factor <= limit.chunk_factor]
    return Passes(rows, _find_largest(factors, lambda factor: fits(Passes(rows, factor))), budget.device)


def _find_largest(sizes: Sequence[int], fits: Callable[[int], bool]) -> int:
    """Return the last of the ascending sizes that fits, or the first if none does."""
    return sizes[max(0, bisect_left(sizes, True, key=lambda size: not fits(size)) - 1)]


def describe_shrunk_passes(training: Training, saved: Passes) -> str | None:
    """Return a note if the passes of `training` are smaller than the `saved` ones of its run."""
    before = saved.apply(training)
    if (count_pass_tokens(training), count_chunk_logits(training)) == (
        count_pass_tokens(before),
        count_chunk_logits(before),
    ):
        return None
    return (
        f"The passes or the chunks of the loss are smaller than before (rows per pass: {before.get_pass_rows()}, now"
        f" {training.get_pass_rows()}). Each step has the same samples, but the rounding and the dropout change."
    )
