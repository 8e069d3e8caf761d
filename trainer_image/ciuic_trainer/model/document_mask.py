"""Prevents attention across the documents packed into a sample by restarting the position IDs at each document.

For most models, transformers derives the attention mask from such position IDs. Some models ignore them or carry
recurrent state across documents; `require_isolation` detects those. DeepSeek-V4 compresses fixed windows of a sample,
which no mask can undo, so its compressed attention runs once for each document.
"""

from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed
from transformers.models.deepseek_v2.configuration_deepseek_v2 import DeepseekV2Config
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.model import Model
from ciuic_trainer.data.batch import compute_position_ids
from ciuic_trainer.errors import ConfigurationError, describe_trl_command

from .parts import find_compressed_attention

PROBE_TOKENS = 4
"""The number of tokens per document in the test for cross-document attention."""
MAX_LEAKAGE = 0.01
"""The allowed influence of one document on the next, relative to the influence without a document boundary.

On a CPU it measured exactly 0 for models that isolate documents, and at least 0.06 for the others. The margin allows
for rounding.
"""


def isolate_documents(model: torch.nn.Module, end_token: int) -> None:
    """Register a hook that passes per-document position IDs to every forward pass that has none."""

    def add_positions(_model: torch.nn.Module, arguments: Any, options: dict[str, Any]) -> Any:
        if "position_ids" in options:
            return arguments, options
        return arguments, options | {"position_ids": compute_position_ids(options["input_ids"], end_token)}

    model.register_forward_pre_hook(add_positions, with_kwargs=True)
    for attention in find_compressed_attention(model):
        attention.forward = partial(_attend_by_document, attention.forward)


def _attend_by_document(
    attend: Any,
    hidden: torch.Tensor,
    *,
    position_embeddings: dict[str, tuple[torch.Tensor, ...]],
    position_ids: torch.Tensor,
    attention_mask: torch.Tensor,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Run an attention layer on each document alone. `hidden` and the result have shape (samples, length, hidden_size).

    The ranks may have different numbers of documents, because ZeRO gathers the whole decoder layer at once. This
    synchronizes with the device.
    """
    outputs = []
    for sample, positions in enumerate(position_ids.tolist()):
        starts = [index for index, position in enumerate(positions) if position == 0]
        for start, end in pairwise((*starts, len(positions))):
            row = slice(sample, sample + 1)
            tokens = slice(start, end)
            output, _ = attend(
                hidden[row, tokens],
                position_embeddings={
                    kind: tuple(table[row, tokens] for table in tables) for kind, tables in position_embeddings.items()
                },
                position_ids=position_ids[row, tokens],
                attention_mask=attention_mask[row, :, tokens, tokens],
                **options,
            )
            outputs.append(output)
    return torch.cat(outputs, dim=1).view_as(hidden), None


def join_documents(model: torch.nn.Module) -> None:
    """Register a hook that removes the position IDs of packed records, so that each sample is one sequence."""

    def remove_positions(_model: torch.nn.Module, arguments: Any, options: dict[str, Any]) -> Any:
        return arguments, options | {"position_ids": None}

    model.register_forward_pre_hook(remove_positions, with_kwargs=True)


@torch.no_grad()
def require_isolation(module: Any, device: torch.device, model: Model, end_token: int) -> None:
    """Raise ConfigurationError on all ranks if the model's logits for a document depend on the preceding document.

    The check runs one document after two different prefixes, with and without an end token between them. DeepSeek
    models skip it to restart faster, because the test suite covers them.
    """
    config = module.config
    if type(config) in (DeepseekV2Config, DeepseekV3Config):
        return
    vocabulary = model.dimensions().vocabulary_size
    first, second, document = torch.randint(
        1, vocabulary, (3, PROBE_TOKENS), generator=torch.Generator().manual_seed(0)
    )
    rows = torch.stack([torch.cat((prefix, document)) for prefix in (first, second, first, second)])
    rows[:, PROBE_TOKENS - 1] = torch.tensor([0, 0, 1, 1])
    tokens = (rows + end_token) % vocabulary  # Only 0 maps to the end token.
    module.eval()
    logits = module(input_ids=tokens.to(device), use_cache=False).logits[:, PROBE_TOKENS:].float()
    module.train()
    changes = (logits[0::2] - logits[1::2]).abs().mean(dim=(1, 2))
    torch.distributed.all_reduce(changes)
    with_boundary, without_boundary = changes.tolist()
    if with_boundary < MAX_LEAKAGE * without_boundary:
        return
    field = "config.model_type is" if model.pretrained is None else "pretrained has the model_type"
    raise ConfigurationError(
        f"training.model.{field} {config.model_type!r}, a model that cannot isolate the documents packed into one"
        " sample; choose a model that separates them by position IDs, such as llama, qwen3 or deepseek_v3, set"
        f" training.documentMasking to false, or {describe_trl_command('sft')}"
    )
