"""Compares the logits of packed documents with those of transformers' eager attention on each document alone."""

from multiprocessing.context import ForkServerContext
from typing import Any

import pytest

from tests.support.processes.ranks import call

END = 0
DOCUMENT_LENGTHS = (13, 3, 9)
SIZES = {
    "vocab_size": 128,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "pad_token_id": None,
    "sliding_window": 5,
}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
MIXED_LAYERS = {"layer_types": ["sliding_attention", "full_attention"] * 2}
QWEN_WINDOW = {"use_sliding_window": True, "max_window_layers": 2}
MASKED_WINDOW = "the model applies its sliding window by a mask"
MODELS: list[tuple[str, dict[str, Any], str | None]] = [
    ("cohere2", MIXED_LAYERS, None),
    ("dory", MIXED_LAYERS | {"n_input_layers": 1, "n_output_layers": 1}, None),  # It passes its mask by name.
    ("exaone4", MIXED_LAYERS, None),
    ("gemma2", {}, "the model uses softcap"),
    ("gemma3_text", MIXED_LAYERS, None),
    ("ministral", MIXED_LAYERS, None),
    ("mistral", {}, None),
    ("mixtral", {}, None),
    ("olmo3", MIXED_LAYERS, None),
    ("phi3", {}, None),
    ("phimoe", {}, MASKED_WINDOW),
    ("qwen2", QWEN_WINDOW, None),
    ("qwen2_moe", EXPERTS | {"shared_expert_intermediate_size": 32}, None),
    ("qwen2_moe", EXPERTS | QWEN_WINDOW | {"shared_expert_intermediate_size": 32}, MASKED_WINDOW),
    ("qwen3", QWEN_WINDOW, None),
    ("qwen3_moe", EXPERTS | {"use_sliding_window": True}, None),
    ("smollm3", MIXED_LAYERS | {"use_sliding_window": True}, None),
    ("starcoder2", {}, None),
]
"""Each model type has its settings, and the reason why it keeps a dense mask, if it does."""


def compare_logits(model_type: str, settings: dict[str, Any]) -> tuple[float, str | None]:
    """Return the largest relative error of the packed logits, and the reason why the model keeps a dense mask."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    from ciuic_trainer.kernels.checks import UnavailableError
    from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention
    from ciuic_trainer.model.document_mask import isolate_documents

    torch.manual_seed(0)
    config = AutoConfig.for_model(model_type, **SIZES | settings, initializer_range=0.3, use_cache=False)
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager").eval()
    documents = [torch.tensor([[*torch.randint(1, 128, (length - 1,)), END]]) for length in DOCUMENT_LENGTHS]
    expected = torch.cat([model(input_ids=document).logits for document in documents], dim=1)

    isolate_documents(model, END)
    reason = None
    try:
        enable_varlen_attention(model, "cpu", use_kernel=False)
    except UnavailableError as error:
        reason = str(error)
    actual = model.eval()(input_ids=torch.cat(documents, dim=1)).logits
    return ((actual - expected).abs().max() / expected.abs().max()).item(), reason


@pytest.mark.parametrize(("model_type", "settings", "reason"), MODELS, ids=[name for name, *_ in MODELS])
def test_packed_documents_keep_their_sliding_window(
    context: ForkServerContext, model_type: str, settings: dict[str, Any], reason: str | None
) -> None:
    assert call(context, compare_logits, model_type, settings) == (pytest.approx(0, abs=2e-5), reason)
