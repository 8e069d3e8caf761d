"""Runs the TRL commands that the trainer's refusals name, with a model and data that it refuses."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.local_runs import call, start_run

pytestmark = pytest.mark.suite("frameworks")
MULTIMODAL_MODEL = """
import transformers
sizes = dict(hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2)
text = dict(sizes, vocab_size=300, num_key_value_heads=2, head_dim=32)
vision = dict(sizes, image_size=28, patch_size=14)
config = transformers.Gemma3Config(text_config=text, vision_config=vision, mm_tokens_per_image=4)
transformers.Gemma3ForConditionalGeneration(config).save_pretrained("model")
tokens = dict(boi_token="<boi>", eoi_token="<eoi>", image_token="<image>")
tokenizer = transformers.AutoTokenizer.from_pretrained("model", extra_special_tokens=tokens, pad_token="<|end|>")
images = transformers.Gemma3ImageProcessor()
transformers.Gemma3Processor(images, tokenizer, chat_template=tokenizer.chat_template).save_pretrained("model")
"""
RECORDS = {
    "sft": {"prompt": "Count.", "completion": "012"},
    "dpo": {"prompt": "Count.", "chosen": "012", "rejected": "210"},
    "kto": {"prompt": "Count.", "completion": "210", "label": False},
}


@pytest.mark.parametrize("method", RECORDS)
def test_command_of_a_refusal_trains_and_resumes(tmp_path: Path, method: str) -> None:
    subprocess.run([sys.executable, "-m", "ciuic_trainer.commands.sample_model", tmp_path, "6"], check=True)
    if method == "sft":
        subprocess.run([sys.executable, "-c", MULTIMODAL_MODEL], cwd=tmp_path, check=True)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/train.jsonl").write_text(f"{json.dumps(RECORDS[method])}\n" * 16)
    refusal = call(tmp_path, "finetune", "model", "data", "--dry-run")
    (advice,) = re.findall(r"`deepseekjob run (-- trl .*?)`", refusal.stdout)
    assert refusal.returncode and f"trl {method} " in advice
    command = shlex.split(advice.replace("MODEL", "model").replace("DATA_DIRECTORY", "data"))
    assert "--use_cpu --bf16=false" in refusal.stdout
    on_cpu = ["--use_cpu", "--bf16=false", "--max_steps=60", "--save_steps=5", "--per_device_train_batch_size=2"]
    with start_run(tmp_path, *command, "--load_in_4bit", *on_cpu) as run:
        run.wait_until(lambda job: job.last_checkpoint is not None)
        max(run.list_processes(), key=lambda process: psutil.Process.memory_info(process).rss).kill()
        assert run.wait() == 0, run.output
    assert run.job.restarts.total == 1 and run.job.resume and run.job.resume.outcome in ("Verified", "Loaded")
    assert (tmp_path / "out/adapter_model.safetensors").exists()
