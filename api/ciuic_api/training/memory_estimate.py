"""Estimates the peak memory of a rank, and chooses the `Auto` sizes and the recomputed layers with which it fits.

The estimate models ZeRO-3, and leaves out its buffers for the resident engine. It excludes the internal buffers of
collective and vendor libraries.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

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
from .spec import MIN_AUTO_SEQUENCE_LENGTH, ActivationCheckpointing, Training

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
ADAPTERS_PER_LAYER = 8
"""A DeepSeek layer has this many linear layers apart from its routed experts, and a Llama layer one fewer."""
QUANTIZED_BYTES = 0.516
"""A weight in NF4 has 4 bits, and shares a quantized scale with 63 others."""
MAX_LOGITS_PER_CHUNK = 2**26
"""A pass with more logits than this computes its loss in chunks. The smallest chunks take 0.9 GiB in bf16."""
OWN_DEVICE_BYTES = 2**30
"""The driver and the libraries of one rank take less device memory than this before the model is built."""
USABLE_DEVICE_FRACTION = 0.9
"""An estimate fits if it needs at most this share of the free device memory. The rest is for library buffers and
fragmentation."""
USABLE_CPU_FRACTION = 0.8
"""The same for training on a CPU, where the rest must also hold the process itself."""
KEPT_ACTIVATION_MARGIN = 0.1
"""The activations of a layer that is not recomputed count this much more, because their blocks fragment the memory."""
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


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """The estimated peak memory of one rank, in bytes."""

    weights: int
    """The bytes for this rank's weight partition and all quantized weights, plus a full copy that stays gathered or the
    second partition of hpZ."""
    gradients: int
    """The bytes for this rank's gradient partition, plus a full copy if stage 1 accumulates gradients."""
    optimizer: int
    buckets: int
    """The bytes for the two buffers in which gradients are collected and reduced."""
    gathered: int
    """The bytes for the unreduced gradients of the largest layer or the embedding, plus its gathered weights in stage
    3, plus one dequantized matrix."""
    activations: int
    """The bytes for the saved inputs of all layers, plus the activations of one layer or of the loss, plus what the
    layers that are not recomputed keep for the backward pass."""
    recomputed_layers: int
    kept_layer: int
    """The bytes that a layer adds to `activations` if it is not recomputed."""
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

    def keep_layers(self, count: int) -> "Estimate":
        """Return the estimate for a pass that recomputes `count` fewer layers."""
        activations = self.activations + count * self.kept_layer
        return replace(self, activations=activations, recomputed_layers=self.recomputed_layers - count)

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
    host_in_use: int = 0
    """The bytes of `host` that are not free. They only limit the layers that keep their activations on a CPU."""
    device: int | None = None
    """The accelerator memory in bytes, or None if the rank trains on the CPU."""
    device_in_use: int = 0
    """The bytes of `device` that the driver, the libraries and other processes have already taken."""
    dense_mask: bool = False
    """Whether the accelerator lacks the variable-length kernel, so that a sliding window needs a mask."""
    is_resident: bool = False
    """Whether the job trains without ZeRO-3; see `uses_resident_engine`."""
    snapshots: SnapshotSpace | None = None
    """The other limits on snapshots, or None if the job takes none."""

    def estimate(self, training: Training, world_size: int, tokens: int | None = None) -> Estimate:
        """Estimate the peak memory of one rank on this kind of device."""
        # A remedy may try other ranks or settings than the job has.
        is_resident = self.is_resident and uses_resident_engine(training, world_size, is_fp16=False)
        return estimate_memory(
            training, world_size, cpu=self.cpu, dense_mask=self.dense_mask, tokens=tokens, is_resident=is_resident
        )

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

    def subtract_snapshots(self, needed: Estimate) -> "MemoryBudget":
        """Return the memory that is left for training once the snapshots are placed next to `needed`."""
        layout = self.place_snapshots(needed)
        return replace(self, host=self.host - (layout.memory_bytes if layout else 0), snapshots=None)

    def count_spare_bytes(self, needed: Estimate) -> int:
        """Return the free memory of the rank's device that `needed` and the margin leave. It may be negative."""
        if self.device is None:
            return int(USABLE_CPU_FRACTION * (self.host - self.host_in_use)) - needed.device - needed.on_host
        return int(USABLE_DEVICE_FRACTION * (self.device - self.device_in_use)) - needed.device

    def subtract_margin(self) -> "MemoryBudget":
        """Return the part of the memory that an estimate may fill."""
        if self.device is None:
            return replace(self, host=int(USABLE_CPU_FRACTION * self.host))
        return replace(self, device=int(USABLE_DEVICE_FRACTION * (self.device - self.device_in_use)))

    def describe_exceeded_limits(self, device_bytes: int, offloaded_bytes: int) -> str:
        """Describe the memory limits that these sizes exceed. Return an empty string if they fit."""
        if self.device is None:
            return format_bytes(self.host) if device_bytes + offloaded_bytes > self.host else ""
        exceeded = []
        if device_bytes > self.device:
            exceeded.append(f"{format_bytes(self.device)} of device memory")
        if offloaded_bytes > self.host:
            exceeded.append(f"{format_bytes(self.host)} of host memory")
        return " and ".join(exceeded)


