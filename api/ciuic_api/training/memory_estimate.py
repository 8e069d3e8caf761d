"""Estimates the peak memory of a rank before training starts.

The estimate models ZeRO-3. It excludes the internal buffers of collective and vendor libraries.
"""

import enum
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from ciuic.protocol.units import format_bytes

from .accumulation import AccumulationMode
from .deepspeed_config import DeepSpeed, OffloadDevice, Precision
from .snapshot_layout import (
    STATE_BYTES,
    SnapshotLayout,
    SnapshotSpace,
    choose_snapshot_layout,
    describe_snapshot_shortage,
    estimate_shard_bytes,
)

if TYPE_CHECKING:
    from .spec import Training

BUCKET_ELEMENTS = 200_000_000
"""The default number of elements in ZeRO's gradient reduction and parameter prefetch buckets."""
MAX_PARAMETERS_WITHOUT_EXPERT_PARALLELISM = 30e9
"""The largest MoE parameter count allowed without expert parallelism. Above it, gathering a layer takes longer than
computing it."""
PROCESS_BYTES = 2 * 2**30
"""The assumed host memory of a rank's process with the libraries of an accelerator. It has not been measured on
GPUs."""
LOADING_BYTES = 12
"""The host memory per element of the weight partition that is being loaded. FP8 values are scaled in three fp32
tensors."""
GRADIENT_BYTES = 4
MAX_LOGITS_PER_CHUNK = 2**28
"""A micro-batch with more logits than this computes its loss in chunks. A chunk takes 3.5 GiB at its peak in bf16."""
AUTO_MEMORY_FRACTION = 0.8
"""The fraction of device memory that `Auto` sizes can use. The rest is reserved for library buffers and
fragmentation."""
MIN_AUTO_SEQUENCE_LENGTH = 512
"""The shortest sequence length that is suggested, or selected by `Auto`, to save memory."""
HOST = {"device": "cpu"}
DISK = {"device": "nvme", "nvme_path": "/cache"}
OFFLOADS: tuple[dict[str, dict[str, str]], ...] = (
    {},
    {"offload_optimizer": HOST},
    {"offload_optimizer": HOST, "offload_param": HOST},
    {"offload_optimizer": DISK},
)
"""The offload configurations to suggest when memory is insufficient, ordered from fastest to slowest."""
GIB = 2**30


class ActivationCheckpointing(enum.StrEnum):
    # YAML would read `on` and `off` as booleans.
    ALWAYS = "Always"
    DISABLED = "Disabled"
    AUTO = "Auto"


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """The estimated peak memory of one rank, in bytes."""

    weights: int
    """The bytes for this rank's weight partition, plus a full copy below ZeRO stage 3 or the second partition of
    hpZ."""
    gradients: int
    """The bytes for this rank's gradient partition, plus a full copy if stage 1 accumulates gradients."""
    optimizer: int
    buckets: int
    """The bytes for the two buffers in which gradients are collected and reduced."""
    gathered: int
    """The bytes for the unreduced gradients of the largest layer or the embedding, plus its gathered weights in stage
    3."""
    activations: int
    """The bytes for the saved inputs of all layers, plus the activations of one layer or of the loss. Without
    activation checkpointing, this includes everything that the layers keep for the backward pass."""
    on_host: int
    """The bytes of weights, gradients and optimizer state that are offloaded to host memory. Gradients count twice,
    because accumulation and the optimizer use separate buffers."""
    on_disk: int
    host_overhead: int
    """The bytes of host memory for the process and for loading pretrained weights, if the rank has an accelerator."""
    shard: int
    """The bytes of one snapshot."""

    @property
    def device(self) -> int:
        return sum(self._parts().values())

    def __str__(self) -> str:
        parts = (f"{name} {format_bytes(size)}" for name, size in self._parts().items())
        text = f"{format_bytes(self.device)} per rank ({', '.join(parts)})"
        if self.on_host:
            text += f"; on the host {format_bytes(self.on_host)}"
        if self.on_disk:
            text += f"; on disk {format_bytes(self.on_disk)}"
        return text

    def _parts(self) -> dict[str, int]:
        names = ("weights", "gradients", "optimizer", "buckets", "gathered", "activations")
        return {name: getattr(self, name) for name in names}


