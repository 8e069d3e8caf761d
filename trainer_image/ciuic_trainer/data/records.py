"""Indexes the records of a shard, such as conversations. A record is one sample, unless it is a long text."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ciuic_api.training.defaults import MAX_OVERLONG_PERCENT
from ciuic_api.training.spec import OverlongRecords
from ciuic_trainer.errors import ConfigurationError

RECORD_DTYPE = np.dtype([("tokens", "<u4"), ("first_label", "<u4")])
"""One entry of a record index: the record's length, and the offset of its first token that counts toward the loss."""
WHOLE_TEXT = 0
"""This `first_label` marks a record without a prompt, which can be split anywhere."""


@dataclass(frozen=True)
class ShardRecords:
    """The token range of each sample in a shard."""

    starts: npt.NDArray[np.int64]
    lengths: npt.NDArray[np.int64]
    truncated: int
    skipped: int
    conversation_lengths: npt.NDArray[np.uint32]
    """The whole length of each record that has a prompt, including the skipped ones."""

    def __len__(self) -> int:
        return len(self.starts)


def select_records(index: npt.NDArray[np.void], capacity: int, overlong: OverlongRecords | None) -> ShardRecords:
    """Truncate or skip the records in `index`, which has RECORD_DTYPE, that have more than `capacity` tokens.

    Without a policy, only conversations are skipped. One is always skipped if truncating it would leave nothing to
    learn. A text is split instead of truncated. Its parts overlap by one token, because the first token of a sample is
    not learned.
    """
    lengths = index["tokens"].astype(np.int64)
    starts = np.cumsum(lengths) - lengths
    fits = lengths <= capacity
    is_text = index["first_label"] == WHOLE_TEXT
    kept = {
        None: fits | is_text,
        OverlongRecords.SKIP: fits,
        OverlongRecords.TRUNCATE: index["first_label"] < capacity,
    }[overlong]
    stride = capacity - 1
    parts = kept * np.where(is_text, np.ceil((lengths - 1) / stride).astype(np.int64), 1)
    first_parts = parts.cumsum() - parts
    offsets = stride * (np.arange(parts.sum()) - first_parts.repeat(parts))
    return ShardRecords(
        starts=starts.repeat(parts) + offsets,
        lengths=np.minimum(lengths.repeat(parts) - offsets, capacity),
        truncated=int((kept & ~fits & ~is_text).sum()),
        skipped=int((~kept).sum()),
        conversation_lengths=index["tokens"][~is_text],
    )


def require_few_overlong(shards: Sequence[ShardRecords], capacity: int, model_limit: int) -> None:
    """Raise ConfigurationError if more than MAX_OVERLONG_PERCENT of the conversations exceed `capacity` tokens."""
    if not any(shard.skipped for shard in shards):
        return
    lengths = np.sort(np.concatenate([shard.conversation_lengths for shard in shards]))
    tolerable = lengths[-1 - len(lengths) * MAX_OVERLONG_PERCENT // 100]
    if tolerable <= capacity:
        return
    remedy = f"Set it to {lengths[-1]} (--sequence-length of `finetune`), which fits all of them"
    if tolerable < lengths[-1]:
        remedy += f", or to {tolerable}, which skips at most {MAX_OVERLONG_PERCENT}%"
    if lengths[-1] > model_limit:
        remedy += f", but note that the model is made for at most {model_limit} tokens"
    raise ConfigurationError(
        f"{np.count_nonzero(lengths > capacity):,} of {len(lengths):,} conversations are longer than"
        f" training.sequenceLength = {capacity}, and would not be learned. {remedy}. To keep the length, set"
        " training.data.overlongRecords to Skip, or to Truncate, which cuts their answers"
    )


def describe_overlong_records(shards: Sequence[ShardRecords], capacity: int) -> str | None:
    """Return a warning for the user, or None if all records fit."""
    truncated = sum(shard.truncated for shard in shards)
    skipped = sum(shard.skipped for shard in shards)
    if not truncated and not skipped:
        return None
    total = skipped + sum(map(len, shards))
    return (
        f"{truncated + skipped:,} of {total:,} records are longer than training.sequenceLength = {capacity}"
        f" ({truncated:,} truncated, {skipped:,} skipped). To use them in full, raise it in a new run."
    )
