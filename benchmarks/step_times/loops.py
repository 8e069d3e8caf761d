"""The training loops whose step times are compared.

All use the same model, weights and samples, with ZeRO-3 and activation checkpointing. The baselines follow their
documentation and use DeepSpeed's defaults, except for one that uses this trainer's settings.
"""

import importlib
import json
import os
import sys
from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import deepspeed
import torch
from accelerate import Accelerator, DeepSpeedPlugin, InitProcessGroupKwargs, PartialState
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments

from ciuic_api.training.spec import Training
from ciuic_trainer.__main__ import main as train
from ciuic_trainer.data.batch import compute_position_ids
from ciuic_trainer.data.dataset import Split, TokenSplit, read_batch
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.data.sources import LocalFiles
from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine_builder import build_deepspeed_config as engine_settings
from ciuic_trainer.model.build import build_transformers_config
from tests.support import corpus

ENDLESS = 10**6
RATE = 1e-4
SAMPLES = 4
"""The micro-batch size per rank."""

MODEL = {
    "vocabSize": 4096,
    "hiddenSize": 512,
    "numHiddenLayers": 6,
    "numAttentionHeads": 8,
    "qLoraRank": 256,
    "kvLoraRank": 128,
    "qkRopeHeadDim": 32,
    "qkNopeHeadDim": 64,
    "vHeadDim": 64,
    "intermediateSize": 1408,
    "moeIntermediateSize": 256,
}


class StepBarrier:
    """Blocks a rank after each step until the driver starts its next one."""

    def __init__(self, driver: Connection) -> None:
        self._driver = driver

    def report_partitioning(self, engine: Any) -> None:
        """Send the ZeRO stage and parameter counts to the driver, which verifies the partitioning."""
        parameters = list(engine.module.parameters())
        held, whole = sum(p.ds_tensor.numel() for p in parameters), sum(p.ds_numel for p in parameters)
        self._driver.send({"stage": engine.zero_optimization_stage(), "local": held, "total": whole})

    def wait(self, loss: float) -> None:
        self._driver.send({"loss": loss})
        self._driver.recv()


class Samples(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    """A dataset that returns samples in the same order as the built-in trainer."""

    def __init__(self, training: Training) -> None:
        source = LocalFiles(Path(training.data.path))
        self._end_token = source.manifest.end_token
        self._split = TokenSplit([source], Split.TRAIN, training.get_sequence_length())
        self._order = build_sample_order(self._split.sizes, training.seed, Mixture())

    def __len__(self) -> int:
        return ENDLESS

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.from_numpy(read_batch(self._split, self._order, index, 1))
        inputs, targets = tokens[:, :-1], tokens[0, 1:]
        position_ids = compute_position_ids(inputs, self._end_token)  # The built-in trainer separates documents.
        return {"input_ids": inputs[0], "position_ids": position_ids[0], "labels": targets, "shift_labels": targets}


def prepare(file: Path) -> None:
    """Write the training configuration, the token shards and the shared initial weights."""
    directory = file.parent
    fields: dict[str, Any] = {
        "steps": 10**6,
        "model": {**MODEL, "pretrained": str(directory / "weights")},
        "data": {"path": str(corpus.tokens(directory, MODEL["vocabSize"]))},
        "sequenceLength": 256,
        "microBatchSize": SAMPLES,
        "learningRate": {"peak": 1e-4},
        "eval": {"everySteps": 0},
    }
    training = Training.model_validate(fields)
    torch.manual_seed(0)
    sizes = training.model.model_copy(update={"pretrained": None})
    config = build_transformers_config(sizes, training.get_sequence_length())
    AutoModelForCausalLM.from_config(config).save_pretrained(directory / "weights")
    file.write_text(json.dumps(training.to_json()))


def ciuic(training: Training, file: Path, barrier: StepBarrier) -> None:
    """Run the built-in trainer with a pause after each step."""
    loop: Any = importlib.import_module("ciuic_trainer.trainer")
    build_engine, train_step = loop.build_engine, loop.Trainer.train_step

    def build(*arguments: Any) -> Any:
        engine = build_engine(*arguments)
        barrier.report_partitioning(engine.wrapped)
        return engine

    def step_and_wait(trainer: Any) -> Any:
        result = train_step(trainer)
        barrier.wait(result.loss)
        return result

    loop.build_engine, loop.Trainer.train_step = build, step_and_wait
    sys.exit(train([str(file)], os.environ))


def bare(training: Training, file: Path, barrier: StepBarrier) -> None:
    """Run a plain DeepSpeed loop with default settings."""
    settings = {**_settings(training), "train_micro_batch_size_per_gpu": SAMPLES}
    _loop(training, barrier, settings, fused=False)


def tuned(training: Training, file: Path, barrier: StepBarrier) -> None:
    """Run a plain DeepSpeed loop with the built-in trainer's settings and optimizer."""
    settings = engine_settings(training, torch.float32, Device(torch.device("cpu"), torch.cpu, "gloo"))
    _loop(training, barrier, {**settings, "managed_gradient_accumulation": True}, fused=True)


def _loop(training: Training, barrier: StepBarrier, settings: dict[str, Any], *, fused: bool) -> None:
    deepspeed.init_distributed("gloo")
    model = _model(training)
    engine, *_ = deepspeed.initialize(model=model, optimizer=_optimizer(model, training, fused), config=settings)
    barrier.report_partitioning(engine)
    samples = Samples(training)
    ranks = torch.distributed.get_world_size()
    sampler: Any = torch.utils.data.DistributedSampler(samples, ranks, torch.distributed.get_rank(), shuffle=False)
    for inputs in torch.utils.data.DataLoader(samples, SAMPLES, sampler=sampler):
        loss = engine(**inputs).loss
        engine.backward(loss)
        engine.step()
        barrier.wait(loss.item())


def accelerate(training: Training, file: Path, barrier: StepBarrier) -> None:
    settings = {**_settings(training), "train_micro_batch_size_per_gpu": SAMPLES}
    model = _model(training)
    accelerator = Accelerator(
        deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=settings),
        kwargs_handlers=[InitProcessGroupKwargs(backend="gloo")],
    )
    loader = torch.utils.data.DataLoader(Samples(training), SAMPLES)
    engine, optimizer, loader = accelerator.prepare(model, _optimizer(model, training), loader)
    barrier.report_partitioning(engine)
    for inputs in loader:
        loss = engine(**inputs).loss
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        barrier.wait(loss.item())