@dataclass(frozen=True, kw_only=True)
class MemoryBudget:
    """The memory that is available to one rank, in bytes."""

    host: int
    """The rank's share of the container's memory in bytes, for training and snapshots together."""
    device: int | None = None
    """The accelerator memory in bytes, or None if the rank trains on the CPU."""
    dense_mask: bool = False
    """Whether the accelerator lacks variable-length attention."""
    snapshots: SnapshotSpace | None = None
    """The other limits on snapshots, or None if the job takes none."""

    def estimate(self, training: "Training", world_size: int) -> Estimate:
        """Estimate the peak memory of one rank on this kind of device."""
        return estimate_memory(training, world_size, cpu=self.cpu, dense_mask=self.dense_mask)

    @property
    def cpu(self) -> bool:
        return self.device is None

    def sum_host_bytes(self, needed: Estimate) -> int:
        """Return all host memory that a rank needs apart from its snapshots."""
        return needed.on_host + needed.host_overhead + (needed.device if self.cpu else 0)

    def place_snapshots(self, needed: Estimate) -> SnapshotLayout | None:
        """Return the best layout next to training, or None if the job takes no snapshots."""
        if self.snapshots is None:
            return None
        return choose_snapshot_layout(needed.shard, self._count_free_bytes(needed), self.snapshots)

    def describe_snapshot_shortage(self, needed: Estimate) -> str | None:
        if self.snapshots is None:
            return None
        return describe_snapshot_shortage(needed.shard, self._count_free_bytes(needed), self.snapshots)

    def _count_free_bytes(self, needed: Estimate) -> int:
        margin_bytes = self.snapshots.margin_bytes if self.snapshots else 0
        return max(0, self.host - margin_bytes - self.sum_host_bytes(needed))

    def describe_exceeded_limits(self, needed: Estimate) -> str:
        """Describe the memory limits that training alone exceeds. Return an empty string if it fits.

        The overhead on the host is an assumption, so it takes room from snapshots but does not count here.
        """
        if self.device is None:
            return format_bytes(self.host) if needed.device + needed.on_host > self.host else ""
        exceeded = []
        if needed.device > self.device:
            exceeded.append(f"{format_bytes(self.device)} of device memory")
        if needed.on_host > self.host:
            exceeded.append(f"{format_bytes(self.host)} of host memory")
        return " and ".join(exceeded)


def estimate_memory(training: "Training", world_size: int, *, cpu: bool, dense_mask: bool = False) -> Estimate:
    """Estimate the peak memory of one rank. The DeepSpeed overrides must already be applied to `training`.

    Set `dense_mask` for an accelerator without variable-length attention.
    """
    model = training.model.dimensions(training.expert_parallel)
    config = training.deepspeed_config()
    zero = config.resolve_zero(model.hidden_size)
    is_fp32 = training.precision is Precision.FP32 or (cpu and training.precision is Precision.AUTO)
    element_bytes = 4 if is_fp32 else 2

    # The rank's part of the training state.
    weights = math.ceil(model.parameters / world_size) * element_bytes
    if not _partitions_weights(training):
        weights += model.parameters * element_bytes
    if zero.zero_hpz_partition_size > 1:
        weights += model.parameters // zero.zero_hpz_partition_size * element_bytes
    trainable = training.count_trainable_parameters(model.parameters)
    trained_share = math.ceil(trainable / world_size)
    gradients = trained_share * GRADIENT_BYTES
    optimizer = trained_share * STATE_BYTES

    # Offloading moves it away from the device. NVMe offload also stages weights and gradients on the host.
    on_host = on_disk = 0
    if zero.offload_param.device is not OffloadDevice.NONE:
        on_host += weights
        if zero.offload_param.device is OffloadDevice.NVME:
            on_disk += weights
        weights = 0
    if zero.offload_optimizer.device is not OffloadDevice.NONE:
        on_host += gradients
        if zero.offload_optimizer.device is OffloadDevice.NVME:
            on_disk += optimizer + gradients
        else:
            on_host += optimizer + gradients
        gradients = optimizer = 0

    # The memory that a step needs in addition.
    accumulates = training.get_micro_steps() > 1 or training.accumulation.mode is not AccumulationMode.FIXED
    if zero.stage < 2 and accumulates:
        gradients += trainable * GRADIENT_BYTES
    bucket = min(int(zero.reduce_bucket_size or BUCKET_ELEMENTS), model.parameters)
    reduction_bytes = 4 if config.settings.communication_data_type == "fp32" else 2
    has_mask = training.document_masking and (cpu or dense_mask or is_fp32 or training.deterministic)
    gathered, activations = _estimate_pass_bytes(training, element_bytes, has_mask=has_mask, cpu=cpu)

    host_overhead = PROCESS_BYTES
    if training.model.pretrained is not None:
        host_overhead += LOADING_BYTES * model.largest_weight // world_size
    return Estimate(
        weights=weights,
        gradients=gradients,
        optimizer=optimizer,
        buckets=(bucket + max(bucket, model.largest_weight)) * reduction_bytes,
        gathered=gathered,
        activations=activations,
        on_host=on_host,
        on_disk=on_disk,
        host_overhead=0 if cpu else host_overhead,
        shard=estimate_shard_bytes(trainable, world_size),
    )


