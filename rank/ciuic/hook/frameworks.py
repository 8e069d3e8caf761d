"""The facts about frameworks that the hook needs before it has imported the adapters, or that these import themselves.

They also hold while an adapter is disabled, because the program still uses the framework.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .adapters.adapter import Adapter, BuiltInAdapter

PACKAGES = (
    "accelerate", "deepspeed", "lightning", "lightning_fabric", "megatron", "mlflow", "peft", "pytorch_lightning",
    "ray", "safetensors", "swanlab", "swift", "torch", "torchtitan", "transformers", "verl", "wandb",
)  # fmt: skip
"""The top-level packages in which `libraries` wraps something."""
LAUNCHERS = {
    **dict.fromkeys(("torchrun", "torch.distributed.run", "torch.distributed.launch"), "torchrun"),
    **dict.fromkeys(("accelerate-launch", "accelerate.commands.launch"), "accelerate launch"),
    **dict.fromkeys(("deepspeed", "deepspeed.launcher.runner", "deepspeed.launcher.launch"), "deepspeed"),
}
"""The launcher to which each Python program or module belongs."""
FRONT_ENDS = ("trl", "swift", "llamafactory-cli", "axolotl")
"""The programs that start a launcher, but would first join the process group if they saw RANK and WORLD_SIZE."""
LAUNCH_COMMANDS = (
    r"torchrun|torch\.distributed\.(run|launch)",
    "accelerate[ -]launch",
    "deepspeed(?= )",
    "(llamafactory-cli|axolotl) train",
    "(trl|swift|megatron) (sft|pt|rlhf|dpo|grpo|kto)",
)
"""Regular expressions for the first words of the commands in a shell script that start workers."""

built_in: list[BuiltInAdapter] = []
"""The package `adapters` fills this list when it is imported."""
installed: list[Adapter] = []
"""The adapters from entry points. Each is added once the program has imported its framework."""


def list_trusted_packages() -> list[str]:
    return [package for adapter in (*installed, *built_in) for package in adapter.trusted_packages]
