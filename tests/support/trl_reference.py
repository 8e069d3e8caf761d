"""Trains LoRA adapters with TRL's SFTTrainer, with the settings, samples and initial weights of a built-in job."""

import itertools
import tempfile
import time
from pathlib import Path
from typing import Any

from ciuic_api.training.spec import ActivationCheckpointing, Training

MODEL_ID = "HuggingFaceTB/SmolLM2-135M-Instruct"


def read_samples(training: Training, dataset: Path) -> list[dict[str, list[int]]]:
    """Return the `input_ids` and `labels` of all samples of a job with one rank, in the order of training."""
    import numpy as np

    from ciuic_trainer.data.batch import IGNORED_LABEL
    from ciuic_trainer.data.dataset import NO_LOSS, TOKEN_MASK, Split, TokenSplit
    from ciuic_trainer.data.mixture import Mixture
    from ciuic_trainer.data.sampler import build_sample_order
    from ciuic_trainer.data.sources import LocalFiles
    from tests.support.samples import read_batch

    split = TokenSplit([LocalFiles(dataset)], Split.TRAIN, training.get_sequence_length())
    order = build_sample_order(split.sizes, training.seed, Mixture())
    rows = read_batch(split, order, 0, training.get_steps() * training.get_micro_batch_size())
    tokens = rows & TOKEN_MASK
    labels = np.where(rows & NO_LOSS, IGNORED_LABEL, tokens)  # For example, no token predicts the start of a document.
    return [
        {"input_ids": ids, "labels": targets} for ids, targets in zip(tokens.tolist(), labels.tolist(), strict=True)
    ]


def load_base_model(name: str, *, is_quantized: bool, device: str = "cpu") -> Any:
    """Load a model in fp32, or as TRL's and LLaMA-Factory's recipes for QLoRA do."""
    import torch
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    if not is_quantized:
        return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, device_map=device)
    config = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=torch.float32,
    )
    model = AutoModelForCausalLM.from_pretrained(
        name, dtype=torch.float32, device_map=device, quantization_config=config
    )
    for layer in model.modules():
        layer.support_avx512bf16_for_cpu = False  # An evaluation would otherwise compute in bf16 on some CPUs.
    return model


def train_with_trl(
    training: Training, records: list[dict[str, Any]], held_out: list[dict[str, Any]] | None = None
) -> tuple[list[float], list[float]]:
    """Train on the records in order. Return the loss of each step, and the seconds of each step but the first.

    With `held_out` records, their loss after the last step follows the other losses.
    """
    import torch
    from datasets import Dataset
    from peft import LoraConfig, get_peft_model
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    assert training.lora is not None
    losses: list[float] = []
    times: list[float] = []

    class Recorder(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_arguments: Any, **_options: Any) -> None:
            times.append(time.monotonic())

    class Trainer(SFTTrainer):  # type: ignore[misc]
        def training_step(self, *arguments: Any, **options: Any) -> torch.Tensor:
            loss: torch.Tensor = super().training_step(*arguments, **options)
            losses.append(loss.item())  # The log has only a few digits.
            return loss

    base = load_base_model(str(training.model.pretrained), is_quantized=training.is_quantized)
    torch.manual_seed(training.seed)
    lora = LoraConfig(
        task_type="CAUSAL_LM",
        r=training.lora.get_rank(),
        lora_alpha=training.lora.get_alpha(),
        target_modules="all-linear",
    )
    model = get_peft_model(base, lora)
    optimizer = torch.optim.AdamW(
        [parameter for parameter in model.parameters() if parameter.requires_grad],
        lr=1,
        **training.adam.to_arguments(),
        weight_decay=training.weight_decay or 0,
        fused=True,
    )
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda done: training.compute_learning_rate(done + 1, training.learning_rate.warmup_steps or 0)
    )
    with tempfile.TemporaryDirectory() as directory:
        config = SFTConfig(
            directory,
            max_steps=training.get_steps(),
            per_device_train_batch_size=training.get_micro_batch_size(),
            train_sampling_strategy="sequential",
            assistant_only_loss="messages" in records[0],
            activation_checkpointing=training.activation_checkpointing is not ActivationCheckpointing.DISABLED,
            use_cpu=True,
            bf16=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        trainer = Trainer(
            model,
            config,
            train_dataset=Dataset.from_list(records),
            eval_dataset=Dataset.from_list(held_out) if held_out else None,
            optimizers=(optimizer, schedule),
            callbacks=[Recorder()],
        )
        trainer.train()
        if held_out:
            losses.append(trainer.evaluate()["eval_loss"])
    return losses, [end - start for start, end in itertools.pairwise(times)]
