"""A plain Ray driver with Gloo actors, and the trainer of verl. Both use `launchMode: Ray`."""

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


def prepare_driver(_directory: Path) -> Program:
    spec, files = read_example("ray-driver", f"--steps={STEPS}", f"--save-steps={SAVE_STEPS}")
    return Program(
        spec=spec | {"launchMode": "Ray"},
        files=files,
        venv=environments.install("ray"),
        variables=SMALL_CLUSTER,
        loss_pattern=r"^\[rank 0\] (\d+) (\[.*\])$",
    )


def prepare_verl(_directory: Path) -> Program:
    settings = (f"total_training_steps={STEPS}", f"save_freq={SAVE_STEPS}", f"default_local_dir={OUTPUT}")
    command = ["python", str(WORKLOADS / "verl_trainer.py"), "0", *(f"trainer.{setting}" for setting in settings)]
    return Program(
        spec={"command": command, "launchMode": "Ray"}, venv=environments.install("verl"), variables=SMALL_CLUSTER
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
        title="[verl](../guides/ray.md#verl-and-openrlhf), `RayPPOTrainer`",
        packages=("verl", "ray"),
        imitated="The workers and the inference servers. The GRPO loop, data loader, saves and loads are real.",
        prepare=prepare_verl,
        stepping_node=0,
    ),
)