def estimate_memory(
    training: Training,
    world_size: int,
    *,
    cpu: bool,
    dense_mask: bool = False,
    tokens: int | None = None,
    is_resident: bool = False,
) -> Estimate:
    """Estimate the peak memory of one rank. The DeepSpeed overrides must already be applied to `training`.

    Set `dense_mask` for an accelerator without the variable-length kernel. Only some models then need a mask.
    `tokens` is the size of the pass, by default the largest possible one. Every layer counts as recomputed unless
    activation checkpointing is `Disabled`.
    """
    model = training.model.dimensions(training.expert_parallel)
    config = training.deepspeed_config()
    zero = config.resolve_zero(model.hidden_size)
    is_fp32 = training.precision is Precision.FP32 or (cpu and training.precision is Precision.AUTO)
    element_bytes = 4 if is_fp32 else 2

    # The rank's part of the training state.
    quantized = model.linear_parameters if training.is_quantized else 0
    partitioned = model.parameters - quantized
    weights = math.ceil(partitioned / world_size) * element_bytes + int(quantized * QUANTIZED_BYTES)
    if zero.zero_hpz_partition_size > 1:
        weights += partitioned // zero.zero_hpz_partition_size * element_bytes
    trainable = training.count_trainable_parameters(model.parameters)
    if keeps_weights_gathered(training, world_size) and not is_resident:
        # A single rank uses its frozen weights in place.
        weights += (partitioned if world_size > 1 else trainable) * element_bytes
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
    bucket = min(int(zero.reduce_bucket_size or BUCKET_ELEMENTS), trainable)
    largest_gradient = min(model.largest_weight, trainable)
    reduction_bytes = 4 if config.settings.communication_data_type == "fp32" else 2
    lacks_kernel = training.document_masking and (cpu or dense_mask or is_fp32 or training.deterministic)
    tokens = tokens or count_pass_tokens(training)
    peak_parameters, activations, kept_layer = _estimate_pass(
        training, tokens, element_bytes, lacks_kernel=lacks_kernel, cpu=cpu
    )
    gathered = min(peak_parameters, trainable) * element_bytes
    is_remote = world_size > 1 or zero.offload_param.device is not OffloadDevice.NONE
    if is_remote and not keeps_weights_gathered(training, world_size):
        gathered += peak_parameters * element_bytes
    gathered += quantized // model.layers // 3 * element_bytes  # The largest matrix of a layer is dequantized.

    host_overhead = PROCESS_BYTES
    if training.model.pretrained is not None:
        host_overhead += LOADING_BYTES * model.largest_weight // world_size
    needed = Estimate(
        weights=weights,
        gradients=gradients,
        optimizer=optimizer,
        buckets=0 if is_resident else (bucket + max(bucket, largest_gradient)) * reduction_bytes,
        gathered=gathered,
        activations=activations,
        recomputed_layers=model.layers,
        kept_layer=kept_layer,
        on_host=on_host,
        on_disk=on_disk,
        host_overhead=0 if cpu else host_overhead,
        shard=estimate_shard_bytes(trainable, world_size),
    )
    is_off = training.activation_checkpointing is ActivationCheckpointing.DISABLED
    return needed.keep_layers(model.layers) if is_off else needed


