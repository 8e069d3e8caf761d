"""Runs a job with adapters, and the plain peft loop that it must equal."""

from pathlib import Path
from typing import Any

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.spec import Training
from tests.component.train.lora_settings import LORA, STEPS
from tests.support.processes.ranks import Attempt, Job
from tests.support.trl_reference import load_base_model

MIDDLE = CheckpointId(2, 1)


def run(running: Job, number: int = 1, restore: CheckpointId | None = None) -> Attempt:
    attempt = running.start(number, restore=restore)
    assert attempt.wait() == (0,) * running.world_size, attempt.outputs()
    return attempt


def load_trained_model(training: Training, device: str = "cpu") -> Any:
    """Load a job's model in fp32, with its adapters and its frozen parameters."""
    import torch
    from peft import LoraConfig, PeftConfig, PeftModel, get_peft_model

    source = Path(str(training.model.pretrained))
    is_adapter = (source / "adapter_config.json").exists()
    base = PeftConfig.from_pretrained(str(source)).base_model_name_or_path if is_adapter else source
    model = load_base_model(str(base), is_quantized=training.is_quantized, device=device)
    if is_adapter:
        model = PeftModel.from_pretrained(model, source, is_trainable=True)
    elif training.lora is None:
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(not any(f"{pattern}." in name for pattern in training.freeze or ()))
    else:
        layers = [name for name, _ in model.named_modules() if "_proj" in name]
        torch.manual_seed(training.seed)
        model = get_peft_model(model, LoraConfig(r=LORA["rank"], lora_alpha=LORA["alpha"], target_modules=layers))
    return model


def train_with_peft(training: Training) -> tuple[list[float], int]:
    """Return the losses of a plain loop on the batches of two ranks, and its number of trained parameters."""
    import torch

    from ciuic_trainer.data.batch import Batch
    from ciuic_trainer.data.dataset import Split, TokenSplit
    from ciuic_trainer.data.mixture import Mixture
    from ciuic_trainer.data.sampler import build_sample_order
    from ciuic_trainer.data.sources import LocalFiles
    from tests.support.samples import read_batch

    model = load_trained_model(training)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    groups = [
        {
            "params": [parameter for parameter in trained if parameter.dim() > 1],
            "weight_decay": training.weight_decay or 0.0,
        },
        {"params": [parameter for parameter in trained if parameter.dim() == 1], "weight_decay": 0},
    ]
    optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.999))
    split = TokenSplit([LocalFiles(Path(training.data.path))], Split.TRAIN, training.get_sequence_length())
    order = build_sample_order(split.sizes, training.seed, Mixture())
    losses = []
    model.train()
    for step in range(STEPS):
        batch = Batch.from_samples(read_batch(split, order, 4 * step, 4), flagged=False)
        logits = model(input_ids=batch.model_inputs()["input_ids"]).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch.labels.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        for group in optimizer.param_groups:
            group["lr"] = training.compute_learning_rate(step + 1, 1)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses, sum(parameter.numel() for parameter in trained)


def compare_exports(source: Path, adapter: Path, merged: Path) -> tuple[float, float]:
    """Return how far the logits of a source with its adapter are from those of the merged model, and of the source."""
    import warnings

    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    tokens = torch.arange(16).view(1, -1)
    base = load_base_model(str(source), is_quantized=False)
    complete = AutoModelForCausalLM.from_pretrained(merged)
    original = base(tokens).logits
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Found missing adapter keys")
        adapted = PeftModel.from_pretrained(base, adapter)(tokens).logits
    return (adapted - complete(tokens).logits).abs().max().item(), (adapted - original).abs().max().item()
