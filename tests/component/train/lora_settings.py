"""A small model and the settings that train an adapter for it."""

from pathlib import Path
from typing import Any

STEPS = 4
LORA = {"rank": 4, "alpha": 12}


def write_model(directory: Path, seed: int = 0) -> None:
    """Save the Tiny preset, which is a DeepSeek-V3, as a pretrained model."""
    import torch
    from transformers import AutoModelForCausalLM

    from ciuic_api.training.model import Model
    from ciuic_trainer.model.build import build_transformers_config

    torch.manual_seed(seed)
    AutoModelForCausalLM.from_config(build_transformers_config(Model(), 64)).save_pretrained(directory)


def describe_training(model: Path, data: Path, **changes: Any) -> dict[str, Any]:
    return {
        "steps": STEPS,
        "model": {"pretrained": str(model)},
        "lora": LORA,
        "data": {"path": str(data)},
        "sequenceLength": 16,
        "microBatchSize": 2,
        "accumulation": {"steps": 1},
        "documentMasking": False,
        "activationCheckpointing": "Always",
        "auxLossCoefficient": 0,
        "learningRate": {"peak": 0.01, "warmupSteps": 1},
        "weightDecay": 0.1,
        "eval": {"everySteps": 0},
    } | changes
