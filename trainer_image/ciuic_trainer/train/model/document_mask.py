"""Where the documents of a sample begin: positions start anew there, and no token sees another document. Used by the loop.

transformers makes the attention masks of most models of positions: where one does not follow the one before it, another text
begins. Some models ignore that, or carry a state from token to token: `require_separate` finds them out.
"""

from typing import Any

import torch
import torch.distributed
from transformers.models.deepseek_v2.configuration_deepseek_v2 import DeepseekV2Config
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.model import Model
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.engine.adapter import Engine

PROBE_TOKENS = 4
"""Of each document."""
MOST_SEEN = 0.01
"""Of what is seen of a text that goes on. On a CPU it was exactly 0 for each kind of model that keeps documents apart, and 0.06
or more for the others: what is between is for devices that round otherwise."""


def positions(tokens: torch.Tensor, end_token: int) -> torch.Tensor:
    """Of each token in its document, which the end token closes. `tokens` is (samples, length)."""
    places = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
    begins = torch.zeros_like(places)
    begins[:, 1:] = torch.where(tokens[:, :-1] == end_token, places[:, 1:], 0)
    return places - begins.cummax(dim=1).values


def separate(model: torch.nn.Module, end_token: int) -> None:
    """The model finds the positions itself, whoever calls it."""

    def add_positions(_model: torch.nn.Module, arguments: Any, options: dict[str, Any]) -> Any:
        return arguments, {"position_ids": positions(options["input_ids"], end_token), **options}

    model.register_forward_pre_hook(add_positions, with_kwargs=True)


@torch.no_grad()
def require_separate(engine: Engine, model: Model, end_token: int) -> None:
    """Raises ConfigurationError on all ranks alike where what a model says of a document depends on the one before it.

    Asked of the model itself, with two beginnings before one document, and again without the end token between them. Not asked
    of DeepSeek's models: a test does, and a restart need not wait for it.
    """
    config = engine.model_config
    if type(config) in (DeepseekV2Config, DeepseekV3Config):
        return
    vocabulary = model.dimensions().vocabulary_size
    first, second, document = torch.randint(
        1, vocabulary, (3, PROBE_TOKENS), generator=torch.Generator().manual_seed(0)
    )
    rows = torch.stack([torch.cat((beginning, document)) for beginning in (first, second, first, second)])
    rows[:, PROBE_TOKENS - 1] = torch.tensor([0, 0, 1, 1])
    tokens = (rows + end_token) % vocabulary  # 0 becomes the end token, and nothing else does
    engine.eval()
    logits = engine(input_ids=tokens.to(engine.device), use_cache=False).logits[:, PROBE_TOKENS:].float()
    engine.train()
    changes = (logits[0::2] - logits[1::2]).abs().mean(dim=(1, 2))
    torch.distributed.all_reduce(changes)
    apart, joined = changes.tolist()
    if apart < MOST_SEEN * joined:
        return
    field = "config.model_type is" if model.pretrained is None else "pretrained has the model_type"
    raise ConfigurationError(
        f"training.model.{field} {config.model_type!r}, a model whose documents would see each other when they are in one"
        " sample; choose one that keeps them apart by their positions, as llama, qwen3 and deepseek_v3 do"
    )