def trainer(training: Training, file: Path, barrier: StepBarrier) -> None:
    """Run the Hugging Face Trainer."""

    class BarrierCallback(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            barrier.report_partitioning(hf_trainer.model_wrapped)

        def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
            barrier.wait(float(logs["loss"]))

    model = _model(training)
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    PartialState(backend="gloo")
    arguments = TrainingArguments(
        output_dir=str(file.parent),
        max_steps=ENDLESS,
        per_device_train_batch_size=SAMPLES,
        learning_rate=RATE,
        weight_decay=training.weight_decay,
        adam_beta1=training.adam.beta1,
        adam_beta2=training.adam.beta2,
        adam_epsilon=training.adam.epsilon,
        gradient_checkpointing=True,
        deepspeed={**_settings(training), "train_micro_batch_size_per_gpu": "auto"},
        accelerator_config={"use_configured_state": True},
        train_sampling_strategy="sequential",
        remove_unused_columns=False,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    hf_trainer = Trainer(model=model, args=arguments, train_dataset=Samples(training), callbacks=[BarrierCallback()])
    hf_trainer.train()


def _settings(training: Training) -> dict[str, Any]:
    return {
        "gradient_accumulation_steps": 1,
        "gradient_clipping": training.gradient_clipping,
        "zero_optimization": {"stage": 3},
    }


def _model(training: Training) -> Any:
    model = AutoModelForCausalLM.from_pretrained(training.model.pretrained, dtype=torch.float32)
    model.config.use_cache = False
    model.activation_checkpointing_enable()
    model.train()
    return model


def _optimizer(model: Any, training: Training, fused: bool = False) -> torch.optim.Optimizer:
    adam, decay = training.adam, training.weight_decay
    return torch.optim.AdamW(
        model.parameters(), RATE, (adam.beta1, adam.beta2), adam.epsilon, decay, fused=fused or None
    )


def run(loop_name: str, environ: Mapping[str, str], log: Path, training: Path, driver: Connection) -> None:
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT, 0o600)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.environ |= environ
    globals()[loop_name](Training.model_validate_json(training.read_bytes()), training, StepBarrier(driver))
