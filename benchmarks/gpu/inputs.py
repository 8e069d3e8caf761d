"""Writes the models and records, without a network: published sizes, random weights, and one token for each byte."""

import json
import math
import shutil
import sys
from pathlib import Path
from statistics import NormalDist

from benchmarks.fine_tuning.inputs import write_conversations
from tests.support.chat_models import SPECIAL_TOKENS, VOCABULARY_SIZE, get_template, write_tokenizer
from tools.recipes import CONFIGS

RECORDS = 24
"""The records in a step of the recipes for one GPU."""
MEDIAN_TOKENS = {"long": 540, "short": 90}
"""The long records have about the mean length that the recipes assume."""
TINY_MEDIAN_TOKENS = {"long": 50, "short": 30}
LOG_DEVIATION = 0.6
TINY_SIZES = {
    "vocab_size": VOCABULARY_SIZE,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
STYLE = "llama3"
END_TOKEN = "<|end|>"
GPU_FILE = "gpu.txt"


def write_inputs(directory: Path, sizes: list[str], *, is_tiny: bool) -> None:
    """Write the tokenizer, both kinds of records, the models, and the names of the GPU and of PyTorch.

    This initializes CUDA, so it needs a process of its own.
    """
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    tokenizer_directory = write_tokenizer(directory / "tokenizer", get_template(STYLE))
    settings = tokenizer_directory / "tokenizer_config.json"
    special_tokens = {"eos_token": END_TOKEN, "pad_token": "</s>"}  # Unsloth would otherwise add a token for padding.
    settings.write_text(json.dumps(json.loads(settings.read_text()) | special_tokens))
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_directory)
    for name, median in (TINY_MEDIAN_TOKENS if is_tiny else MEDIAN_TOKENS).items():
        path = directory / f"{name}.jsonl"
        write_conversations(path, tokenizer_directory, RECORDS, NormalDist(math.log(median), LOG_DEVIATION))
        # The peers get tokens, because their versions differ in how they find the answers in a conversation.
        with (directory / f"{name}-tokens.jsonl").open("w") as file:
            for line in path.read_text().splitlines():
                encoded = tokenizer.apply_chat_template(
                    json.loads(line)["messages"],
                    chat_template=get_template(STYLE, markers=True),
                    return_dict=True,
                    return_assistant_tokens_mask=True,
                )
                pairs = zip(encoded["input_ids"], encoded["assistant_masks"], strict=True)
                labels = [token if is_answer else -100 for token, is_answer in pairs]
                print(json.dumps({"input_ids": encoded["input_ids"], "labels": labels}), file=file)
    torch.manual_seed(0)
    for size in sizes:
        fields = CONFIGS[f"deepseek-ai/DeepSeek-R1-Distill-Qwen-{size}"] | (TINY_SIZES if is_tiny else {})
        config = AutoConfig.for_model(**fields, bos_token_id=0, eos_token_id=SPECIAL_TOKENS.index(END_TOKEN))
        with torch.device("cuda"):  # A CPU needs minutes to draw 7 billion weights.
            model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        model.save_pretrained(directory / size)
        shutil.copytree(tokenizer_directory, directory / size, dirs_exist_ok=True)
    (directory / GPU_FILE).write_text(f"{torch.cuda.get_device_name()} with PyTorch {torch.__version__}")


def count_tokens(directory: Path, records: str) -> int:
    lines = (directory / f"{records}-tokens.jsonl").read_text().splitlines()
    return sum(len(json.loads(line)["input_ids"]) for line in lines)


if __name__ == "__main__":
    write_inputs(Path(sys.argv[1]), sys.argv[3:], is_tiny=sys.argv[2] == "1")
