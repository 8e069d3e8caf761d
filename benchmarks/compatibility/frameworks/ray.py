"""A plain Ray driver with Gloo actors, and the PPO trainers of verl. All use `launchMode: Ray`."""

import json
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks.compatibility.framework import (
    OUTPUT,
    SAVE_STEPS,
    STEPS,
    Framework,
    Program,
    link_example,
    read_example,
)
from tests.support import WORKLOADS, environments

SMALL_CLUSTER = {
    "RAY_START_OPTIONS": "--num-cpus=1 --object-store-memory=80000000",
    "RAY_HEAD_OPTIONS": "--include-dashboard=false",
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_raylet_start_wait_time_s": "120",
}


def parse_losses(log: str) -> Iterator[tuple[int, list[float]]]:
    for step, losses in re.findall(r"^\[rank 0\] (\d+) (\[.*\])$", log, re.MULTILINE):
        yield int(step), json.loads(losses)


def prepare_driver(_directory: Path) -> Program:
    spec, files = read_example("ray-driver", f"--steps={STEPS}", f"--save-steps={SAVE_STEPS}")
    return Program(
        spec=spec | {"launchMode": "Ray"},
        files=files,
        venv=environments.install("ray"),
        variables=SMALL_CLUSTER,
        parse_losses=parse_losses,
    )


def prepare_verl(overrides: tuple[str, ...], _directory: Path) -> Program:
    settings = (f"total_training_steps={STEPS}", f"save_freq={SAVE_STEPS}", f"default_local_dir={OUTPUT}")
    command = ["python", str(WORKLOADS / "verl_trainer.py"), "0", *(f"trainer.{setting}" for setting in settings)]
    return Program(
        spec={"command": [*command, *overrides], "launchMode": "Ray"},
        venv=environments.install("verl"),
        # The controller and the storage of a TransferQueue each reserve a CPU, possibly on the same node.
        variables=SMALL_CLUSTER | {"RAY_START_OPTIONS": "--num-cpus=2 --object-store-memory=80000000"},
    )


FRAMEWORKS = (
    Framework(
        name="ray",
        title=link_example("Ray, own driver", "ray-driver"),
        packages=("ray", "torch"),
        imitated="Nothing.",
        prepare=prepare_driver,
    ),
    Framework(
        name="verl",
        title="[verl](../guides/ray.md#verl), `RayPPOTrainer`",
        packages=("verl", "ray"),
        imitated="The workers and the inference servers. The GRPO loop, data loader, saves and loads are real.",
        prepare=partial(prepare_verl, ("trainer.use_v1=false",)),
        stepping_node=0,
    ),
    Framework(
        name="verl-v1",
        title="[verl](../guides/ray.md#verl), the default `PPOTrainerSync`",
        packages=("verl", "transferqueue", "ray"),
        imitated=(
            "The workers, their setup and the inference servers."
            " The GRPO loop, queue, data loader, saves and loads are real."
        ),
        prepare=partial(prepare_verl, ()),
        stepping_node=0,
    ),
)
