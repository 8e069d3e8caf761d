"""Writes a small model with random weights, and records to fine-tune it on. The local self-test needs no download.

`python -m ciuic_trainer.commands.sample_model DIRECTORY ANSWER_TOKENS` creates `model` and `data.jsonl` there.
"""

import json
import sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

VOCABULARY_SIZE = 32768
"""With 4,096 tokens in a micro-batch, the loss is computed in chunks, as it is for a real model."""
HIDDEN_SIZE = 128
LAYERS = 2
RECORDS = 64
END_TOKEN = "<|end|>"
TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def write_model(directory: Path) -> None:
    """Write a Llama model in bf16. Importing transformers for this would take longer than the rest."""
    directory.mkdir(parents=True)
    pieces = [END_TOKEN, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({piece: number for number, piece in enumerate(pieces)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([END_TOKEN])
    tokenizer.save(str(directory / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END_TOKEN, "chat_template": TEMPLATE}
    (directory / "tokenizer_config.json").write_text(json.dumps(settings))
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": VOCABULARY_SIZE,
        "hidden_size": HIDDEN_SIZE,
        "intermediate_size": HIDDEN_SIZE,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": 2,
        "max_position_embeddings": 4096,
        "tie_word_embeddings": True,
        "eos_token_id": 0,
    }
    (directory / "config.json").write_text(json.dumps(config))

    torch.manual_seed(0)
    weights = {
        "model.embed_tokens.weight": 0.05 * torch.randn(VOCABULARY_SIZE, HIDDEN_SIZE),
        "model.norm.weight": torch.ones(HIDDEN_SIZE),
    }
    matrices = [f"self_attn.{name}_proj" for name in "qkvo"] + [f"mlp.{name}_proj" for name in ("gate", "up", "down")]
    for layer in range(LAYERS):
        for name in matrices:
            weights[f"model.layers.{layer}.{name}.weight"] = 0.05 * torch.randn(HIDDEN_SIZE, HIDDEN_SIZE)
        for name in ("input_layernorm", "post_attention_layernorm"):
            weights[f"model.layers.{layer}.{name}.weight"] = torch.ones(HIDDEN_SIZE)
    save_file({name: weight.bfloat16() for name, weight in weights.items()}, directory / "model.safetensors")


def write_records(path: Path, answer_tokens: int) -> None:
    answer = ("0123456789" * answer_tokens)[:answer_tokens]
    records = [{"prompt": f"Count, {number}.", "completion": answer} for number in range(RECORDS)]
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))


if __name__ == "__main__":
    write_model(Path(sys.argv[1], "model"))
    write_records(Path(sys.argv[1], "data.jsonl"), int(sys.argv[2]))