def estimate_file_bytes(training: "Training", world_size: int) -> int:
    """Estimate the disk space per rank for offloaded state and for 16-bit weights from a hub."""
    size_bytes = estimate_memory(training, world_size, cpu=False).on_disk
    if training.model.pretrained is not None and not training.model.pretrained.startswith(("/", "s3://")):
        size_bytes += 2 * training.model.dimensions().parameters // world_size
    return size_bytes


def _estimate_pass_bytes(training: "Training", element_bytes: int, *, has_mask: bool, cpu: bool) -> tuple[int, int]:
    """Return `Estimate.gathered` and `Estimate.activations`.

    The backward pass peaks in the largest layer or in the loss.
    """
    model = training.model.dimensions(training.expert_parallel)
    tokens = count_micro_batch_tokens(training)
    embedding = model.vocabulary_size * model.hidden_size
    layer = 2 * element_bytes * tokens * model.layer_activations
    loss = estimate_logits_bytes(min(tokens * model.vocabulary_size, MAX_LOGITS_PER_CHUNK), element_bytes)
    if tokens * model.vocabulary_size > MAX_LOGITS_PER_CHUNK:
        loss += embedding * GRADIENT_BYTES  # The head's gradient is summed over the chunks in fp32.
    if layer + 2 * element_bytes * model.layer_parameters > loss + 2 * element_bytes * embedding:
        peak = layer
        peak_parameters = model.layer_parameters
    else:
        peak = loss
        peak_parameters = embedding

    gathered = 0
    if training.lora is None:  # The weights have gradients.
        gathered += peak_parameters * element_bytes
    if _partitions_weights(training):
        gathered += peak_parameters * element_bytes

    layer_inputs = tokens * model.layers * model.hidden_size * element_bytes
    mask = estimate_mask_bytes(training, element_bytes) if has_mask else 0
    return gathered, layer_inputs + peak + mask + _estimate_kept_bytes(training, element_bytes, layer + mask, cpu=cpu)


def _estimate_kept_bytes(training: "Training", element_bytes: int, layer_bytes: int, *, cpu: bool) -> int:
    """Return the memory that activation checkpointing would save, or 0 if it is on or `Auto` is not resolved yet."""
    if training.activation_checkpointing is not ActivationCheckpointing.DISABLED:
        return 0
    model = training.model.dimensions(training.expert_parallel)
    if cpu and training.model.config is None:  # CPUs have no fused kernel for latent attention, so its scores are kept.
        scores = count_micro_batch_tokens(training) * training.get_sequence_length()
        layer_bytes += scores * training.model.architecture().num_attention_heads * 4
    if _partitions_weights(training):  # Autograd keeps views of the gathered weights, so ZeRO cannot free them.
        layer_bytes += model.layer_parameters * element_bytes
    return model.layers * layer_bytes


def count_micro_batch_tokens(training: "Training") -> int:
    """Return the number of tokens in the largest micro-batch of any rank."""
    ranks = training.get_rank_weights() or (1,)
    return max(split_samples(training.get_micro_batch_size() * len(ranks), ranks)) * training.get_sequence_length()


def estimate_logits_bytes(logits: int, element_bytes: int) -> int:
    """Return the peak memory of a cross-entropy loss, which holds the logits and 3 fp32 copies."""
    return logits * (element_bytes + 3 * 4)


def estimate_mask_bytes(training: "Training", element_bytes: int) -> int:
    """Return the size of a micro-batch's dense document mask, which exists as booleans and as floats."""
    return count_micro_batch_tokens(training) * training.get_sequence_length() * (1 + element_bytes)