def estimate_file_bytes(training: Training, world_size: int) -> int:
    """Estimate the disk space per rank for offloaded state and for 16-bit weights from a hub."""
    size_bytes = estimate_memory(training, world_size, cpu=False).on_disk
    if training.model.pretrained is not None and not training.model.pretrained.startswith(("/", "s3://")):
        size_bytes += 2 * training.model.dimensions().parameters // world_size
    return size_bytes


def _needs_mask_without_kernel(training: Training) -> bool:
    """A known model attends to each document alone, which needs a mask only for a window within the document."""
    window = getattr(training.model.config, "sliding_window", None)
    has_window = isinstance(window, int) and window < training.get_sequence_length()
    return has_window or not training.model.has_known_layers()


def _estimate_pass(
    training: Training, tokens: int, element_bytes: int, *, lacks_kernel: bool, cpu: bool
) -> tuple[int, int, int]:
    """Return the parameters that are in use at the peak of a pass that recomputes every layer, the bytes of its
    activations, and `Estimate.kept_layer`.

    The backward pass peaks in the largest layer or in the loss.
    """
    model = training.model.dimensions(training.expert_parallel)
    embedding = model.vocabulary_size * model.hidden_size
    saved = tokens * (element_bytes * model.layer_activations + _estimate_adapter_bytes(training, element_bytes, cpu))
    if lacks_kernel and not training.model.get_preset():  # Latent attention has keys and values for all heads anyway.
        # Attention for each document repeats the keys and the values for all heads, and copies its output.
        saved += 3 * element_bytes * tokens * model.query_size
    layer = saved + element_bytes * tokens * model.layer_gradients
    loss = estimate_logits_bytes(min(tokens * model.vocabulary_size, count_chunk_logits(training)), element_bytes)
    if training.lora is None and tokens * model.vocabulary_size > MAX_LOGITS_PER_CHUNK:
        loss += embedding * GRADIENT_BYTES  # The head's gradient is summed over the chunks in fp32.
    if layer + 2 * element_bytes * model.layer_parameters > loss + 2 * element_bytes * embedding:
        peak = layer
        peak_parameters = model.layer_parameters
    else:
        peak = loss
        peak_parameters = embedding

    layer_inputs = tokens * model.layers * model.hidden_size * element_bytes
    has_mask = lacks_kernel and _needs_mask_without_kernel(training)
    mask = estimate_mask_bytes(training, element_bytes) if has_mask else 0
    kept = saved + mask + _estimate_other_kept_bytes(training, tokens, element_bytes, cpu=cpu)
    return peak_parameters, layer_inputs + peak + mask, math.ceil((1 + KEPT_ACTIVATION_MARGIN) * kept)


def _estimate_adapter_bytes(training: Training, element_bytes: int, cpu: bool) -> int:
    """Return the bytes per token that the adapters of one layer save for the backward pass."""
    if training.lora is None:
        return 0
    size_bytes = ADAPTERS_PER_LAYER * training.lora.get_rank() * element_bytes
    if training.lora.dropout:
        model = training.model.dimensions()
        size_bytes += model.linear_inputs * (element_bytes if cpu else 1)  # Only accelerators have a boolean mask.
        # Adapters that have shared an input, with each other or with the attention, now each save their own.
        size_bytes += (3 * model.hidden_size + model.query_size) * element_bytes
    return size_bytes


