"""Records a digest of the training state at each save, and compares it before the first update after a restart.

A digest has one entry for each optimizer: a checksum and a few values of each trainable tensor, the same values from before the
run's first update, a summary of the optimizer's state, and the learning rates. The checksums prove a match. The values tell a
tensor that was never loaded, or that is from another run, from one that was rounded, quantized or averaged.

Lifecycle
---------
1. At each save, `StateTracker.begin_save` reads the state, and `describe_save` returns it as text. The agent stores that text
   with the checkpoint.
2. After a restart, a new `StateTracker` gets the text. Before each optimizer's first update, `begin_update` reads the state
   again, and `compare` gives the verdict. The second update shows whether the learning rate schedule has started again.

Invariants
----------
- Only this rank's own part of a tensor is read, so there is no collective. Nothing is read in an ordinary step.
- A mismatch needs positive evidence. Any difference that a correct program could have leaves the state unknown.
"""

from __future__ import annotations

import base64
import gc
import json
import math
import sys
import threading
import zlib
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from ciuic.ipc.checkpoint_directory import Comparison
from ciuic.protocol.records import StateVerdict

from .patching import is_capturing

MAX_OPTIMIZERS, MAX_TENSORS, MAX_NAMES = 8, 2048, 3
MIN_SAMPLES, SAMPLES_PER_OPTIMIZER = 8, 2048
ROUNDING = 2**-8
"""Saving a value in bfloat16 or float16 changes it by at most this fraction."""
RATE_TOLERANCE = 0.05
"""Many loops save before they set the learning rate of the next step."""
MIN_SAVED_FRACTION = 0.1
"""A file with fewer elements than this fraction of the weights is no reason to read them all."""
_HORIZONS = ("T_max", "milestones", "_milestones", "total_iters", "total_steps")
"""A scheduler with one of these attributes follows a course that depends on its position."""
_REMAINING = Comparison(
    StateVerdict.UNKNOWN, "Not every optimizer that was saved has been found with the same tensors."
)

Sample = Sequence[float]


@dataclass(frozen=True)
class OptimizerDigest:
    """The state of one optimizer and its weights on this rank."""

    layout: int
    """Identifies the kind of the optimizer and the shapes of its tensors on this rank."""
    samples: list[str]
    """A few evenly spaced values of each tensor, in Base64."""
    checksum: int
    state_checksum: int
    is_fresh: bool
    """Whether the optimizer's state is known to be empty or zero."""
    step: float
    """The optimizer's own count of its updates, or 0 if it has none."""
    rates: list[float]
    position: int
    """The number of steps that its scheduler has taken, or -1 without one."""
    horizon: str
    """The scheduler's settings that are named in `_HORIZONS`."""
    initial_samples: list[str] = field(default_factory=list)
    """The samples from before the run's first update."""
    initial_rates: list[list[float]] = field(default_factory=list)
    """The learning rates of the run's first two updates."""
    is_exact: bool = False
    """Whether the save is known to hold the trained weights themselves, and no average or older copy of them."""


# --- Comparing ---


def find_wrong_tensors(saved: OptimizerDigest, current: OptimizerDigest) -> tuple[list[int], str]:
    """Return the indexes of the tensors that provably have diverged or have not been restored, and what is wrong with them."""
    diverged = []
    for index, (text, initial_text) in enumerate(zip(current.samples, saved.initial_samples)):
        if _has_nan(text) and not _has_nan(initial_text):
            diverged.append(index)
    if diverged:
        return diverged, "NaN values"
    known = set(saved.samples)  # A script that collects its parameters in a set gets another order after each start.
    stale, unrelated, changed = [], [], []  # A stale tensor has its initial values.
    distance = training_distance = 0.0
    has_restored_tensor = False
    for index, texts in enumerate(zip(current.samples, saved.samples, saved.initial_samples)):
        now, then, initial = map(_unpack, texts)
        if current.samples[index] in known:
            has_restored_tensor |= then != initial
            continue
        lost = [(value, first) for value, last, first in zip(now, then, initial) if _differs(value, last)]
        if not lost:
            continue
        error, moved, size = math.dist(now, then), math.dist(initial, then), math.hypot(*then)
        distance, training_distance = distance + error, training_distance + moved
        # Quantization changes a tensor by less than its size, and an average stays near the path of the training.
        limit = size / 2 if saved.is_exact else max(size, 2 * moved)
        if all(value == first for value, first in lost):
            stale.append(index)
        elif error > limit and len(now) >= MIN_SAMPLES:
            unrelated.append(index)
        else:
            changed.append(index)

    is_other_model = (changed or unrelated) and not has_restored_tensor and distance > training_distance / 10
    if saved.is_exact and is_other_model:
        return sorted(stale + unrelated + changed), "other values than the saved ones"
    if unrelated:
        return unrelated, "values that are unrelated to the saved ones"
    if changed and not saved.is_exact:
        return [], ""  # Among tensors that a lossy format or an average has changed, some may look stale by chance.
    return stale, "the initial values instead of the saved ones"


