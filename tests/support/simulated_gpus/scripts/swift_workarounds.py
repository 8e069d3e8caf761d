"""Lets the Megatron trainer of ms-swift be imported without Transformer Engine, by imitating the package
mcore-bridge."""

import sys
from unittest.mock import MagicMock

import megatron_workarounds  # noqa: F401 - it must come before Megatron

# isort: split
from megatron.core import utils
from megatron.core.extensions import transformer_engine
from nvidia_resiliency_ext.checkpointing.async_ckpt import core as async_utils

sys.modules["mcore_bridge"] = sys.modules["mcore_bridge.model"] = MagicMock(unwrap_model=utils.unwrap_model)
sys.modules["megatron.core.dist_checkpointing.strategies.async_utils"] = async_utils  # Megatron has removed its copy.
for name in ("TEDotProductAttention", "TEGroupedLinear", "TELayerNormColumnParallelLinear", "TELinear"):
    vars(transformer_engine).setdefault(name, None)
