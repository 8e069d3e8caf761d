"""The adapter for Megatron-Bridge.

It has a copy of Megatron-LM's loop in other modules, and passes a `GlobalState` to each function instead of using
globals.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from ciuic.protocol.phases import Phase

from ...heartbeats import heartbeats
from ...patching import after_call, get_argument, wrap
from ..adapter import BuiltInAdapter
from .megatron_lm import MegatronLoop
from .saves import attach_checkpointing, attach_finalization

_BRIDGE = "megatron.bridge.training"


class BridgeLoop(MegatronLoop):
    """Follows one call of Megatron-Bridge's `pretrain` at a time."""

    name = "Megatron-Bridge"
    training = f"{_BRIDGE}.train"
    checkpointing = f"{_BRIDGE}.checkpointing"

    @staticmethod
    def spell(name: str) -> str:
        if name.startswith("no_"):
            return f"checkpoint.{name.removeprefix('no_')}=false"
        if name == "dataloader_type":
            return f"dataset.{name}"
        return f"checkpoint.{name}"

    def _read_step(self) -> int:
        return int(self._state.train_state.step)

    def set_up(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._state = get_argument(args, kwargs, 0, "state")
        if self.training not in sys.modules:  # The script has a loop of its own.
            return original(*args, **kwargs)
        return super().set_up(original, *args, **kwargs)

    def decide_exit(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._settings.get("skip_train_metrics_log"):
            self._complete_step({"loss_dict": {}})
        return super().decide_exit(original, *args, **kwargs)

    def _wait_for_saves(self) -> None:
        self._boundary["checkpoint_manager"].finalize_async_saves(state=self._state, blocking=True)


_loop = BridgeLoop()


def _attach_saves(module: Any) -> None:
    attach_checkpointing(module)
    attach_finalization(module)


ADAPTER = BuiltInAdapter(
    "megatron.bridge",
    {
        _loop.checkpointing: _attach_saves,
        _loop.training: _loop.attach_steps,
        f"{_BRIDGE}.setup": lambda module: wrap(module, "setup", _loop.set_up),
        f"{_BRIDGE}.eval": lambda module: heartbeats.report_as_phase(module, "evaluate", Phase.EVAL),
        f"{_BRIDGE}.pretrain": lambda module: after_call(module, "pretrain", _loop.end_pretrain),
    },
    {"megatron-bridge": "0.1"},
    framework=_loop.name,
)
