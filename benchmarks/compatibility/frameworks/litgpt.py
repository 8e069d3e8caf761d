"""LitGPT's full fine-tuning, which has its own loop on Lightning Fabric.

With several pods it uses FSDP, which needs GPUs.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program
from tests.support import environments, simulated_gpus

WRITE_MODEL = """
import sys, torch
from pathlib import Path
from litgpt import GPT, Config
from litgpt.utils import save_config

config = Config(name="tiny", block_size=512, padded_vocab_size=512, n_layer=1, n_head=2, n_embd=32)
save_config(config, Path(sys.argv[1]))
torch.save(GPT(config).state_dict(), Path(sys.argv[1], "lit_model.pth"))
"""
ARGUMENTS = f"""
    --num_nodes=2 --precision=bf16-true --out_dir={OUTPUT} --resume=auto --data=JSON --data.num_workers=0
    --train.max_steps={STEPS} --train.save_interval={SAVE_STEPS} --train.global_batch_size=4 --train.micro_batch_size=2
    --train.lr_warmup_steps=3 --eval.final_validation=false
"""


def parse_losses(log: str) -> Iterator[tuple[int, list[float]]]:
    for step, loss in re.findall(r" step (\d+) \| loss train: ([\d.]+)", log):
        yield int(step), [float(loss)]


def prepare(directory: Path) -> Program:
    venv = environments.install("litgpt")
    model = directory / "model"
    dataset = directory / "dataset.json"
    inputs.write_tokenizer(model, tokenizer_class="Qwen2Tokenizer")
    subprocess.run([venv / "bin/python", "-c", WRITE_MODEL, model], check=True)
    dataset.write_text(
        json.dumps([{"instruction": f"{number} + 1?", "output": str(number + 1)} for number in range(200)])
    )
    spec = {
        "command": ["torchrun", "--nproc-per-node=1", "-m", "litgpt", "finetune_full"],
        "args": [str(model), *ARGUMENTS.split(), f"--data.json_path={dataset}"],
        "checkpoint": {"directory": str(OUTPUT)},
    }
    variables = simulated_gpus.build_variables(directory / "nccl") | {"COMPATIBILITY_FATAL_FILE": "lit_model.pth"}
    return Program(spec=spec, venv=venv, variables=variables, parse_losses=parse_losses)


FRAMEWORKS = (
    Framework(
        name="litgpt",
        title="Lightning Fabric, `litgpt finetune_full` with FSDP",
        packages=("litgpt", "lightning", "torch"),
        imitated=f"The GPUs and NCCL. {inputs.DESCRIPTION} The log has only three decimals of each loss.",
        prepare=prepare,
    ),
)
