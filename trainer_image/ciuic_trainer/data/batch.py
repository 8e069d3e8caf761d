"""The tensors of one micro-batch, as the model and the loss use them."""

from collections.abc import Callable
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch

from .dataset import DOCUMENT_START, NO_LOSS, TOKEN_MASK

IGNORED_LABEL = -100


def _find_padding(samples: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Mark the inputs of each sample's last document if none of its tokens counts toward the loss."""
    indices = np.arange(samples.shape[1])
    last_start = np.where(samples & DOCUMENT_START, indices, 0).max(axis=1, keepdims=True)
    last_label = np.where(samples & NO_LOSS, -1, indices).max(axis=1, keepdims=True)
    is_padding: npt.NDArray[np.bool_] = (indices[:-1] >= last_start) & (last_label < last_start)
    return is_padding


class Batch(NamedTuple):
    """Holds tensors of shape (samples, length)."""

    input_ids: torch.Tensor
    labels: torch.Tensor
    """The token that follows each input token, or IGNORED_LABEL if predicting it does not count toward the loss."""
    position_ids: torch.Tensor | None = None
    """Each token's position within its document, or None if end tokens determine the documents."""
    padding: torch.Tensor | None = None
    """Whether each input token only fills the sample after its last record, or None if the data has no records."""

    @classmethod
    def from_tokens(cls, tokens: torch.Tensor) -> Self:
        """Build a batch that predicts every token. `tokens` has shape (samples, length + 1)."""
        return cls(tokens[:, :-1], tokens[:, 1:])

    @classmethod
    def from_samples(cls, samples: npt.NDArray[np.int64], *, flagged: bool) -> Self:
        """Build a batch from stored samples of shape (samples, length + 1), whose tokens have flag bits if `flagged`."""
        if not flagged:
            return cls.from_tokens(torch.from_numpy(samples))
        inputs, targets = samples[:, :-1], samples[:, 1:]
        labels = np.where(targets & NO_LOSS, IGNORED_LABEL, targets & TOKEN_MASK)
        indices = np.arange(inputs.shape[1])
        positions = indices - np.maximum.accumulate(np.where(inputs & DOCUMENT_START, indices, 0), axis=1)
        return cls(*map(torch.from_numpy, (inputs & TOKEN_MASK, labels, positions, _find_padding(samples))))

    def move(self, copy: Callable[[torch.Tensor], torch.Tensor]) -> "Batch":
        """Return the batch with `copy` applied to each tensor."""
        positions = None if self.position_ids is None else copy(self.position_ids)
        padding = None if self.padding is None else copy(self.padding)
        return Batch(copy(self.input_ids), copy(self.labels), positions, padding)

    def without_labels(self) -> "Batch":
        """Return a batch that adds nothing to the loss. It lets a rank without samples take part in the collectives."""
        return self._replace(labels=torch.full_like(self.labels, IGNORED_LABEL))

    def count_labels(self) -> int:
        """Return the number of tokens that count toward the loss. On a device, this synchronizes."""
        return int((self.labels != IGNORED_LABEL).sum())

    def model_inputs(self) -> dict[str, torch.Tensor]:
        if self.position_ids is None:
            return {"input_ids": self.input_ids}
        return {"input_ids": self.input_ids, "position_ids": self.position_ids}
