"""Estimates the peak memory of a rank before training starts.

The estimate models ZeRO-3 with activation checkpointing of every layer. It excludes the internal buffers of collective
and vendor libraries.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING

from .deepspeed_config import OffloadDevice, Precision

if TYPE_CHECKING:
    from .spec import Training

BUCKET_ELEMENTS = 200_000_000
"""The default number of elements in ZeRO's gradient reduction and parameter prefetch buckets."""
MOST_WITHOUT_EXPERT_PARALLELISM = 30e9
"""The largest MoE parameter count allowed without expert parallelism. Above it, gathering a layer takes longer than
computing it."""
MASTER_BYTES = 12
"""The optimizer state per parameter in bytes: an fp32 master weight and two moments."""
GRADIENT_BYTES = 4
FILLED_BY_AUTO = 0.8
"""The fraction of device memory that `auto` sizes can use. The rest is reserved for library buffers and fragmentation."""
SHORTEST_SEQUENCE = 512
"""The shortest sequence length that is suggested, or selected by `auto`, to save memory."""
HOST, DISK = {"device": "cpu"}, {"device": "nvme", "nvme_path": "/cache"}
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
    """The bytes for this rank's weight partition, plus a full copy of the weights below ZeRO stage 3."""
    gradients: int
    optimizer: int
    buckets: int
    """The bytes for the two fp32 buffers in which gradients are collected and reduced."""
    gathered: int
    """The bytes for the unreduced gradients of the largest layer or the embedding, plus its gathered weights in stage 3."""
    activations: int
    """The bytes for the saved inputs of all layers, plus the activations of one layer or of the loss."""
    on_host: int
    """The bytes of weights, gradients and optimizer state that are offloaded to host memory. Gradients count twice,
    because accumulation and the optimizer use separate buffers."""
    on_disk: int

    @property
    def device(self) -> int:
        return sum(self._parts().values())

    def __str__(self) -> str:
        parts = (f"{name} {_gib(size)}" for name, size in self._parts().items())
        host = f"; on the host {_gib(self.on_host)}" if self.on_host else ""
        disk = f"; on disk {_gib(self.on_disk)}" if self.on_disk else ""
        return f"{_gib(self.device)} per rank ({', '.join(parts)}){host}{disk}"

    def _parts(self) -> dict[str, int]:
        return {field.name: getattr(self, field.name) for field in fields(self) if not field.name.startswith("on_")}


@dataclass(frozen=True, kw_only=True)
class Room:
    """The memory that is available to one rank, in bytes."""

    host: int
    """The rank's share of the container's memory in bytes, excluding the memory reserved for snapshots."""
    device: int | None = None
    """The accelerator memory in bytes, or None if the rank trains on the CPU."""

    @property
    def cpu(self) -> bool:
        return self.device is None

    def lacking(self, needed: Estimate) -> str:
        """Describe the memory limits that an estimate exceeds. Return an empty string if it fits."""
        if self.device is None:
            return _gib(self.host) if needed.device + needed.on_host > self.host else ""
        exceeded = []
        if needed.device > self.device:
            exceeded.append(f"{_gib(self.device)} of device memory")
        if needed.on_host > self.host:
            exceeded.append(f"{_gib(self.host)} of host memory")
        return " and ".join(exceeded)