def _estimate_other_kept_bytes(training: Training, tokens: int, element_bytes: int, *, cpu: bool) -> int:
    """Return the bytes that a layer keeps apart from its usual activations, if it is not recomputed."""
    model = training.model.dimensions(training.expert_parallel)
    size_bytes = 0
    if cpu and training.model.get_preset() and not training.document_masking:
        # transformers' own latent attention has no fused kernel on CPUs, so its scores are kept.
        size_bytes += tokens * training.get_sequence_length() * training.model.architecture().num_attention_heads * 4
    if _needs_partitioned_weights(training):  # Autograd keeps views of the gathered weights, so ZeRO cannot free them.
        size_bytes += model.layer_parameters * element_bytes
    if training.linear_precision.fp32:  # Any linear layer may be selected, and then keeps fp32 copies.
        size_bytes += 4 * (model.linear_parameters // model.layers + tokens * model.linear_inputs)
    return size_bytes


def count_pass_tokens(training: Training) -> int:
    """Return the number of tokens in the largest pass of any rank."""
    ranks = training.get_rank_weights() or (1,)
    return max(split_samples(training.get_pass_rows() * len(ranks), ranks)) * training.get_sequence_length()


def count_chunk_logits(training: Training) -> int:
    """Return the number of logits that the loss computes at a time."""
    return training.get_chunk_factor() * MAX_LOGITS_PER_CHUNK


def estimate_logits_bytes(logits: int, element_bytes: int) -> int:
    """Return the peak memory of a cross-entropy loss, which holds the logits and 3 fp32 copies."""
    return logits * (element_bytes + 3 * 4)


def estimate_mask_bytes(training: Training, element_bytes: int) -> int:
    """Return the size of a micro-batch's dense document mask, which exists as booleans and as floats."""
    return count_pass_tokens(training) * training.get_sequence_length() * (1 + element_bytes)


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


def resolve_auto_sizes(training: Training, world_size: int, budget: MemoryBudget, longest: int) -> Training:
    """Replace `Auto` sequence length and micro-batch size with the largest values that fit in memory.

    Then resolve `Auto` or omitted activation checkpointing. It comes last, so that it cannot change the sizes and thus
    the results. It is `Auto` in the result if `estimate_step` decides for each step.
    `longest` is the longest sequence, in tokens, that the data can provide.
    """
    # Larger sizes must not push the snapshots out of memory, so these are placed next to the smallest sizes first.
    budget = budget.subtract_snapshots(budget.estimate(training, world_size))
    if training.sequence_length == "Auto":
        lengths = _candidate_lengths(min(longest, training.model.max_sequence_length()))
        training = _select_first_fit(
            [training.model_copy(update={"sequence_length": length}) for length in lengths], world_size, budget
        )
    if training.micro_batch_size == "Auto":
        samples = training.get_micro_steps()
        divisors = (number for number in range(1, samples + 1) if samples % number == 0)
        training = _select_first_fit(
            [_regroup_batches(training, micro_steps) for micro_steps in divisors], world_size, budget
        )
    if training.activation_checkpointing in (None, ActivationCheckpointing.AUTO):
        training = _with_checkpointing(training, _choose_checkpointing(training, world_size, budget))
    return training


def _choose_checkpointing(training: Training, world_size: int, budget: MemoryBudget) -> ActivationCheckpointing:
    """Return whether a job with `Auto` or omitted checkpointing recomputes all layers, none, or as many as needed."""
    if training.rank_weights is not None and training.get_rank_weights() is None:
        return ActivationCheckpointing.ALWAYS  # The largest micro-batch is not known before it is measured.
    # Dynamic accumulation reads the free memory, so using more of it would change the batch size.
    may_fill_memory = training.model.has_known_layers() and training.accumulation.mode is not AccumulationMode.DYNAMIC
    if training.activation_checkpointing is None and not may_fill_memory:
        return ActivationCheckpointing.ALWAYS
    without = _with_checkpointing(training, ActivationCheckpointing.DISABLED)
    if _fits(without, world_size, budget) and budget.count_spare_bytes(budget.estimate(without, world_size)) >= 0:
        return ActivationCheckpointing.DISABLED
    # Where ZeRO gathers each layer, one that is not recomputed would keep its gathered weights too.
    holds_all_weights = training.zero().stage < 3 or (world_size == 1 and not _needs_partitioned_weights(training))
    return ActivationCheckpointing.AUTO if may_fill_memory and holds_all_weights else ActivationCheckpointing.ALWAYS


def estimate_step(training: Training, world_size: int, budget: MemoryBudget, tokens: int | None = None) -> Estimate:
    """Estimate a step whose largest pass on any rank has `tokens` tokens, with the layers that it must recompute.

    `training` is a result of `resolve_auto_sizes`. All ranks get the same answer, because they have the same budget.
    """
    needed = budget.estimate(training, world_size, tokens)
    if training.activation_checkpointing is not ActivationCheckpointing.AUTO:
        return needed
    spare_bytes = budget.subtract_snapshots(budget.estimate(training, world_size)).count_spare_bytes(needed)
    return needed.keep_layers(min(max(0, spare_bytes) // needed.kept_layer, needed.recomputed_layers))


def _with_checkpointing(training: Training, choice: ActivationCheckpointing) -> Training:
    return training.model_copy(update={"activation_checkpointing": choice})


def _candidate_lengths(max_length: int) -> Iterator[int]:
    """Yield candidate sequence lengths as descending powers of two. Only the first can be below the usual minimum."""
    length = 1 << max(max_length, 1).bit_length() - 1
    yield length
    while length > MIN_AUTO_SEQUENCE_LENGTH:
        length //= 2
        yield length


def _select_first_fit(candidates: Sequence[Training], world_size: int, budget: MemoryBudget) -> Training:
    """Return the first configuration that fits in memory, or the last (smallest) one if none fits."""
    return next((candidate for candidate in candidates if _fits(candidate, world_size, budget)), candidates[-1])


def _suggest_remedies(training: Training, world_size: int, budget: MemoryBudget) -> str:
    """Describe alternative changes, each of which would make the estimate fit in memory. The simplest comes first."""
    suggestions = []
    others_bytes = budget.device_in_use - OWN_DEVICE_BYTES
    if others_bytes > 0 and _fits(training, world_size, replace(budget, device_in_use=OWN_DEVICE_BYTES // 2)):
        suggestions.append(
            f"a free GPU (other programs hold about {format_bytes(others_bytes)} of this one; stop them, or choose"
            " another with CUDA_VISIBLE_DEVICES)"
        )
    if adapters := _suggest_adapters(training, world_size, budget):
        suggestions.append(adapters)
    is_off = training.activation_checkpointing is ActivationCheckpointing.DISABLED
    if is_off and _fits(_with_checkpointing(training, ActivationCheckpointing.ALWAYS), world_size, budget):
        suggestions.append("activationCheckpointing: Auto")
    if sizes := _suggest_sizes(training, world_size, budget):
        suggestions.append(sizes)
    choices = OFFLOADS[:1] if budget.cpu else OFFLOADS  # CPU training has no separate memory to offload to.
    for offloads in choices:
        is_supported = not (training.is_quantized and "offload_param" in offloads)
        if is_supported and _fits(_with_stage_3(training, offloads), world_size, budget):
            suggestions.append(f"{_format_zero_settings(training, offloads)} in training.deepspeed.zero_optimization")
            break
    ranks = world_size
    while ranks < 4096 * 64 and not _fits(training, ranks, budget):
        ranks *= 2
    if _fits(training, ranks, budget):
        suggestions.append(f"{ranks} {'ranks' if budget.cpu else 'GPUs'} instead of {world_size}")
    if not suggestions:
        return "choose a smaller model, or hardware with more memory"
    return f"it should fit with {' or '.join(suggestions)}"


def _suggest_adapters(training: Training, world_size: int, budget: MemoryBudget) -> str | None:
    """Name LoRA or QLoRA if the job does not use it yet, and would then fit at some size."""
    if training.model.pretrained is None or training.is_quantized:
        return None
    if training.lora is None and _fits(training.with_lora(quantize=False), world_size, budget):
        return "LoRA (training.lora: {rank: 16})"
    if training.expert_parallel > 1 or training.precision is Precision.FP8:
        return None
    quantized = _with_stage_3(training.with_lora(quantize=True), {})
    option = "QLoRA (--qlora of `finetune`, or training.lora.quantize: true)"
    if _fits(quantized, world_size, budget):
        return option
    sizes = _suggest_sizes(quantized, world_size, budget)
    return sizes and f"{option} and {sizes}"


def _suggest_sizes(training: Training, world_size: int, budget: MemoryBudget) -> str | None:
    """Name the smaller micro-batch and length with which a job would fit, if there are any."""

    def fits(samples: int, length: int) -> bool:
        sized = training.model_copy(update={"micro_batch_size": samples, "sequence_length": length})
        return _fits(sized, world_size, budget)

    samples = training.get_micro_batch_size()
    length = training.get_sequence_length()
    while samples > 1 and not fits(samples, length):
        samples //= 2
    while length > MIN_AUTO_SEQUENCE_LENGTH and not fits(samples, length):
        length //= 2
    if not fits(samples, length):
        return None
    changes = []
    if samples < training.get_micro_batch_size():
        changes.append(f"a microBatchSize of {samples}")
    if length < training.get_sequence_length():
        changes.append(f"a sequenceLength of {length}")
    return " and ".join(changes)


def find_model_size_error(training: Training, world_size: int) -> str | None:
    """Return an error message if an MoE model is too large to train without expert parallelism, otherwise None."""
    if training.expert_parallel != 1 or not training.model.get_preset():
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


def find_memory_error(training: Training, world_size: int, budget: MemoryBudget) -> str | None:
    """Return an error with remedies if the weights and the optimizer's state, whose sizes are exact, cannot fit."""
    if message := find_model_size_error(training, world_size):
        return message
    needed = budget.estimate(training, world_size)
    if not (exceeded := budget.describe_exceeded_limits(needed.weights + needed.optimizer, needed.on_host)):
        return None
    remedies = _suggest_remedies(training, world_size, budget)
    return f"training needs about {needed}, but each rank has only {exceeded}; {remedies}"


def find_memory_warning(training: Training, world_size: int, budget: MemoryBudget) -> str | None:
    """Return a warning with remedies if the estimate does not fit in the free memory, less the margin."""
    needed = budget.estimate(training, world_size)
    if not (exceeded := budget.subtract_margin().describe_exceeded_limits(needed.device, needed.on_host)):
        return None
    return (
        f"Training may run out of memory at world size {world_size}: it needs about {format_bytes(needed.device)} per"
        f" rank, and can safely use {exceeded}. If it fails, {_suggest_remedies(training, world_size, budget)}."
    )


def _regroup_batches(training: Training, micro_steps: int) -> Training:
    """Regroup the samples of each step and evaluation batch into `micro_steps` micro-batches, keeping the totals
    unchanged."""
    evaluation = training.eval.model_copy(update={"batches": training.eval.get_batches() * micro_steps})
    accumulation = training.accumulation.model_copy(update={"steps": micro_steps})
    changed = {"micro_batch_size": training.get_micro_steps() // micro_steps, "accumulation": accumulation}
    return training.model_copy(update={**changed, "eval": evaluation})


def _fits(training: Training, world_size: int, budget: MemoryBudget) -> bool:
    needed = budget.estimate(training, world_size)
    return not budget.subtract_margin().describe_exceeded_limits(needed.device, needed.on_host)


def uses_resident_engine(training: Training, full_world_size: int, *, is_fp16: bool) -> bool:
    """Return whether a job trains in plain PyTorch instead of with ZeRO-3.

    One rank has nothing to partition. But only DeepSpeed scales an fp16 loss, offloads, and applies its own settings.
    """
    return full_world_size == training.expert_parallel == 1 and not is_fp16 and training.deepspeed is None


def keeps_weights_gathered(training: Training, world_size: int) -> bool:
    """Return whether each rank holds all weights from one update to the next, instead of gathering each layer."""
    if training.zero().stage < 3:
        return True
    if _needs_partitioned_weights(training):
        return False
    # A single rank holds the frozen weights anyway, and without recomputation, autograd holds all of them.
    has_whole_model = training.lora is not None and world_size == 1
    return has_whole_model or training.activation_checkpointing is ActivationCheckpointing.DISABLED


def _needs_partitioned_weights(training: Training) -> bool:
    zero = training.zero()
    is_offloaded = zero.offload_param.device is not OffloadDevice.NONE
    is_requested = zero.stage3_param_persistence_threshold is not None or zero.zero_hpz_partition_size > 1
    return zero.stage == 3 and (is_offloaded or is_requested or training.expert_parallel > 1)


def _with_stage_3(training: Training, offloads: dict[str, dict[str, str]]) -> Training:
    """Return a copy of the training settings that uses ZeRO stage 3 with exactly the given offloads."""
    config = training.deepspeed.model_dump(exclude_none=True) if training.deepspeed else {}
    zero = {key: value for key, value in config.get("zero_optimization", {}).items() if "offload" not in key}
    deepspeed = {**config, "zero_optimization": {**zero, **offloads, "stage": 3}}
    return training.model_copy(update={"deepspeed": DeepSpeed.model_validate(deepspeed)})


def _format_zero_settings(training: Training, offloads: dict[str, dict[str, str]]) -> str:
    """Format the ZeRO settings that the user must change to get stage 3 with the given offloads."""
    stage = [] if training.zero().stage == 3 else ["stage: 3"]
    if not offloads:
        return ", ".join(stage or ["no offload"])
    target = ", ".join(f"{key}: {value}" for key, value in next(iter(offloads.values())).items())
    return ", ".join([*stage, f"{' and '.join(offloads)}: {{{target}}}"])
