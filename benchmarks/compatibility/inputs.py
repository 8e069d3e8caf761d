"""A tiny randomly initialized chat model and a dataset, which replace the examples' downloads."""

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file
from tokenizers.implementations import ByteLevelBPETokenizer

from benchmarks.compatibility.framework import SAVE_STEPS, STEPS

DESCRIPTION = "The model and the data."
TRAINER_ARGUMENTS = (f"--max_steps={STEPS}", f"--save_steps={SAVE_STEPS}", "--logging_steps=1")
WIDTH = 32
SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
CHAT_TEMPLATE = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"


def write_inputs(directory: Path) -> dict[str, str]:
    """Write the model and the dataset, and return the variables through which the examples find them."""
    write_model(directory / "model")
    write_dataset(directory / "dataset")
    return {"MODEL": str(directory / "model"), "DATASET": str(directory / "dataset")}


def write_dataset(directory: Path) -> None:
    directory.mkdir()
    with (directory / "train.jsonl").open("w") as file:
        for number in range(500):
            messages = [
                {"role": "user", "content": f"{number} + 1?"},
                {"role": "assistant", "content": str(number + 1)},
            ]
            print(json.dumps({"messages": messages}), file=file)


def write_tokenizer(directory: Path, **settings: str) -> int:
    """Write a tokenizer into a new directory, and return the size of its vocabulary."""
    directory.mkdir()
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(["user assistant"], special_tokens=SPECIAL_TOKENS, show_progress=False)
    tokenizer.save(str(directory / "tokenizer.json"))
    tokenizer.save_model(str(directory))
    settings |= {"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>", "chat_template": CHAT_TEMPLATE}
    (directory / "tokenizer_config.json").write_text(json.dumps(settings))
    return int(tokenizer.get_vocab_size())


def write_model(directory: Path) -> None:
    """Write a one-layer Qwen2 model in a format that every tested version of transformers reads."""
    vocabulary_size = write_tokenizer(directory)
    config = {
        "architectures": ["Qwen2ForCausalLM"],
        "model_type": "qwen2",
        "vocab_size": vocabulary_size,
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "tie_word_embeddings": True,
    }
    (directory / "config.json").write_text(json.dumps(config))
    shapes: dict[str, tuple[int, ...]] = {
        "embed_tokens.weight": (vocabulary_size, WIDTH),
        "norm.weight": (WIDTH,),
    }
    shapes |= {f"layers.0.self_attn.{name}_proj.weight": (WIDTH, WIDTH) for name in "qkvo"}
    shapes |= {f"layers.0.self_attn.{name}_proj.bias": (WIDTH,) for name in "qkv"}
    shapes |= {f"layers.0.mlp.{name}_proj.weight": (WIDTH, WIDTH) for name in ("gate", "up", "down")}
    shapes |= {f"layers.0.{name}_layernorm.weight": (WIDTH,) for name in ("input", "post_attention")}
    rng = np.random.default_rng(0)
    weights = {f"model.{name}": rng.normal(0, 0.2, shape).astype("float32") for name, shape in shapes.items()}
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
