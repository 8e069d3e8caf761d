"""Writes the token IDs and labels that TRL's SFTTrainer computes:
`trl_preprocessing.py MODEL RECORDS OUTPUT TEMPLATE...`.

For each named template that TRL includes, OUTPUT gets a directory with a tokenizer and expected.json. The tokenizer is
MODEL's, with the published template and its special tokens. RECORDS is a JSON file with a list of records for each
format.
"""

import importlib
import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

trl: Any = importlib.import_module("trl")
datasets: Any = importlib.import_module("datasets")
TEMPLATES = Path(trl.__file__).with_name("chat_templates")


def preprocess(tokenizer: Any, records: list[dict[str, Any]], directory: Path) -> list[dict[str, list[int]]]:
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    options = trl.SFTConfig(
        str(directory / "unused"), use_cpu=True, bf16=False, assistant_only_loss="messages" in records[0], report_to=[]
    )
    trainer = trl.SFTTrainer(
        LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)),
        options,
        train_dataset=datasets.Dataset.from_list(records),
        processing_class=tokenizer,
    )
    batches = [trainer.data_collator([row]) for row in trainer.train_dataset]
    return [{name: batch[name][0].tolist() for name in ("input_ids", "labels")} for batch in batches]


def main(model: str, records_file: str, output: str, *names: str) -> None:
    formats = json.loads(Path(records_file).read_text())
    shutil.copy(TEMPLATES / "smollm2_training.jinja", output)
    for name in names:
        tokenizer = AutoTokenizer.from_pretrained(model)
        directory = Path(output, name)
        if name != "published":
            tokenizer.chat_template = (TEMPLATES / f"{name}.jinja").read_text()
            special = re.findall(r"<[|\uff5c][\w\u2581]+[|\uff5c]>|<\w+_of_turn>", tokenizer.chat_template)
            tokenizer.add_tokens(sorted(set(special)), special_tokens=True)
        tokenizer.save_pretrained(directory)
        expected = {kind: preprocess(tokenizer, records, directory) for kind, records in formats.items()}
        (directory / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main(*sys.argv[1:])
