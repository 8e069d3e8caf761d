"""Lets Megatron-Bridge run without Transformer Engine, which most of its models and recipes import."""

import importlib.util
import sys
from unittest.mock import MagicMock

import megatron_workarounds  # noqa: F401 - it must come before Megatron

# The `__init__.py` of these packages would import all models and recipes.
for suffix in ("", ".models", ".recipes", ".recipes.gpt", ".recipes.gpt.h100"):
    name = f"megatron.bridge{suffix}"
    sys.modules[name] = importlib.util.module_from_spec(importlib.util.find_spec(name))

# The trainer imports the LoRA layers. Other modules must still notice that Transformer Engine is missing.
importlib.import_module("megatron.bridge.peft.adapter_wrapper")
placeholders = dict.fromkeys(("transformer_engine", "transformer_engine.pytorch"), MagicMock())
sys.modules.update(placeholders)
importlib.import_module("megatron.bridge.peft.lora_layers")
for name in placeholders:
    del sys.modules[name]

importlib.import_module("megatron.bridge.models.conversion")  # Any other order has an import cycle.
for module, name in (("gpt_provider", "GPTModelProvider"), ("t5_provider", "T5ModelProvider")):
    provider = getattr(importlib.import_module(f"megatron.bridge.models.{module}"), name)
    setattr(sys.modules["megatron.bridge.models"], name, provider)