def split_samples(total: int, weights: Sequence[int]) -> tuple[int, ...]:
    """Split samples across ranks in proportion to their weights, by the largest remainder method. Each rank gets at
    least one."""
    clamped: set[int] = set()
    """The ranks whose proportional share is less than one sample."""
    while True:
        others = [rank for rank in range(len(weights)) if rank not in clamped]
        rest = total - len(clamped)
        total_weight = sum(weights[rank] for rank in others)
        below_one = {rank for rank in others if rest * weights[rank] < total_weight}
        if not below_one:
            break
        clamped |= below_one
    counts = [1 if rank in clamped else rest * weight // total_weight for rank, weight in enumerate(weights)]
    others.sort(key=lambda rank: (-(rest * weights[rank] % total_weight), rank))
    for rank in others[: total - sum(counts)]:
        counts[rank] += 1
    return tuple(counts)


def resolve_auto_sizes(training: "Training", world_size: int, budget: MemoryBudget, longest: int) -> "Training":
    """Replace `Auto` sequence length and micro-batch size with the largest values that fit in memory.

    Then resolve `Auto` activation checkpointing. It comes last, so that it cannot change the sizes and thus the
    results. `longest` is the longest sequence, in tokens, that the data can provide.
    """
    # Larger sizes must not push the snapshots out of memory, so these are placed next to the smallest sizes first.
    layout = budget.place_snapshots(budget.estimate(training, world_size))
    snapshot_bytes = layout.memory_bytes if layout else 0
    budget = replace(budget, host=budget.host - snapshot_bytes, snapshots=None)
    if budget.device is None:
        usable = replace(budget, host=int(AUTO_MEMORY_FRACTION * budget.host))
    else:
        usable = replace(budget, device=int(AUTO_MEMORY_FRACTION * budget.device))
    if training.sequence_length == "Auto":
        lengths = _candidate_lengths(min(longest, training.model.max_sequence_length()))
        training = _select_first_fit(
            [training.model_copy(update={"sequence_length": length}) for length in lengths], world_size, usable
        )
    if training.micro_batch_size == "Auto":
        samples = training.get_micro_steps()
        divisors = (number for number in range(1, samples + 1) if samples % number == 0)
        training = _select_first_fit(
            [_regroup_batches(training, micro_steps) for micro_steps in divisors], world_size, usable
        )
    if training.activation_checkpointing is ActivationCheckpointing.AUTO:
        choices = [ActivationCheckpointing.DISABLED, ActivationCheckpointing.ALWAYS]
        if training.rank_weights is not None and training.get_rank_weights() is None:
            choices.remove(
                ActivationCheckpointing.DISABLED
            )  # The largest micro-batch is not known before it is measured.
        training = _select_first_fit([_with_checkpointing(training, choice) for choice in choices], world_size, usable)
    return training


def _with_checkpointing(training: "Training", choice: ActivationCheckpointing) -> "Training":
    return training.model_copy(update={"activation_checkpointing": choice})


def _candidate_lengths(max_length: int) -> Iterator[int]:
    """Yield candidate sequence lengths as descending powers of two. Only the first can be below the usual minimum."""
    length = 1 << max(max_length, 1).bit_length() - 1
    yield length
    while length > MIN_AUTO_SEQUENCE_LENGTH:
        length //= 2
        yield length


def _select_first_fit(candidates: Sequence["Training"], world_size: int, budget: MemoryBudget) -> "Training":
    """Return the first configuration that fits in memory, or the last (smallest) one if none fits."""
    return next((candidate for candidate in candidates if _fits(candidate, world_size, budget)), candidates[-1])


def suggest_remedies(training: "Training", world_size: int, budget: MemoryBudget) -> list[str]:
    """Suggest alternative configuration changes, each of which would make training fit in memory."""

    def sized(samples: int, length: int) -> "Training":
        return training.model_copy(update={"micro_batch_size": samples, "sequence_length": length})

    suggestions = []
    is_off = training.activation_checkpointing is ActivationCheckpointing.DISABLED
    if is_off and _fits(_with_checkpointing(training, ActivationCheckpointing.ALWAYS), world_size, budget):
        suggestions.append("activationCheckpointing: Auto")
    samples = training.get_micro_batch_size()
    length = training.get_sequence_length()
    while samples > 1 and not _fits(sized(samples, length), world_size, budget):
        samples //= 2
    while length > MIN_AUTO_SEQUENCE_LENGTH and not _fits(sized(samples, length), world_size, budget):
        length //= 2
    if _fits(sized(samples, length), world_size, budget):
        shorter = f" and a sequenceLength of {length}" if length < training.get_sequence_length() else ""
        suggestions.append(f"a microBatchSize of {samples}{shorter}")
    choices = OFFLOADS[:1] if budget.cpu else OFFLOADS  # CPU training has no separate memory to offload to.
    for offloads in choices:
        if _fits(_with_stage_3(training, offloads), world_size, budget):
            suggestions.append(f"{_format_zero_settings(training, offloads)} in training.deepspeed.zero_optimization")
            break
    ranks = world_size
    while ranks < 4096 * 64 and not _fits(training, ranks, budget):
        ranks *= 2
    if _fits(training, ranks, budget):
        suggestions.append(f"{ranks} ranks instead of {world_size}")
    return suggestions


def find_model_size_error(training: "Training", world_size: int) -> str | None:
    """Return an error message if an MoE model is too large to train without expert parallelism, otherwise None."""
    if training.expert_parallel != 1 or training.model.config is not None:
        return None
    model = training.model.dimensions()
    if model.parameters <= MAX_PARAMETERS_WITHOUT_EXPERT_PARALLELISM:
        return None
    return (
        f"training.model has {model.parameters / 1e9:.0f} billion parameters: above"
        f" {MAX_PARAMETERS_WITHOUT_EXPERT_PARALLELISM / 1e9:.0f} billion, it needs expert parallelism."
        " Every rank would gather"
        f" {format_bytes(2 * model.layer_parameters)} for one layer and need about"
        f" {estimate_memory(training, world_size, cpu=False)}; set"
        " training.expertParallel, for example to 8, or choose fewer layers or experts"
    )


def find_memory_error(training: "Training", world_size: int, budget: MemoryBudget) -> str | None:
    """Return an error message with suggested fixes if training does not fit in memory, otherwise None."""
    if message := find_model_size_error(training, world_size):
        return message
    needed = budget.estimate(training, world_size)
    if not (exceeded := budget.describe_exceeded_limits(needed)):
        return None
    remedy = "choose a smaller model, or more ranks with more memory"
    if suggestions := suggest_remedies(training, world_size, budget):
        remedy = f"it would fit with {' or '.join(suggestions)}"
    return f"training needs about {needed}, but each rank has only {exceeded}; {remedy}"


def _regroup_batches(training: "Training", micro_steps: int) -> "Training":
    """Regroup the samples of each step and evaluation batch into `micro_steps` micro-batches, keeping the totals
    unchanged."""
    evaluation = training.eval.model_copy(update={"batches": training.eval.batches * micro_steps})
    accumulation = training.accumulation.model_copy(update={"steps": micro_steps})
    changed = {"micro_batch_size": training.get_micro_steps() // micro_steps, "accumulation": accumulation}
    return training.model_copy(update={**changed, "eval": evaluation})


def _fits(training: "Training", world_size: int, budget: MemoryBudget) -> bool:
    needed = budget.estimate(training, world_size)
    return not budget.describe_exceeded_limits(needed)


def _partitions_weights(training: "Training") -> bool:
    """Return whether the weights are partitioned across ranks and gathered on demand (ZeRO stage 3)."""
    return training.zero().stage == 3


def _with_stage_3(training: "Training", offloads: dict[str, dict[str, str]]) -> "Training":
    """Return a copy of the training settings that uses ZeRO stage 3 with exactly the given offloads."""
    config = training.deepspeed.model_dump(exclude_none=True) if training.deepspeed else {}
    zero = {key: value for key, value in config.get("zero_optimization", {}).items() if "offload" not in key}
    deepspeed = {**config, "zero_optimization": {**zero, **offloads, "stage": 3}}
    return training.model_copy(update={"deepspeed": DeepSpeed.model_validate(deepspeed)})


def _format_zero_settings(training: "Training", offloads: dict[str, dict[str, str]]) -> str:
    """Format the ZeRO settings that the user must change to get stage 3 with the given offloads."""
    stage = [] if _partitions_weights(training) else ["stage: 3"]
    if not offloads:
        return ", ".join(stage or ["no offload"])
    target = ", ".join(f"{key}: {value}" for key, value in next(iter(offloads.values())).items())
    return ", ".join([*stage, f"{' and '.join(offloads)}: {{{target}}}"])
