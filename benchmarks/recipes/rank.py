"""Runs rank 0 of a recipe at full size. Each run needs a process of its own."""

import json
import math
import os
from dataclasses import replace
from pathlib import Path
from statistics import NormalDist
from typing import Any
from unittest.mock import patch

import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.checkpoints.snapshot import compute_state_digests
from ciuic_trainer.metrics.evaluate import Evaluation
from ciuic_trainer.model import expert_parallel
from ciuic_trainer.step import StepResult
from ciuic_trainer.trainer import Trainer
from tests.component.train.published_configs import SUPPORTED
from tests.support.chat_models import get_template, make_messages, write_tokenizer
from tests.support.processes.ranks import single_rank_env
from tools.recipes import CONFIGS, Recipe

from .counting import NEXT_GROUP_SIZE, measure
from .model import DROPOUT, TrainerResult

PROMPT_TOKENS = 45
TEMPLATE_TOKENS = 22
SHORT_RECORD_TOKENS = 80
UNEVEN_STEPS = 2
SKIPPED_FUNCTIONS = (
    "ciuic_trainer.trainer.join_process_group",
    "ciuic_trainer.model.document_mask.require_isolation",
    "ciuic_trainer.engine_builder.load_pretrained_weights",
    "ciuic_trainer.model.quantized.read_tensors",
    "ciuic_trainer.model.pretrained.WeightIndex.__init__",
    "ciuic_trainer.trainer.require_room",
    "ciuic_trainer.engine_builder.verify_dtypes",
    "ciuic_trainer.trainer.compute_frozen_digest",
    "ciuic_trainer.model.build._has_gradient",
    "ciuic_trainer.kernels.selection.require_close",
    "ciuic_trainer.kernels.chunked_loss.require_close",
    "ciuic_trainer.kernels.varlen_attention._check_kernel",
    "ciuic_trainer.pretrained.source.LocalWeightFiles",
    "deepspeed.runtime.zero.partitioned_param_coordinator.assert_ints_same_as_other_ranks",
    "deepspeed.runtime.zero.partitioned_param_coordinator.assert_lst_len_same_as_other_ranks",
    "deepspeed.runtime.zero.stage3.assert_ints_same_as_other_ranks",
    "ciuic_trainer.checkpoints.async_writer.SnapshotWriter.prepare",
    "torch.cuda.reset_peak_memory_stats",
)
"""These need the weights, values from the device, the other ranks or room for snapshots. The last hides the peak."""


def run_trainer(recipe: Recipe, directory: Path) -> TrainerResult:
    """Train on as many records as one step has, so that all steps do the same work."""
    job = _start(recipe, directory, _write_records(directory, recipe.count_step_records(), recipe.record_tokens))
    # DeepSpeed prefetches once it has traced a step.
    _train_on_full_rows(job)
    passes = len(_train_on_full_rows(job).row_losses)
    one_batch = job.training.model_copy(update={"eval": job.training.eval.model_copy(update={"full": True})})
    evaluation = Evaluation(job.samples, one_batch, job.env, job.device)
    steps: list[StepResult] = []

    def train_step() -> None:
        steps.append(job.train_step())

    return TrainerResult(
        evaluation=measure(lambda: evaluation.loss(job.engine.module), recipe.record_tokens),
        step=measure(train_step, recipe.record_tokens),
        digests=measure(lambda: compute_state_digests(job.engine), 0),
        lengths=[job.samples.count_tokens(job.order.sample(index)) for index in range(job.epoch.samples)],
        passes=passes,
        recomputed_layers=steps[-1].recomputed_layers,
        estimated_bytes=job.estimated_memory_bytes,
        allocated_bytes=torch.cuda.max_memory_allocated(),
    )


def run_uneven_records(recipe: Recipe, directory: Path) -> int:
    """Return the peak memory with dropout, for steps of short records, of one long record among them, and of full rows.

    Short passes recompute fewer layers, and the changes of length fragment the memory.
    """
    lengths = [SHORT_RECORD_TOKENS] * (UNEVEN_STEPS * recipe.count_step_records())
    lengths[0] = recipe.plan()[0].get_sequence_length()
    job = _start(recipe, directory, _write_conversations(directory, lengths), dropout=DROPOUT)
    for _ in range(UNEVEN_STEPS):
        job.train_step()
    _train_on_full_rows(job)
    return torch.cuda.max_memory_allocated()


