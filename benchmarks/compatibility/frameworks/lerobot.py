"""LeRobot's training script under `accelerate launch`. It replaces Accelerate's examples, which no package contains."""

import subprocess
from pathlib import Path

from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program
from tests.support import environments

WRITE_DATASET = """
import sys
import numpy as np
from lerobot.datasets.lerobot_dataset import LeRobotDataset

names, rng = ("observation.state", "observation.environment_state", "action"), np.random.default_rng(0)
features = {name: {"dtype": "float32", "shape": (4,), "names": None} for name in names}
dataset = LeRobotDataset.create("local/tiny", 10, features, root=sys.argv[1], use_videos=False)
for _ in range(400):
    dataset.add_frame({"task": "move", **{name: rng.random(4, dtype="float32") for name in names}})
dataset.save_episode()
dataset.finalize()
"""
# The script saves only the random state of rank 0, so only a model without sampling can be repeated exactly.
ARGUMENTS = f"""
    --policy.type=act --policy.device=cpu --policy.push_to_hub=false --policy.dim_model=16 --policy.dim_feedforward=16
    --policy.n_heads=2 --policy.n_encoder_layers=1 --policy.chunk_size=2 --policy.n_action_steps=2
    --policy.use_vae=false
    --policy.dropout=0 --dataset.repo_id=local/tiny --batch_size=4 --num_workers=0 --steps={STEPS}
    --save_freq={SAVE_STEPS}
    --output_dir={OUTPUT}/run
"""
RESUME_ARGUMENTS = ["--resume=true", f"--config_path={OUTPUT}/run/checkpoints/last/pretrained_model/train_config.json"]


def prepare(directory: Path) -> Program:
    venv = environments.install("lerobot", "3.12")
    dataset = directory / "dataset"
    subprocess.run([venv / "bin/python", "-c", WRITE_DATASET, dataset], check=True)
    spec = {
        "command": ["accelerate", "launch", "-m", "lerobot.scripts.lerobot_train"],
        "args": [*ARGUMENTS.split(), f"--dataset.root={dataset}"],
        "checkpoint": {"directory": str(OUTPUT), "resumeArgs": RESUME_ARGUMENTS},
    }
    variables = {"HF_HOME": str(directory / "cache"), "COMPATIBILITY_FATAL_FILE": "training_step.json"}
    return Program(spec=spec, venv=venv, variables=variables)


FRAMEWORKS = (
    Framework(
        name="lerobot",
        title="Accelerate, `lerobot-train`",
        packages=("lerobot", "accelerate", "torch"),
        imitated="The dataset is generated. PyTorch is newer than LeRobot allows.",
        prepare=prepare,
    ),
)
