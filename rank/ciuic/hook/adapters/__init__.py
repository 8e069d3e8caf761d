"""One adapter per training framework. The names of its packages and commands are in `frameworks`.

An adapter wraps the functions that it finds in the script's version of the framework, from its oldest version on,
because people run forks. It reports steps to `heartbeats`, and stages, saves and loads to `checkpoints`. If a function
is missing, the adapter keeps what still works and warns, and the agent infers the rest from the files.

To add one, write a module with a `BuiltInAdapter` and list it in `ADAPTERS`. `accelerate` is a short example, and
`huggingface` one that owns the loop and resumes it. docs/reference/python-api.md describes the calls, and "Add an
adapter" in CONTRIBUTING.md lists the other steps. An adapter in a package of its own needs no change here.
"""

from __future__ import annotations

from .. import frameworks
from . import (
    accelerate,
    deepspeed,
    distributed_checkpoint,
    huggingface,
    lightning,
    pytorch,
    reinforcement_learning,
)
from .adapter import BuiltInAdapter
from .megatron import bridge, megatron_lm, swift

ADAPTERS: tuple[BuiltInAdapter, ...] = (
    pytorch.ADAPTER,
    huggingface.ADAPTER,
    accelerate.ADAPTER,
    deepspeed.ADAPTER,
    lightning.ADAPTER,
    distributed_checkpoint.ADAPTER,
    distributed_checkpoint.TORCHTITAN_ADAPTER,
    reinforcement_learning.VERL_ADAPTER,
    megatron_lm.ADAPTER,
    bridge.ADAPTER,
    swift.ADAPTER,
)
"""The built-in adapters. The agent reads their rules about files, and never loads an adapter from a user's package."""

frameworks.built_in.extend(ADAPTERS)