def _start(recipe: Recipe, directory: Path, data: Path, dropout: float = 0) -> Trainer:
    planned, ranks, budget = recipe.plan()
    if ranks > 1:  # As the agent does.
        os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"
    _join_as_rank_0(ranks)
    # The allocator then raises an error if the recipe does not fit.
    torch.cuda.set_per_process_memory_fraction(recipe.gpu_gb * 10**9 / torch.cuda.mem_get_info()[1])
    patch("ciuic_trainer.trainer.measure_available_memory", lambda *_: replace(budget, snapshots=None)).start()
    patch("ciuic_trainer.model.pretrained.WeightIndex.map_tensors", lambda _, shapes: dict.fromkeys(shapes, ())).start()
    if planned.expert_parallel > 1:
        _route_evenly(planned.expert_parallel)

    model = write_tokenizer(directory / "model", get_template("llama3"))
    (model / "config.json").write_text(json.dumps(_get_config(planned)))
    fields = recipe.read_job()["spec"]["training"]
    fields |= {"model": {"pretrained": str(model)}, "data": {"path": str(data), "heldOutEvery": 0}, "epochs": 9}
    fields["accumulation"] = {"steps": planned.get_micro_steps()}  # The default would shrink for so few records.
    if "lora" in fields:
        fields["lora"]["dropout"] = dropout
    fields["export"] = {"path": str(directory / "export")}
    sizes: Any = {"world_size": ranks, "local_world_size": ranks // recipe.nodes}
    env = replace(single_rank_env(directory), accelerator="nvidia", dataset_dir=directory / "tokens", **sizes)
    job = Trainer(env, Training.model_validate(fields), stop_requested=bool)
    job.restore()
    return job


def _train_on_full_rows(job: Trainer) -> StepResult:
    stepper = job.stepper
    job.stepper = replace(stepper, packer=replace(stepper.packer, has_fixed_shape=True))
    result = job.train_step()
    job.stepper = stepper
    return result


def _skip(*_arguments: object, **_options: object) -> None:
    pass


def _get_config(training: Training) -> dict[str, Any]:
    config = CONFIGS[str(training.model.pretrained)]
    if config["model_type"] == "deepseek_v2":
        fields = SUPPORTED["DeepSeek-V2-Lite, Coder-V2-Lite"] | config
        return fields | {"q_lora_rank": None, "num_key_value_heads": config["num_attention_heads"]}
    return config


def _write_records(directory: Path, count: int, mean_tokens: int) -> Path:
    """Write conversations whose lengths are the quantiles of a log-normal distribution."""
    quantiles = (NormalDist(-0.03, 0.25).inv_cdf((index + 0.5) / count) for index in range(count))
    return _write_conversations(directory, [round(mean_tokens * math.exp(quantile)) for quantile in quantiles])


def _write_conversations(directory: Path, lengths: list[int]) -> Path:
    """A letter is one token."""
    lines = []
    for tokens in lengths:
        messages = make_messages("q" * PROMPT_TOKENS, "a" * (tokens - PROMPT_TOKENS - TEMPLATE_TOKENS))
        lines.append(json.dumps({"messages": messages}))
    path = directory / "records.jsonl"
    path.write_text("\n".join(lines))
    return path


def _join_as_rank_0(world_size: int) -> None:
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(world_size))
    for name in SKIPPED_FUNCTIONS:
        patch(name, _skip, create=name.startswith("deepspeed")).start()
    torch.cuda.set_device(0)
    distributed: Any = torch.distributed
    distributed.init_process_group("nccl", store=distributed.HashStore(), rank=0, world_size=world_size)
    new_group = distributed.new_group

    def create_group(ranks: Any = None, *arguments: Any, **options: Any) -> Any:
        NEXT_GROUP_SIZE.value = len(ranks) if ranks else world_size
        return new_group(ranks, *arguments, **options)

    distributed.new_group = create_group


def _route_evenly(ranks: int) -> None:
    """Send equally many tokens to the experts of each rank, because the real counts read as 0."""
    forward = expert_parallel._forward
    to_list = torch.Tensor.tolist

    def forward_evenly(*arguments: Any) -> Any:
        sizes = [(arguments[4].numel() + rank) // ranks for rank in range(ranks)]

        def read_sizes(tensor: torch.Tensor) -> Any:
            return [sizes, sizes] if tensor.shape == (2, ranks) else to_list(tensor)

        with patch.object(torch.Tensor, "tolist", read_sizes):
            return forward(*arguments)

    patch.object(expert_parallel, "_forward", forward_evenly).start()
