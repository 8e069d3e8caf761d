"""Shrunken copies of published configurations. They keep the features, but have tiny sizes and random fp32 weights.

V3.1, V4-Flash and R1-0528-Qwen3 were compared with copies of their config.json in other projects. V2-Lite and V3.2 were
compared with the values that transformers and other implementations use. The others were not compared with a published
file.
"""

import json
import re
from pathlib import Path
from typing import Any

_SIZES = {"vocab_size": 264, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
_DENSE = _SIZES | {"intermediate_size": 64, "num_key_value_heads": 2}
_EXPERTS = {"moe_intermediate_size": 32, "num_experts_per_tok": 2}
_OWN_CODE = {"auto_map": {"AutoModelForCausalLM": "modeling_deepseek.Model"}}
_YARN = {"type": "yarn", "factor": 40, "beta_fast": 32, "beta_slow": 1, "original_max_position_embeddings": 4096}
_FP8 = {"quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [16, 16]}
_INDEXER = {"index_n_heads": 2, "index_head_dim": 16, "index_topk": 8}
_LATENT = {
    **_DENSE,
    **_EXPERTS,
    "num_key_value_heads": 4,
    "first_k_dense_replace": 1,
    "moe_layer_freq": 1,
    "n_routed_experts": 8,
    "n_group": 2,
    "topk_group": 1,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 16,
    "qk_rope_head_dim": 8,
    "v_head_dim": 16,
    "max_position_embeddings": 163840,
    "rope_theta": 10000,
}
_V2 = {
    **_LATENT,
    **_OWN_CODE,
    "model_type": "deepseek_v2",
    "n_shared_experts": 2,
    "aux_loss_alpha": 0.001,
    "scoring_func": "softmax",
    "norm_topk_prob": False,
    "rope_scaling": _YARN | {"mscale": 0.707, "mscale_all_dim": 0.707},
}
_V3 = {
    **_LATENT,
    "model_type": "deepseek_v3",
    "n_shared_experts": 1,
    "scoring_func": "sigmoid",
    "topk_method": "noaux_tc",
    "norm_topk_prob": True,
    "routed_scaling_factor": 2.5,
    "num_nextn_predict_layers": 1,
    "rope_scaling": _YARN | {"mscale": 1.0, "mscale_all_dim": 1.0},
    "quantization_config": _FP8 | {"scale_fmt": "ue8m0"},
}
_V4 = {
    **_SIZES,
    **_EXPERTS,
    **_INDEXER,
    "model_type": "deepseek_v4",
    "num_hidden_layers": 3,
    "num_hash_layers": 1,
    "num_nextn_predict_layers": 1,
    "compress_ratios": [0, 4, 128, 0],  # The last entry belongs to the MTP layer.
    "n_routed_experts": 8,
    "n_shared_experts": 1,
    "scoring_func": "sqrtsoftplus",
    "topk_method": "noaux_tc",
    "routed_scaling_factor": 1.5,
    "swiglu_limit": 10.0,
    "hc_mult": 4,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "qk_rope_head_dim": 8,
    "q_lora_rank": 16,
    "o_lora_rank": 16,
    "o_groups": 2,
    "sliding_window": 16,
    "max_position_embeddings": 1048576,
    "rope_theta": 10000,
    "compress_rope_theta": 160000,
    "rope_scaling": _YARN | {"factor": 16, "original_max_position_embeddings": 65536},
    "expert_dtype": "fp4",
    "quantization_config": _FP8 | {"scale_fmt": "ue8m0"},
}
_LONG = _DENSE | {"max_position_embeddings": 131072}
_LLAMA3_ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
_QWEN3_ROPE = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768, "attn_factor": 0.878}

SUPPORTED: dict[str, dict[str, Any]] = {
    "DeepSeek-V2-Lite, Coder-V2-Lite": _V2 | {"q_lora_rank": None, "n_group": 1, "topk_method": "greedy"},
    "DeepSeek-V2, V2.5": _V2 | {"topk_method": "group_limited_greedy", "routed_scaling_factor": 16.0},
    "DeepSeek-V3, V3.1, R1": _V3 | _OWN_CODE,
    "DeepSeek-V3.2": _V3 | _INDEXER | {"model_type": "deepseek_v32"},
    "DeepSeek-V4": _V4,
    "DeepSeek-R1-Distill-Qwen": _LONG | {"model_type": "qwen2", "sliding_window": 16, "use_sliding_window": False},
    "DeepSeek-R1-Distill-Llama": _LONG
    | {"model_type": "llama", "rope_scaling": _LLAMA3_ROPE | {"original_max_position_embeddings": 8192}},
    "DeepSeek-R1-0528-Qwen3, Qwen3": _LONG | {"model_type": "qwen3", "head_dim": 16, "rope_scaling": _QWEN3_ROPE},
    "DeepSeek-Coder": _DENSE | {"model_type": "llama", "rope_scaling": {"type": "linear", "factor": 4.0}},
    "Qwen3-MoE": _DENSE | _EXPERTS | {"model_type": "qwen3_moe", "num_experts": 8, "norm_topk_prob": True},
}
UNSUPPORTED: dict[str, dict[str, Any]] = {
    "deepseek-moe-16b": _SIZES | _OWN_CODE | {"model_type": "deepseek"},
    "Kimi-K2": _SIZES | _OWN_CODE | {"model_type": "kimi_k2"},
    "Qwen3.5": {"model_type": "qwen3_5"},
    "AWQ or GPTQ weights": _DENSE | {"model_type": "llama", "quantization_config": {"quant_method": "awq"}},
}


def build_model(stored: dict[str, Any]) -> Any:
    """Build an unquantized model with random weights, router biases and routing tables."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    fields = {name: value for name, value in stored.items() if name not in ("quantization_config", "auto_map")}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**json.loads(json.dumps(fields))))
    for name, buffer in model.named_buffers():
        if name.endswith("e_score_correction_bias"):
            buffer.normal_(std=0.01)
        elif name.endswith("tid2eid"):
            buffer.copy_(torch.rand(len(buffer), stored["n_routed_experts"]).topk(buffer.shape[1]).indices)
    return model


def write_model(directory: Path, stored: dict[str, Any]) -> None:
    """Write a model with the tensor names and the quantization of the published one."""
    import torch
    from safetensors.torch import load_file, save_file

    build_model(stored).save_pretrained(directory)
    is_v4 = stored["model_type"] == "deepseek_v4"
    tensors = {}
    for name, values in load_file(directory / "model.safetensors").items():
        if is_v4:
            name = _spell_as_v4(name)
        tensors[name] = values
        scale_name = name.removesuffix("weight") + "scale" if is_v4 else f"{name}_scale_inv"
        if is_v4 and ".experts." in name:
            rows, columns = values.shape
            tensors[name] = torch.randint(-128, 128, (rows, columns // 2), dtype=torch.int8)
            tensors[scale_name] = (2.0 ** torch.randint(-8, -5, (rows, columns // 32))).to(torch.float8_e8m0fnu)
        elif "quantization_config" in stored and re.search(r"(o_proj|down_proj|wo_b|wq_b)\.weight", name):
            scales = 2.0 ** torch.randint(-8, -5, (values.shape[0] // 16, values.shape[1] // 16))
            tensors[name] = (values / scales.repeat_interleave(16, 0).repeat_interleave(16, 1)).to(torch.float8_e4m3fn)
            tensors[scale_name] = scales.to(torch.float8_e8m0fnu) if is_v4 else scales
    if stored.get("num_nextn_predict_layers"):
        name = "mtp.0.enorm.weight" if is_v4 else f"model.layers.{stored['num_hidden_layers']}.enorm.weight"
        tensors[name] = torch.rand(stored["hidden_size"])
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(stored | {"torch_dtype": "float32"}))


def _spell_as_v4(name: str) -> str:
    """Convert a name that transformers saves to the one in DeepSeek's files."""
    name = name.removeprefix("model.").replace("embed_tokens", "embed").replace("hc_head.hc_", "hc_head_")
    return name.replace("attn.norm.", "attn.kv_norm.")
