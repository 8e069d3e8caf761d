"""Generates the benchmark's files: models with random weights, and conversations made of Python's documentation."""

import json
import random
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from tokenizers import Tokenizer, pre_tokenizers, trainers

from tests.support.chat_models import SPECIAL_TOKENS, get_template, make_messages, write_tokenizer

SHORTEST_TOKENS = 70
LONGEST_TOKENS = 2000
TURN_TOKENS = 400
TEMPLATE_TOKENS = 13
"""The template adds about this many tokens to a question and its answer."""
VOCABULARY = 4096
TEXT = " ".join(" ".join(topics.values()).split())
_SIZES = {"vocab_size": VOCABULARY, "hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 3}
_SIZES |= {"num_attention_heads": 6, "max_position_embeddings": 4096}
LLAMA = _SIZES | {"model_type": "llama", "num_key_value_heads": 2}
DEEPSEEK_V3 = _SIZES | {
    "model_type": "deepseek_v3",
    "num_key_value_heads": 6,
    "first_k_dense_replace": 1,
    "moe_intermediate_size": 128,
    "n_routed_experts": 16,
    "num_experts_per_tok": 4,
    "n_group": 4,
    "topk_group": 2,
    "q_lora_rank": 192,
    "kv_lora_rank": 128,
    "qk_nope_head_dim": 32,
    "qk_rope_head_dim": 16,
    "v_head_dim": 32,
}


def write_model(directory: Path, config: dict[str, Any]) -> int:
    """Write a model with a tokenizer and a chat template, and return its number of parameters."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    path = str(write_tokenizer(directory, get_template("llama3", markers=True)) / "tokenizer.json")
    tokenizer = Tokenizer.from_file(path)
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY,
        special_tokens=list(SPECIAL_TOKENS),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([TEXT], trainer)
    tokenizer.save(path)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))
    model.save_pretrained(directory)
    return int(model.num_parameters())


def write_conversations(path: Path, model: Path, count: int) -> None:
    """Write conversations whose lengths are evenly spread on a log scale. A fifth of each turn is the question."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    offsets = [start for start, _ in tokenizer.encode(TEXT, add_special_tokens=False).offsets]
    generator = random.Random(0)

    def draw_text(tokens: int) -> str:
        first = generator.randrange(len(offsets) - tokens)
        return TEXT[offsets[first] : offsets[first + tokens]].strip()

    with path.open("w") as file:
        for index in generator.sample(range(count), count):
            tokens = round(SHORTEST_TOKENS * (LONGEST_TOKENS / SHORTEST_TOKENS) ** (index / (count - 1)))
            turns = 1 + tokens // TURN_TOKENS
            fifth = (tokens // turns - TEMPLATE_TOKENS) // 5
            contents = [draw_text(size) for _ in range(turns) for size in (fifth, 4 * fifth)]
            print(json.dumps({"messages": make_messages(*contents)}), file=file)
