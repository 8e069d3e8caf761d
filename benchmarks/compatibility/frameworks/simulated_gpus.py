"""Megatron, Megatron-Bridge and torchtitan on simulated GPUs, with one GPU in each pod."""

from functools import partial
from pathlib import Path

from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program, link_example
from tests.support.simulated_gpus import frameworks

MEGATRON_IMITATED = "The GPUs, NCCL and the entry script."


def build_program(program: frameworks.Program, *arguments: str, **variables: str) -> Program:
    command = ["python", "-m", "torch.distributed.run", "--nproc-per-node=1"]
    spec = {"command": command, "args": [*program.arguments, *arguments]}
    return Program(spec=spec, venv=program.python.parents[1], variables=program.variables | variables)


def prepare_megatron(options: tuple[str, ...], directory: Path) -> Program:
    saves = (f"--save={OUTPUT}", f"--save-interval={SAVE_STEPS}", f"--train-iters={STEPS}")
    return build_program(frameworks.prepare_megatron(directory), *saves, *options)


def prepare_bridge(directory: Path) -> Program:
    saves = (f"checkpoint.save={OUTPUT}", f"checkpoint.save_interval={SAVE_STEPS}", f"train.train_iters={STEPS}")
    return build_program(frameworks.prepare_bridge(directory), *saves)


def prepare_torchtitan(directory: Path) -> Program:
    program = frameworks.prepare_torchtitan(directory)
    return build_program(program, "--output-dir", str(OUTPUT), STEPS=str(STEPS), SAVE_INTERVAL=str(SAVE_STEPS))


FRAMEWORKS = (
    Framework(
        name="megatron-data",
        title=link_example("Megatron, data parallel", "megatron"),
        packages=("megatron-core", "torch"),
        imitated=MEGATRON_IMITATED,
        prepare=partial(prepare_megatron, (f"--load={OUTPUT}",)),
    ),
    Framework(
        name="megatron-pipeline",
        title="Megatron, pipeline parallel, without `--load`",
        packages=("megatron-core", "torch"),
        imitated=MEGATRON_IMITATED,
        prepare=partial(prepare_megatron, ("--pipeline-model-parallel-size=2",)),
    ),
    Framework(
        name="megatron-bridge",
        title="Megatron-Bridge, without `checkpoint.load`",
        packages=("megatron-bridge", "megatron-core", "torch"),
        imitated=MEGATRON_IMITATED,
        prepare=prepare_bridge,
    ),
    Framework(
        name="torchtitan",
        title="torchtitan, FSDP2",
        packages=("torchtitan", "torch"),
        imitated="The GPUs and NCCL.",
        prepare=prepare_torchtitan,
    ),
)