def _has_nan(text: str) -> bool:
    return any(map(math.isnan, _unpack(text)))


def _differs(value: float, saved: float) -> bool:
    return abs(value - saved) > ROUNDING * abs(saved) + 1e-7


def _are_close(rates: Sample, others: Sample) -> bool:
    return len(rates) == len(others) and all(math.isclose(*pair, rel_tol=RATE_TOLERANCE) for pair in zip(rates, others))


def compare(saved: OptimizerDigest, current: OptimizerDigest, *, has_stage: bool) -> tuple[Comparison, list[int]]:
    """Judge the state before an optimizer's first update. Also returns the tensors that the cause refers to."""
    wrong, problem = find_wrong_tensors(saved, current)
    if current.step > 1 and current.step != saved.step:
        return Comparison(StateVerdict.UNKNOWN, "The optimizer is at another step than when it was saved."), []
    if current.is_fresh and not has_stage:  # The script may have gone on to its next phase or fold.
        if not any(_are_close(current.rates, rates) for rates in (saved.rates, *saved.initial_rates)):
            return Comparison(StateVerdict.UNKNOWN, "A new optimizer trains with another learning rate."), []
        trained_samples = set(saved.samples) - set(saved.initial_samples)
        if wrong and trained_samples.isdisjoint(current.samples):
            return Comparison(StateVerdict.SUSPECT, f"A new optimizer trains weights with {problem}"), wrong
    if wrong:
        return Comparison(StateVerdict.MISMATCH, f"The weights have {problem}"), wrong
    return _compare_optimizers(saved, current), []


def _compare_optimizers(saved: OptimizerDigest, current: OptimizerDigest) -> Comparison:
    """Judge the rest of the state, once no tensor is known to be wrong."""
    if current.is_fresh and not saved.is_fresh:
        return Comparison(StateVerdict.MISMATCH, "The optimizer has lost its state, such as its momentum.")
    has_same_schedule = saved.horizon and saved.horizon == current.horizon
    if has_same_schedule and current.position == 0 and saved.position > 1:
        return describe_reset_schedule(saved)
    for subject, is_equal in (
        ("weights", current.checksum == saved.checksum),
        ("optimizer's state", current.state_checksum == saved.state_checksum),
        ("learning rate", _are_close(current.rates, saved.rates) and current.position >= saved.position - 1),
    ):
        if not is_equal:
            cause = f"The {subject} did not match exactly. A correct script can cause that, so it is no error."
            return Comparison(StateVerdict.UNKNOWN, cause)
    return Comparison(StateVerdict.MATCH)


def has_reset_schedule(saved: OptimizerDigest, rates: Sequence[Sample], position: int) -> bool:
    """Judge the rates of the first two updates. The first one comes from the optimizer's state, if that was loaded."""
    if len(saved.initial_rates) < 2 or rates[1] != saved.initial_rates[1] or _are_close(rates[1], saved.rates):
        return False
    if position >= 0:
        return position <= 2 < saved.position
    return rates[0] == saved.initial_rates[0] and saved.rates not in saved.initial_rates


def describe_reset_schedule(saved: OptimizerDigest) -> Comparison:
    rate = max(saved.rates, default=0)
    return Comparison(
        StateVerdict.MISMATCH, f"The learning rate schedule has started again. It had reached {rate:.3g}."
    )


# --- Reading tensors ---


def _unpack(text: str) -> Sample:
    return array("f", base64.b64decode(text))


def _get_local_part(tensor: Any) -> Any:
    """Return this rank's elements of a tensor, or None if they are offloaded or have a format of their own."""
    torch: Any = sys.modules["torch"]
    shard = getattr(tensor, "ds_tensor", None)  # ZeRO-3 keeps its partition there.
    if shard is None:
        shard = getattr(tensor, "_local_tensor", tensor)
    if type(shard).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return None  # Such a subclass may support no operator at all.
    local = shard.detach()
    if type(local) is not torch.Tensor or local.layout != torch.strided or local.device.type in ("meta", "xla"):
        return None
    is_freed = local.untyped_storage().nbytes() < local.numel() * local.element_size()
    return None if is_freed or local.is_complex() else local


