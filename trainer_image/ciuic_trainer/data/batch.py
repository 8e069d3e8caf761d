"""The tensors of one micro-batch, as the model and the loss use them."""

from collections.abc import Callable
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch

from .dataset import DOCUMENT_START, NO_LOSS, TOKEN_MASK

IGNORED_LABEL = -100
MAX_SELECTED_FRACTION = 0.9
"""If more tokens than this have a label, selecting them for the output head gains too little."""


def compute_position_ids(tokens: torch.Tensor, end_token: int) -> torch.Tensor:
    """Return each token's position within its document, which ends with `end_token`.

    Both tensors have shape (samples, length).
    """
    indices = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
    document_starts = torch.zeros_like(indices)
    document_starts[:, 1:] = torch.where(tokens[:, :-1] == end_token, indices[:, 1:], 0)
    return indices - document_starts.cummax(dim=1).values


class Documents(NamedTuple):
    """Locates the documents of a flattened batch for variable-length attention, under transformers' names."""

    cu_seq_lens_q: torch.Tensor
    """The int32 offset of each document, followed by the token count."""
    max_length_q: int
    document_lengths: tuple[int, ...]
    """Attention that makes one call for each document needs these on the host. transformers only passes them on."""

    @classmethod
    def from_positions(cls, position_ids: torch.Tensor) -> Self:
        """Find the documents, given position IDs of shape (samples, length) in host memory."""
        starts = (position_ids.flatten() == 0).nonzero().flatten()
        offsets = torch.cat((starts, torch.tensor([position_ids.numel()]))).int()
        lengths = tuple(offsets.diff().tolist())
        return cls(offsets, max(lengths), lengths)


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
    documents: Documents | None = None
    """`move` derives this from the position IDs while they are on the host, which needs no device synchronization."""
    labeled: torch.Tensor | None = None
    """The indices of the flattened tokens that need logits, or None for all. `move` derives this too."""

    @classmethod
    def from_tokens(cls, tokens: torch.Tensor) -> Self:
        """Build a batch that predicts every token. `tokens` has shape (samples, length + 1)."""
        return cls(tokens[:, :-1], tokens[:, 1:])

    @classmethod
    def from_samples(cls, samples: npt.NDArray[np.int64], *, flagged: bool, end_token: int | None = None) -> Self:
        """Build a batch from stored samples of shape (samples, length + 1), whose tokens have flag bits if `flagged`.

        Without flag bits, each `end_token` ends a document.
        """
        if not flagged:
            batch = cls.from_tokens(torch.from_numpy(samples))
            if end_token is None:
                return batch
            return batch._replace(position_ids=compute_position_ids(batch.input_ids, end_token))
        inputs = samples[:, :-1]
        targets = samples[:, 1:]
        labels = np.where(targets & NO_LOSS, IGNORED_LABEL, targets & TOKEN_MASK)
        indices = np.arange(inputs.shape[1])
        positions = indices - np.maximum.accumulate(np.where(inputs & DOCUMENT_START, indices, 0), axis=1)
        input_ids = torch.from_numpy(inputs & TOKEN_MASK)
        padding = torch.from_numpy(_find_padding(samples))
        return cls(input_ids, torch.from_numpy(labels), torch.from_numpy(positions), padding)

    def move(self, copy: Callable[[torch.Tensor], torch.Tensor]) -> "Batch":
        """Return a batch in host memory with `copy` applied to each tensor."""
        moved = Batch._make(copy(field) if isinstance(field, torch.Tensor) else field for field in self)
        needs_logits = self.labels.flatten() != IGNORED_LABEL
        if needs_logits.sum() < MAX_SELECTED_FRACTION * len(needs_logits):
            needs_logits[0] = True  # Without any label, the output head must still take part in the backward pass.
            moved = moved._replace(labeled=copy(needs_logits.nonzero().flatten()))
        if self.position_ids is None:
            return moved
        documents = Documents.from_positions(self.position_ids)
        return moved._replace(documents=documents._replace(cu_seq_lens_q=copy(documents.cu_seq_lens_q)))

    def count_labels(self) -> int:
        """Return the number of tokens that count toward the loss. On a device, this synchronizes."""
        return int((self.labels != IGNORED_LABEL).sum())

    def model_inputs(self) -> dict[str, torch.Tensor]:
        if self.position_ids is None:
            return {"input_ids": self.input_ids}
        return {"input_ids": self.input_ids, "position_ids": self.position_ids}
