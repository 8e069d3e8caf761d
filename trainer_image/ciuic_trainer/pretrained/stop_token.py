"""Finds a stop token that the pretrained model has never learned, and that a frozen output head cannot learn.

Base models such as Qwen2.5's have a chat template, but its stop token did not occur in pretraining. Its row of the head
then equals those of the other unused tokens. No hidden state can tell equal rows apart, so adapters can raise its
probability only together with theirs, and the answers do not end.
"""

import torch
from tokenizers import Tokenizer

from ciuic_trainer.data.dataset import TOKENIZER
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.weight_files import FIELD

from .source import Pretrained

MAX_RELATIVE_DISTANCE = 0.001
MIN_EQUAL_ROWS = 2
ROWS_PER_BLOCK = 4096


def require_trained_stop_token(engine: Engine, token: int, pretrained: Pretrained) -> None:
    """Raise ConfigurationError if the model cannot learn to write `token`. All ranks must call this."""
    head = engine.module.get_output_embeddings().weight
    if head.requires_grad:
        return
    with engine.gathered(head):
        equal_rows = count_equal_rows(head, token)
    if equal_rows < MIN_EQUAL_ROWS:
        return
    file = pretrained.directory / TOKENIZER
    name = Tokenizer.from_file(str(file)).id_to_token(token) if file.is_file() else None
    raise ConfigurationError(
        f"{FIELD}: {pretrained.spec.pretrained} has never learned the token {name or token} that ends an answer, and"
        f" this run does not train the output head, so the answers would not stop (the token's row equals"
        f" {equal_rows:,} others); use the Instruct version of the model, or train all weights"
    )


@torch.no_grad()
def count_equal_rows(head: torch.Tensor, token: int) -> int:
    """Return how many other rows of `head`, of shape (vocabulary, hidden), are nearly equal to that of `token`."""
    row = head[token].float()
    limit = MAX_RELATIVE_DISTANCE * row.norm()
    counts = (int(((block.float() - row).norm(dim=1) <= limit).sum()) for block in torch.split(head, ROWS_PER_BLOCK))
    return sum(counts) - 1