def _read_sample(local: Any, count: int) -> str:
    stride = max(1, local.numel() // count) | 1  # An even stride would often stay in one column.
    return base64.b64encode(array("f", local.reshape(-1)[::stride][:count].float().tolist())).decode()


def _add_bits(local: Any) -> int:
    """Return a sum over all elements that is the same on every device. With an equal type, no copy is needed."""
    torch: Any = sys.modules["torch"]
    kind = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[local.element_size()]
    return int(local.view(kind).sum(dtype=kind))


def _list_tensors(value: object, depth: int = 0) -> Iterator[Any]:
    torch: Any = sys.modules["torch"]
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, torch.nn.Module):
        yield from value.parameters()
    elif isinstance(value, Mapping):
        yield from _list_tensors(list(value.values()), depth)
    elif isinstance(value, (list, tuple)) and depth < 8:
        for item in value:
            yield from _list_tensors(item, depth + 1)


def _read_samples(value: object, shape: object) -> set[str]:
    parts = map(_get_local_part, _list_tensors(value))
    return {_read_sample(local, 32 * MIN_SAMPLES) for local in parts if local is not None and local.shape == shape}


def _combine(values: Sequence[object]) -> int:
    return zlib.crc32(repr(sorted(map(repr, values))).encode())


def _read_rates(optimizer: Any) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def _unwrap(optimizer: Any) -> Any:
    """Return the optimizer below the wrappers of Accelerate, DeepSpeed and Lightning."""
    for _ in range(8):
        optimizer = getattr(optimizer, "optimizer", None) or optimizer
    return optimizer


def _has_two_sets_of_weights(optimizer: Any) -> bool:
    """Return whether an optimizer is schedule-free, and so exchanges the weights between training and saving."""
    has_flag = any("train_mode" in group for group in optimizer.param_groups)
    return has_flag or hasattr(optimizer, "eval") or any("z" in state for state in optimizer.state.values())


def _name_tensors(tensors: Sequence[Any]) -> str:
    """Return the names of tensors by searching all objects for their model. This is slow, but only follows a mismatch."""
    module_class, names = sys.modules["torch"].nn.Module, dict[int, str]()
    inner: set[int] = set()
    modules = [item for item in gc.get_objects() if issubclass(type(item), module_class) and "_modules" in vars(item)]
    for module in modules:
        inner.update(map(id, module.children()))
    for module in modules:
        if id(module) not in inner:
            names.update((id(tensor), name) for name, tensor in module.named_parameters())
    shown = [names.get(id(tensor)) or f"a tensor of shape {list(tensor.shape)}" for tensor in tensors[:MAX_NAMES]]
    if len(tensors) > MAX_NAMES:
        return f"{', '.join(shown)} and {len(tensors) - MAX_NAMES} more"
    return ", ".join(shown)


# --- Following the optimizers of a process ---


@dataclass
class _Run:
    """The initial weights, first learning rates and restored digest of one optimizer."""

    initial_samples: list[str]
    initial_rates: list[list[float]]
    rates: list[list[float]] = field(default_factory=list)
    """The learning rates of the first two updates in this process."""
    saved: OptimizerDigest | None = None


