"""The SFT trainer of verl under torchrun, with its FSDP engine on simulated GPUs."""

import json
from pathlib import Path

import pyarrow
import pyarrow.parquet

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program
from tests.support import environments, simulated_gpus

ARGUMENTS = f"""
    data.train_batch_size=4 data.micro_batch_size_per_gpu=2 data.num_workers=0 optim.lr=1e-2 trainer.logger=[console]
    model.use_remove_padding=false +model.override_config.attn_implementation=eager engine.use_torch_compile=false
    trainer.total_training_steps={STEPS} trainer.save_freq={SAVE_STEPS} trainer.default_local_dir={OUTPUT}
"""


def prepare(directory: Path) -> Program:
    inputs.write_inputs(directory)
    records = list(map(json.loads, (directory / "dataset/train.jsonl").read_text().splitlines()))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), directory / "train.parquet")
    spec = {
        "command": ["torchrun", "--nproc-per-node=1", "-m", "verl.trainer.sft_trainer"],
        "args": [*ARGUMENTS.split(), f"model.path={directory}/model", f"data.train_files={directory}/train.parquet"],
    }
    variables = simulated_gpus.build_variables(directory / "nccl")
    return Program(spec=spec, venv=environments.install("verl"), variables=variables)


FRAMEWORKS = (
    Framework(
        name="verl-sft",
        title="[verl](../guides/ray.md#verl), `SFTTrainer` with FSDP",
        packages=("verl", "transformers", "torch"),
        imitated=f"The GPUs and NCCL. {inputs.DESCRIPTION}",
        prepare=prepare,
    ),
)