def estimate(training: "Training", world_size: int, *, cpu: bool) -> Estimate:
    """Estimate the peak memory of one rank. The DeepSpeed overrides must already be applied to `training`."""
    model = training.model.outline(training.expert_parallel)
    full = training.precision is Precision.FP32 or (cpu and training.precision is Precision.AUTO)
    width = 4 if full else 2
    zero = training.deepspeed.zero_optimization if training.deepspeed else None
    weights_at = zero.offload_param.device if zero and zero.offload_param else OffloadDevice.NONE
    optimizer_at = zero.offload_optimizer.device if zero and zero.offload_optimizer else OffloadDevice.NONE
    gathers = _gathers(training)
    share = -(-model.parameters // world_size)
    weights = (share if gathers else share + model.parameters) * width
    gradients, optimizer = share * GRADIENT_BYTES, share * MASTER_BYTES
    bucket = min(
        int(zero.reduce_bucket_size) if zero and zero.reduce_bucket_size else BUCKET_ELEMENTS, model.parameters
    )
    ranks = training.rank_weights or (1,)
    tokens = max(divided(training.samples_at_once() * len(ranks), ranks)) * training.tokens_of_sample()
    embedding = model.vocabulary_size * model.hidden_size
    mask = tokens * training.tokens_of_sample() * (1 + width)  # The document attention mask.
    layer = 2 * width * (model.layer_parameters + tokens * model.layer_outputs)
    loss = 2 * width * embedding + tokens * model.vocabulary_size * (width + 3 * 4)  # Logits and 3 fp32 copies.
    within = tokens * model.layer_outputs * 2 * width if layer > loss else loss - 2 * width * embedding
    return Estimate(
        weights=weights * (weights_at is OffloadDevice.NONE),
        gradients=gradients * (optimizer_at is OffloadDevice.NONE),
        optimizer=optimizer * (optimizer_at is OffloadDevice.NONE),
        buckets=(bucket + max(bucket, model.largest_weight)) * GRADIENT_BYTES,
        gathered=(1 + gathers) * width * (model.layer_parameters if layer > loss else embedding),
        activations=tokens * model.layers * model.hidden_size * width + within + mask,
        on_host=weights * (weights_at is not OffloadDevice.NONE)  # NVMe offload also stages weights on the host.
        + (optimizer + gradients) * (optimizer_at is OffloadDevice.CPU)
        + gradients * (optimizer_at is not OffloadDevice.NONE),
        on_disk=weights * (weights_at is OffloadDevice.NVME)
        + (optimizer + gradients) * (optimizer_at is OffloadDevice.NVME),
    )


def divided(total: int, weights: Sequence[int]) -> tuple[int, ...]:
    """Split samples across ranks in proportion to their weights, by the largest remainder method. Each rank gets at least
    one."""
    few: set[int] = set()
    """The ranks whose proportional share is less than one sample."""
    while True:
        others = [rank for rank in range(len(weights)) if rank not in few]
        rest, whole = total - len(few), sum(weights[rank] for rank in others)
        less = {rank for rank in others if rest * weights[rank] < whole}
        if not less:
            break
        few |= less
    found = [1 if rank in few else rest * weight // whole for rank, weight in enumerate(weights)]
    others.sort(key=lambda rank: (-(rest * weights[rank] % whole), rank))
    for rank in others[: total - sum(found)]:
        found[rank] += 1
    return tuple(found)


def fitted(training: "Training", world_size: int, room: Room, longest: int) -> "Training":
    """Replace `auto` sequence length and micro-batch size with the largest values that fit in memory.

    `longest` is the longest sequence, in tokens, that the data can provide.
    """
    computing = room.host if room.device is None else room.device
    usable = replace(room, **{"host" if room.cpu else "device": int(FILLED_BY_AUTO * computing)})
    if training.sequence_length == "auto":
        lengths = _lengths(min(longest, training.model.longest_sequence()))
        training = _first(
            [training.model_copy(update={"sequence_length": length}) for length in lengths], world_size, usable
        )
    if training.micro_batch_size == "auto":
        samples = training.micro_steps()
        divisors = (number for number in range(1, samples + 1) if samples % number == 0)
        training = _first([_merged(training, micro_steps) for micro_steps in divisors], world_size, usable)
    return training


def _lengths(most: int) -> Iterator[int]:
    """Yield candidate sequence lengths as descending powers of two. Only the first can be below the usual minimum."""
    length = 1 << max(most, 1).bit_length() - 1
    yield length
    while length > SHORTEST_SEQUENCE:
        length //= 2
        yield length


def _first(candidates: Sequence["Training"], world_size: int, room: Room) -> "Training":
    """Return the first configuration that fits in memory, or the last (smallest) one if none fits."""
    return next((one for one in candidates if _fits(one, world_size, room)), candidates[-1])


def remedies(training: "Training", world_size: int, room: Room) -> list[str]:
    """Suggest alternative configuration changes, each of which would make training fit in memory."""

    def sized(samples: int, length: int) -> "Training":
        return training.model_copy(update={"micro_batch_size": samples, "sequence_length": length})

    found = []
    samples, length = training.samples_at_once(), training.tokens_of_sample()
    while samples > 1 and not _fits(sized(samples, length), world_size, room):
        samples //= 2
    while length > SHORTEST_SEQUENCE and not _fits(sized(samples, length), world_size, room):
        length //= 2
    if _fits(sized(samples, length), world_size, room):
        shorter = f" and a sequenceLength of {length}" if length < training.tokens_of_sample() else ""
        found.append(f"a microBatchSize of {samples}{shorter}")
    for offloads in OFFLOADS[:1] if room.cpu else OFFLOADS:  # CPU training has no separate memory to offload to.
        if _fits(_at_stage_3(training, offloads), world_size, room):
            found.append(f"{_written(training, offloads)} in training.deepspeed.zero_optimization")
            break
    ranks = world_size
    while ranks < 4096 * 64 and not _fits(training, ranks, room):
        ranks *= 2
    if _fits(training, ranks, room):
        found.append(f"{ranks} ranks instead of {world_size}")
    return found


def too_large(training: "Training", world_size: int) -> str | None:
    """Return an error message if an MoE model is too large to train without expert parallelism, otherwise None."""
    model, whole = training.model.outline(), training.expert_parallel == 1 and training.model.config is None
    if not whole or model.parameters <= MOST_WITHOUT_EXPERT_PARALLELISM:
        return None
    return (
        f"training.model has {model.parameters / 1e9:.0f} billion parameters: above"
        f" {MOST_WITHOUT_EXPERT_PARALLELISM / 1e9:.0f} billion, it needs expert parallelism. Every rank would gather"
        f" {_gib(2 * model.layer_parameters)} for one layer and need about {estimate(training, world_size, cpu=False)}; set"
        " training.expertParallel, for example to 8, or choose fewer layers or experts"
    )


def problem(training: "Training", world_size: int, room: Room) -> str | None:
    """Return an error message with suggested fixes if training does not fit in memory, otherwise None."""
    if sentence := too_large(training, world_size):
        return sentence
    needed = estimate(training, world_size, cpu=room.cpu)
    if not (lacking := room.lacking(needed)):
        return None
    others = " or ".join(remedies(training, world_size, room))
    remedy = f"it would fit with {others}" if others else "choose a smaller model, or more ranks with more memory"
    return f"training needs about {needed}, but each rank has only {lacking}; {remedy}"


def _merged(training: "Training", micro_steps: int) -> "Training":
    """Regroup the samples of each step and evaluation batch into `micro_steps` micro-batches, keeping the totals
    unchanged."""
    evaluation = training.eval.model_copy(update={"batches": training.eval.batches * micro_steps})
    changed = {"micro_batch_size": training.micro_steps() // micro_steps, "gradient_accumulation": micro_steps}
    return training.model_copy(update={**changed, "eval": evaluation})


def _fits(training: "Training", world_size: int, room: Room) -> bool:
    return not room.lacking(estimate(training, world_size, cpu=room.cpu))


def _gathers(training: "Training") -> bool:
    """Return whether the weights are partitioned across ranks and gathered on demand (ZeRO stage 3)."""
    zero = training.deepspeed.zero_optimization if training.deepspeed else None
    return zero is None or zero.stage == 3


def _at_stage_3(training: "Training", offloads: dict[str, dict[str, str]]) -> "Training":
    """Return a copy of the training settings that uses ZeRO stage 3 with exactly the given offloads."""
    given = training.deepspeed.model_dump(exclude_none=True) if training.deepspeed else {}
    kept = {key: value for key, value in given.get("zero_optimization", {}).items() if not key.startswith("offload_")}
    deepspeed = {**given, "zero_optimization": {**kept, **offloads, "stage": 3}}
    return type(training).model_validate({**training.model_dump(exclude_none=True), "deepspeed": deepspeed})


def _written(training: "Training", offloads: dict[str, dict[str, str]]) -> str:
    """Format the ZeRO settings that the user must change to get stage 3 with the given offloads."""
    stage = [] if _gathers(training) else ["stage: 3"]
    if not offloads:
        return ", ".join(stage or ["no offload"])
    place = ", ".join(f"{key}: {value}" for key, value in next(iter(offloads.values())).items())
    return ", ".join([*stage, f"{' and '.join(offloads)}: {{{place}}}"])


def _gib(size: int) -> str:
    if size < GIB / 10:
        return f"{size / 2**20:.0f} MiB"
    return f"{size / GIB:.2f} GiB" if size < 100 * GIB else f"{size / GIB:,.0f} GiB"