class StateTracker:
    """The optimizers of one training stage, or of a script without stages."""

    def __init__(self, saved: str = "", *, has_stage: bool = False) -> None:
        """`saved` is this rank's digest from the restored checkpoint."""
        self._saved_text, self._has_stage = saved, has_stage
        self._saved: list[OptimizerDigest] = []
        """The restored digests that no optimizer has been compared with yet."""
        self._runs: WeakKeyDictionary[Any, _Run] = WeakKeyDictionary()
        self._models: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
        """The models of engines, which give their optimizer flat copies of the weights."""
        self._comparisons: list[Comparison] = []
        self._optimizer_count = self._thread = 0
        self._was_load_intact = False
        self._taken: WeakKeyDictionary[Any, OptimizerDigest] = WeakKeyDictionary()
        """The digests of the save that has begun last."""
        self._holds_weights = self._holds_copy = self._has_updated = False
        self.may_mismatch = False
        """Whether the checkpoint was loaded with the world size of its save. Otherwise only a match means anything."""
        self.saves_exactly = False
        """Whether a framework is known to save the trained weights themselves."""

    @property
    def is_waiting(self) -> bool:
        """Whether a part of the restored state has yet to be compared."""
        return bool(self._saved_text or self._saved)

    def use_model(self, optimizer: Any, model: Any) -> None:
        self._models[_unwrap(optimizer)] = ref(model)

    def _list_weights(self, optimizer: Any) -> list[Any]:
        holder = [group["params"] for group in optimizer.param_groups]
        if optimizer in self._models:
            holder = [tensor for tensor in _list_tensors(self._models[optimizer]()) if tensor.requires_grad]
        weights = list(_list_tensors(holder))
        return weights[:: len(weights) // MAX_TENSORS + 1]

    def _read_schedule(self, optimizer: Any) -> tuple[int, str]:
        """Return the `position` and the `horizon` of an optimizer's schedulers."""
        own = [item for item in schedulers if _unwrap(getattr(item, "optimizer", None)) is optimizer]
        horizons = sorted(repr(vars(item)[name]) for item in own for name in _HORIZONS if name in vars(item))
        return max((int(getattr(item, "last_epoch", -1)) for item in own), default=-1), "".join(horizons)

    def _read(self, optimizer: Any) -> OptimizerDigest | None:
        """Return the digest of an optimizer's current state, or None if this rank cannot read its weights."""
        weights = list(map(_get_local_part, self._list_weights(optimizer)))
        if any(local is None for local in weights) or not any(local.numel() for local in weights):
            return None
        count = max(MIN_SAMPLES, SAMPLES_PER_OPTIMIZER // len(weights))
        state = [_get_local_part(tensor) for tensor in _list_tensors(optimizer.state) if tensor.dim()]
        state_samples = [_read_sample(local, count) for local in state if local is not None and local.numel()]
        is_zero = len(state_samples) == len(state) and not any(any(_unpack(text)) for text in state_samples)
        steps = (item.get("step", 0) for item in optimizer.state.values() if isinstance(item, Mapping))
        position, horizon = self._read_schedule(optimizer)
        return OptimizerDigest(
            layout=zlib.crc32(repr((type(optimizer).__name__, [tuple(local.shape) for local in weights])).encode()),
            samples=[_read_sample(local, count) for local in weights],
            checksum=_combine(list(map(_add_bits, weights))),
            state_checksum=_combine([] if is_zero else state_samples),
            is_fresh=is_zero and not any(local.any() for local in state),
            step=max(map(float, steps), default=0),
            rates=_read_rates(optimizer),
            position=position,
            horizon=horizon,
        )

    def _list_candidates(self, current: OptimizerDigest | None) -> list[OptimizerDigest]:
        """Return the restored digests of optimizers with the same kind and shapes."""
        text, self._saved_text = self._saved_text, ""
        if text:
            self._saved = [OptimizerDigest(**entry) for entry in json.loads(text)]
        return [saved for saved in self._saved if current is not None and saved.layout == current.layout]

    # --- After a restart ---

    def check_load(self, optimizer: Any) -> None:
        """Note whether the framework has restored the weights, before the script's callbacks can change them."""
        if self._saved_text and (current := self._read(_unwrap(optimizer))) is not None:
            candidates = self._list_candidates(current)
            self._was_load_intact = any(not find_wrong_tensors(saved, current)[0] for saved in candidates)

    def begin_update(self, optimizer: Any, model: Any = None) -> Comparison | None:
        """Call this before each update. Returns the verdict on the restored state whenever there is news.

        An engine passes its model. The calls of the optimizer within its step, one for each partition, are then ignored.
        """
        self._has_updated = True
        if model is not None:
            self.use_model(optimizer, model)
            optimizer = _unwrap(optimizer)
        elif optimizer in self._models:
            return None
        run = self._runs.get(optimizer)
        if (run is not None and len(run.rates) == 2) or self._optimizer_count > MAX_OPTIMIZERS:
            return None
        if is_capturing():
            return None
        if run is None:
            return self._begin_run(optimizer)
        run.rates.append(_read_rates(optimizer))  # This is the second update.
        if run.saved is None or not has_reset_schedule(run.saved, run.rates, self._read_schedule(optimizer)[0]):
            return None
        return self._conclude(describe_reset_schedule(run.saved))

    def _begin_run(self, optimizer: Any) -> Comparison | None:
        """Read an optimizer's state before its first update, and compare it with the restored digest that fits best."""
        self._optimizer_count, self._thread = self._optimizer_count + 1, threading.get_ident()
        run = self._runs[optimizer] = _Run([], [], [[], []])  # After an error, this optimizer is left alone.
        current = self._read(optimizer)
        candidates = self._list_candidates(current)
        if current is not None:
            run.initial_samples = current.samples
            run.initial_rates = run.rates = [current.rates]  # Both get the rates of the second update.
        if current is None or not candidates:
            return self._conclude() if self._saved else None
        results = [(*compare(saved, current, has_stage=self._has_stage), saved) for saved in candidates]
        comparison, wrong, saved = min(results, key=lambda result: result[0].verdict)
        if comparison.verdict is not StateVerdict.MATCH and not self.may_mismatch:
            return self._conclude()
        self._saved.remove(saved)
        self._saved = [replace(other, is_exact=False) for other in self._saved]  # They may share weights with this one.
        if not wrong:
            run.initial_samples, run.initial_rates = saved.initial_samples, saved.initial_rates
            if self.may_mismatch:
                run.saved = saved
            return self._conclude(comparison)
        weights = self._list_weights(optimizer)
        cause = f"{comparison.cause}: {_name_tensors([weights[index] for index in wrong])}."
        if self._was_load_intact:
            return self._conclude(Comparison(StateVerdict.SUSPECT, f"The script has changed what was loaded. {cause}"))
        return self._conclude(Comparison(comparison.verdict, cause, has_wrong_weights=True))

    def _conclude(self, *comparisons: Comparison) -> Comparison:
        """Add comparisons, and return the worst one so far. While a digest is left, the state is not known to match."""
        self._comparisons += comparisons
        remaining = [_REMAINING] if self._saved else []
        return max(self._comparisons + remaining, key=lambda item: item.verdict)

    # --- At a save ---

    def is_training_state(self, content: object) -> bool:
        """Return whether an object is large enough to hold the weights that this process trains."""
        size = sum(tensor.numel() for optimizer in list(self._runs) for tensor in self._list_weights(optimizer))
        saved_size = sum(math.prod(tensor.shape) for tensor in _list_tensors(content))
        return bool(0 < MIN_SAVED_FRACTION * size <= saved_size)

    def begin_save(self, content: object = None) -> None:
        """Read the state, unless `content` is known and too small to be a checkpoint."""
        if self._has_updated:
            self._taken.clear()
            self._holds_weights = self._holds_copy = self._has_updated = False
        if threading.get_ident() != self._thread or self._optimizer_count > MAX_OPTIMIZERS:
            return  # Another thread saves an older copy, while the training continues.
        if content is not None and not self.is_training_state(content):
            return
        self._saved = []
        earlier, taken = dict(self._taken), {}
        self._taken.clear()
        for optimizer, run in self._runs.items():
            digest = self._read(optimizer)
            if digest is None or len(digest.samples) != len(run.initial_samples):
                return
            self._holds_copy |= _has_two_sets_of_weights(optimizer)
            self._holds_copy |= optimizer in earlier and earlier[optimizer].checksum != digest.checksum
            taken[optimizer] = replace(digest, initial_samples=run.initial_samples, initial_rates=run.initial_rates)
        self._taken.update(taken)

    def inspect_file(self, content: object) -> None:
        """Find out whether a file of the save has the trained weights, or another version of them, by the largest one."""
        is_item = next(_list_tensors(content), content) is content  # A sharded save writes thousands of single values.
        if is_item or self._has_updated or threading.get_ident() != self._thread:
            return
        for optimizer in self._taken:
            largest = max(map(_get_local_part, self._list_weights(optimizer)), key=lambda local: local.numel())
            found = _read_samples(content, largest.shape)
            live = _read_samples([[self._list_weights(item), item.state] for item in self._taken], largest.shape)
            self._holds_weights |= not found.isdisjoint(_read_samples(largest, largest.shape))
            self._holds_copy |= not found <= live

    def describe_save(self) -> str:
        """Return the digest of the save that has begun last, or "" if it has none."""
        is_exact = (self.saves_exactly or self._holds_weights) and not self._holds_copy
        entries = [vars(replace(digest, is_exact=is_exact)) for digest in self._taken.values()]
        return json.dumps(entries) if entries else ""


schedulers: WeakSet[Any] = WeakSet()
"""The learning rate schedulers of PyTorch that the process has created."""
