"""Records a digest of the training state at each save, and compares it before the first update after a restart.

A digest has one entry for each optimizer. It covers every element of the weights and of the optimizer's state, which
parameters are frozen, and the learning rates. Only equal digests are a match. A few signs of each tensor then tell one
that was never loaded from one that was rounded, quantized or clipped, because those operations reverse no sign.

Lifecycle
---------
1. At each save, `StateTracker.begin_save` reads the state, and `describe_save` returns it as text. The agent stores
   that text with the checkpoint.
2. After a restart, a new `StateTracker` gets the text. Before each optimizer's first update, `begin_update` reads the
   state again, and `compare` gives the verdict. The second update shows whether the learning rate schedule has started
   again.

Invariants
----------
- Only this rank's own part of a tensor is read, so there is no collective. An ordinary step reads only `requires_grad`.
- A mismatch needs positive evidence. Any difference that a correct program could have leaves the state unknown.
"""

from __future__ import annotations

import gc
import hashlib
import json
import math
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from ciuic.ipc.checkpoint_directory import Comparison
from ciuic.protocol.records import StateVerdict
from ciuic.tensor_digest import Segment, compute_digest

from ..patching import is_capturing

MAX_OPTIMIZERS = 8
MAX_TENSORS = 1024
MAX_NAMES = 3
MIN_SIGNS = 32
MAX_SIGNS = 64
RATE_TOLERANCE = 0.05
"""Many loops save before they set the learning rate of the next step."""
MIN_SAVED_FRACTION = 0.1
"""A file with fewer elements than this fraction of the weights is no reason to read them all."""
_HORIZONS = ("T_max", "milestones", "_milestones", "total_iters", "total_steps")
"""A scheduler with one of these attributes follows a course that depends on its position."""
_REMAINING = Comparison(
    StateVerdict.UNKNOWN, "Not every optimizer that was saved has been found with the same tensors."
)


class TensorDigest(NamedTuple):
    weight: int
    state: int
    signs: str
    """One of `+`, `-`, `0` and `n` (NaN) for each of a few evenly spaced elements."""


@dataclass(frozen=True)
class OptimizerDigest:
    """The state of one optimizer and its weights on this rank. Tensors are identified by their index."""

    layout: str
    """Identifies the kind of the optimizer and the shapes of its tensors on this rank."""
    total: str
    """Covers all weights and their state in order. It is empty if a part of the state cannot be read."""
    tensors: dict[int, TensorDigest]
    """At most `MAX_TENSORS` entries, which explain a difference."""
    frozen: list[int]
    is_fresh: bool
    """Whether the optimizer's state is known to be empty or zero."""
    step: float
    """The optimizer's own count of its updates, or 0 if it has none."""
    rates: list[float]
    position: int
    """The number of steps that its scheduler has taken, or -1 without one."""
    horizon: str
    """The scheduler's settings that are named in `_HORIZONS`."""
    initial_tensors: dict[int, TensorDigest]
    """The tensors before the run's first update."""
    initial_frozen: list[int] | None
    """The frozen tensors of the run's first update, or None if the script switches tensors back and forth."""
    initial_rates: list[list[float]]
    """The learning rates of the run's first two updates."""


def _parse_digest(entry: dict[str, Any]) -> OptimizerDigest:
    for name in ("tensors", "initial_tensors"):
        entry[name] = {int(index): TensorDigest(*values) for index, values in entry[name].items()}
    return OptimizerDigest(**entry)


# --- Comparing ---


def find_wrong_tensors(saved: OptimizerDigest, current: OptimizerDigest) -> tuple[list[int], str]:
    """Return the indexes of the tensors that provably have diverged or have not been restored, and what is wrong with
    them."""
    diverged = []
    stale = []
    replaced = []
    similar = []
    certain = []
    known = set(saved.tensors.values())  # A script that collects its parameters in a set changes their order.
    for index, now in current.tensors.items():
        then = saved.tensors[index]
        initial = saved.initial_tensors.get(index)
        if initial is None:  # The optimizer has gained it. DDP does not average its gradients, so the ranks may differ.
            continue
        if "n" in now.signs and "n" not in initial.signs:
            diverged.append(index)
        if now.weight == then.weight or now in known:
            continue
        reversed_signs = sum(one + other in ("+-", "-+") for one, other in zip(now.signs, then.signs))
        trained_signs = sum(one != other for one, other in zip(initial.signs, then.signs))
        if now.weight == initial.weight:
            stale.append(index)
            if reversed_signs:  # Otherwise rounding may have undone the training.
                certain.append(index)
        elif reversed_signs > max(len(now.signs), MIN_SIGNS) / 4:
            replaced.append(index)
            if reversed_signs > 3 * trained_signs:  # An average stays near the path of the training.
                certain.append(index)
        else:
            similar.append(len(now.signs))
    if diverged:
        return diverged, "NaN values"
    # A changed but similar tensor shows a lossy save. Beside a replaced one, a small tensor may be similar by chance.
    is_lossy = max(similar, default=0) >= (MIN_SIGNS if replaced else 1)
    problem = "other values than the saved ones" if replaced else "the initial values instead of the saved ones"
    return certain if is_lossy else sorted(stale + replaced), problem


def _list_values(tensors: Mapping[int, TensorDigest]) -> set[int]:
    return {tensor.weight for tensor in tensors.values()}


def _are_close(rates: Sequence[float], others: Sequence[float]) -> bool:
    return len(rates) == len(others) and all(math.isclose(*pair, rel_tol=RATE_TOLERANCE) for pair in zip(rates, others))


def compare(saved: OptimizerDigest, current: OptimizerDigest, *, has_stage: bool) -> tuple[Comparison, list[int]]:
    """Judge the state before an optimizer's first update. Also returns the tensors that the cause refers to."""
    wrong, problem = find_wrong_tensors(saved, current)
    if current.step > 1 and current.step != saved.step:
        return Comparison(StateVerdict.UNKNOWN, "The optimizer is at another step than when it was saved."), []
    if current.is_fresh and not has_stage:  # The script may have gone on to its next phase or fold.
        if not any(_are_close(current.rates, rates) for rates in (saved.rates, *saved.initial_rates)):
            return Comparison(StateVerdict.UNKNOWN, "A new optimizer trains with another learning rate."), []
        trained = _list_values(saved.tensors) - _list_values(saved.initial_tensors)
        if wrong and trained.isdisjoint(_list_values(current.tensors)):
            return Comparison(
                StateVerdict.SUSPECT, f"A new optimizer trains weights with {problem}", has_wrong_weights=True
            ), wrong
    if wrong:
        if _list_values(saved.tensors) == _list_values(current.tensors) and saved.tensors != current.tensors:
            problem = "been exchanged, or the optimizer lists them in another order"
        return Comparison(StateVerdict.MISMATCH, f"The weights have {problem}", has_wrong_weights=True), wrong
    comparison = _compare_optimizers(saved, current)
    if comparison.verdict is StateVerdict.UNKNOWN and saved.initial_frozen is not None:
        # The script may make a new change right after the save, so only a return to the initial setting counts.
        frozen = set(saved.frozen)
        if reverted := (frozen ^ set(current.frozen)) & (frozen ^ set(saved.initial_frozen)):
            change = "trainable at the save are frozen" if reverted - frozen else "frozen at the save are trainable"
            cause = f"Parameters that were {change} again, because a checkpoint does not store requires_grad"
            return Comparison(StateVerdict.SUSPECT, cause), sorted(reverted - frozen or reverted)
    return comparison, []


def _compare_optimizers(saved: OptimizerDigest, current: OptimizerDigest) -> Comparison:
    """Judge the rest of the state, once no tensor is known to be wrong."""
    if current.is_fresh and not saved.is_fresh:
        return Comparison(StateVerdict.MISMATCH, "The optimizer has lost its state, such as its momentum.")
    for subject, is_equal in (
        ("weights or the optimizer's state", saved.total and current.total == saved.total),
        ("set of trainable parameters", current.frozen == saved.frozen),
        ("learning rate", _are_close(current.rates, saved.rates) and current.position >= saved.position - 1),
    ):
        if not is_equal:
            cause = f"The {subject} did not match exactly. A correct script can cause that, so it is no error."
            return Comparison(StateVerdict.UNKNOWN, cause)
    return Comparison(StateVerdict.MATCH)


def has_reset_schedule(saved: OptimizerDigest, rates: list[list[float]], position: int, horizon: str) -> bool:
    """Judge the rates of the first two updates. The first one comes from the optimizer's state, if that was loaded."""
    if horizon and horizon == saved.horizon and position <= 1 < saved.position and _are_close(rates[0], saved.rates):
        return True
    if rates[1] != saved.initial_rates[1] or _are_close(rates[1], saved.rates):
        return False
    if position >= 0:
        return position <= 2 < saved.position
    return rates[0] == saved.initial_rates[0] and saved.rates not in saved.initial_rates


# --- Reading tensors ---


def read_shape(tensor: Any) -> tuple[int, ...]:
    """Return the whole shape of a tensor that ZeRO-3 may have partitioned. A lazy module's tensor has none yet."""
    if hasattr(tensor, "materialize"):
        return ()
    return tuple(tensor.ds_shape if hasattr(tensor, "ds_shape") else tensor.shape)


def get_local_part(tensor: Any) -> Any:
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


def _read_signs(local: Any) -> str:
    stride = (max(1, local.numel() // MAX_SIGNS) - 1) | 1  # An even stride would often stay in one column.
    values = local.reshape(-1)[::stride][:MAX_SIGNS].float().tolist()
    return "".join("n" if math.isnan(value) else "0+-"[(value > 0) - (value < 0)] for value in values)


def _is_zero(local: Any) -> bool:
    """Return whether a tensor has elements, and only zeros. A few signs usually spare a slow pass over all of them."""
    return set(_read_signs(local)) == {"0"} and not local.any()


def _read_digest(value: object, name: str = "") -> int:
    """Return the digest of this rank's part of the tensors in `value`. It is 0 if all elements are."""
    if isinstance(value, Mapping):
        return sum(_read_digest(item, f"{name}.{key}") for key, item in value.items() if key != "step")
    total = 0
    for index, local in enumerate(map(get_local_part, list_tensors(value))):
        if local is not None:
            total += compute_digest(local.reshape(-1), [Segment(f"{name}.{index}", 0, 0, local.numel())])
    return total


def list_tensors(value: object, depth: int = 0) -> Iterator[Any]:
    torch: Any = sys.modules["torch"]
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, torch.nn.Module):
        yield from value.parameters()
    elif isinstance(value, Mapping):
        yield from list_tensors(list(value.values()), depth)
    elif isinstance(value, (list, tuple)) and depth < 8:
        for item in value:
            yield from list_tensors(item, depth + 1)


def _has_named_weights(value: object, depth: int = 0) -> bool:
    if not isinstance(value, Mapping) or depth > 2:
        return False
    return any(str(key).endswith(".weight") or _has_named_weights(item, depth + 1) for key, item in value.items())


def _combine(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()


def _read_rates(optimizer: Any) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def _unwrap(optimizer: Any) -> Any:
    """Return the optimizer below the wrappers of Accelerate, DeepSpeed and Lightning."""
    for _ in range(8):
        optimizer = getattr(optimizer, "optimizer", None) or optimizer
    return optimizer


def _name_tensors(tensors: Sequence[Any]) -> str:
    """Return the names of tensors by searching all objects for their model.

    This is slow, but only follows a mismatch.
    """
    module_class = sys.modules["torch"].nn.Module
    names = dict[int, str]()
    modules = [item for item in gc.get_objects() if issubclass(type(item), module_class) and "_modules" in vars(item)]
    for module in sorted(modules, key=lambda item: len(list(item.modules()))):  # The outermost one has the full name.
        names.update((id(tensor), name) for name, tensor in module.named_parameters())
    shown = [names.get(id(tensor)) or f"a tensor of shape {list(tensor.shape)}" for tensor in tensors[:MAX_NAMES]]
    if len(tensors) > MAX_NAMES:
        return f"{', '.join(shown)} and {len(tensors) - MAX_NAMES} more"
    return ", ".join(shown)


# --- Following the optimizers of a process ---


@dataclass
class _Run:
    """The observations of one optimizer in this process."""

    first: OptimizerDigest
    """The restored digest, or else that of the first update. Its initial values are passed on to each save."""
    frozen: set[int]
    """The frozen tensors of the last update."""
    first_rates: list[float] | None
    """The learning rates of the first update in this process, until the second one."""


class StateTracker:
    """The optimizers of one training stage, or of a script without stages."""

    def __init__(self, saved: str = "", *, has_stage: bool = False) -> None:
        """`saved` is this rank's digest from the restored checkpoint."""
        self._saved_text = saved
        self._has_stage = has_stage
        self._saved: list[OptimizerDigest] = []
        """The restored digests that no optimizer has been compared with yet."""
        self._runs: WeakKeyDictionary[Any, _Run | None] = WeakKeyDictionary()
        self._models: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
        """The models of engines, which give their optimizer flat copies of the weights."""
        self._comparisons: list[Comparison] = []
        self._optimizer_count = self._thread = 0
        self._was_load_intact = False
        self._taken: list[OptimizerDigest] = []
        """The digests of the save that has begun last."""
        self._has_updated = False
        self.has_only_other_weights = False
        """Whether the weights at the first update fit none of the restored digests."""
        self.may_mismatch = False
        """Whether the checkpoint was loaded with the world size of its save. Otherwise only a match means anything."""

    @property
    def is_waiting(self) -> bool:
        """Whether a part of the restored state has yet to be compared."""
        return bool(self._saved_text or self._saved)

    def use_model(self, optimizer: Any, model: Any) -> None:
        self._models[_unwrap(optimizer)] = ref(model)

    def _list_weights(self, optimizer: Any) -> list[Any]:
        holder = [group["params"] for group in optimizer.param_groups]
        if optimizer in self._models:
            holder = [tensor for tensor in list_tensors(self._models[optimizer]()) if tensor.requires_grad]
        return list(list_tensors(holder))

    def _find_frozen(self, optimizer: Any) -> set[int]:
        if optimizer in self._models:
            return set()  # The layout covers them, because only an engine's trainable weights are listed.
        weights = [tensor for group in optimizer.param_groups for tensor in group["params"]]
        return {index for index, tensor in enumerate(weights) if not tensor.requires_grad}

    def _read_schedule(self, optimizer: Any) -> tuple[int, str]:
        """Return the `position` and the `horizon` of an optimizer's schedulers."""
        own = [item for item in schedulers if _unwrap(getattr(item, "optimizer", None)) is optimizer]
        horizons = sorted(repr(vars(item)[name]) for item in own for name in _HORIZONS if name in vars(item))
        return max((int(getattr(item, "last_epoch", -1)) for item in own), default=-1), "".join(horizons)

    def _read(self, optimizer: Any) -> OptimizerDigest | None:
        """Return the digest of an optimizer's current state, or None if this rank cannot read its weights."""
        weights = self._list_weights(optimizer)
        parts = list(map(get_local_part, weights))
        if any(local is None for local in parts) or not any(local.numel() for local in parts):
            return None
        states = {id(key): _read_digest(state) for key, state in optimizer.state.items()}
        state_parts = [get_local_part(tensor) for tensor in list_tensors(optimizer.state) if tensor.dim()]
        is_readable = all(local is not None for local in state_parts)
        pairs = [(_read_digest(weight), states.pop(id(weight), 0)) for weight in weights]
        flat_states = sorted(filter(None, states.values()))  # These belong to an engine's flat copies of the weights.
        indexes = range(0, len(weights), math.ceil(len(weights) / MAX_TENSORS))
        tensors = {index: TensorDigest(*pairs[index], _read_signs(parts[index])) for index in indexes}
        steps = (item.get("step", 0) for item in optimizer.state.values() if isinstance(item, Mapping))
        position, horizon = self._read_schedule(optimizer)
        frozen = sorted(self._find_frozen(optimizer))
        rates = _read_rates(optimizer)
        return OptimizerDigest(
            layout=_combine(type(optimizer).__name__, [tuple(local.shape) for local in parts]),
            total=_combine(pairs, flat_states) if is_readable else "",
            tensors=tensors,
            frozen=frozen,
            is_fresh=is_readable and all(map(_is_zero, state_parts)),
            step=max(map(float, steps), default=0),
            rates=rates,
            position=position,
            horizon=horizon,
            initial_tensors=tensors,
            initial_frozen=frozen,
            initial_rates=[rates],
        )

    def _list_candidates(self, current: OptimizerDigest | None) -> list[OptimizerDigest]:
        """Return the restored digests of optimizers with the same kind and shapes."""
        text = self._saved_text
        self._saved_text = ""
        if text:
            self._saved = [_parse_digest(entry) for entry in json.loads(text) if "total" in entry]
        return [saved for saved in self._saved if current is not None and saved.layout == current.layout]

    # --- After a restart ---

    def check_load(self, optimizer: Any) -> None:
        """Note whether the framework has restored the weights, before the script's callbacks can change them."""
        if self._saved_text and (current := self._read(_unwrap(optimizer))) is not None:
            candidates = self._list_candidates(current)
            self._was_load_intact = any(not find_wrong_tensors(saved, current)[0] for saved in candidates)

    def begin_update(self, optimizer: Any, model: Any = None) -> Comparison | None:
        """Call this before each update. Returns the verdict on the restored state whenever there is news.

        An engine passes its model. The calls of the optimizer within its step, one for each partition, are then
        ignored.
        """
        self._has_updated = True
        if model is not None:
            self.use_model(optimizer, model)
            optimizer = _unwrap(optimizer)
        elif optimizer in self._models:
            return None
        if self._optimizer_count > MAX_OPTIMIZERS:
            return None
        if optimizer not in self._runs:
            return None if is_capturing() else self._begin_run(optimizer)
        run = self._runs[optimizer]
        if run is None:
            return None
        earlier = run.frozen
        run.frozen = self._find_frozen(optimizer)
        if earlier != run.frozen and (earlier ^ run.frozen) & (earlier ^ set(run.first.initial_frozen or ())):
            run.first = replace(run.first, initial_frozen=None)  # A tensor has returned to its initial setting.
        if run.first_rates is None or is_capturing():
            return None
        rates = [run.first_rates, _read_rates(optimizer)]
        run.first_rates = None
        if len(run.first.initial_rates) < 2:
            run.first = replace(run.first, initial_rates=rates)
        elif self.may_mismatch and has_reset_schedule(run.first, rates, *self._read_schedule(optimizer)):
            cause = f"The learning rate schedule has started again. It had reached {max(run.first.rates):.3g}."
            return self._conclude(Comparison(StateVerdict.MISMATCH, cause))
        return None

    def _begin_run(self, optimizer: Any) -> Comparison | None:
        """Read an optimizer's state before its first update, and compare it with the restored digest that fits best."""
        self._optimizer_count = self._optimizer_count + 1
        self._thread = threading.get_ident()
        self._runs[optimizer] = None  # After an error, this optimizer is left alone.
        current = self._read(optimizer)
        candidates = self._list_candidates(current)
        if current is not None:
            run = self._runs[optimizer] = _Run(current, set(current.frozen), current.rates)
        if current is None or not candidates:
            return self._conclude() if self._saved else None
        results = [(*compare(saved, current, has_stage=self._has_stage), saved) for saved in candidates]
        comparison, wrong, saved = min(results, key=lambda result: result[0].verdict)
        is_first = self._optimizer_count == 1
        self.has_only_other_weights = is_first and all(result[0].has_wrong_weights for result in results)
        if comparison.verdict is not StateVerdict.MATCH and not self.may_mismatch:
            return self._conclude()
        self._saved.remove(saved)
        if wrong:
            weights = self._list_weights(optimizer)
            names = _name_tensors([weights[index] for index in wrong])
            comparison = replace(comparison, cause=f"{comparison.cause}: {names}.")
        if not comparison.has_wrong_weights:
            run.first = saved
        elif self._was_load_intact:
            comparison = Comparison(StateVerdict.SUSPECT, f"The script has changed what was loaded. {comparison.cause}")
        return self._conclude(comparison)

    def _conclude(self, *comparisons: Comparison) -> Comparison:
        """Add comparisons, and return the worst one so far. While a digest is left, the state is not known to match."""
        self._comparisons += comparisons
        remaining = [_REMAINING] if self._saved else []
        return max(self._comparisons + remaining, key=lambda item: item.verdict)

    # --- At a save ---

    def is_training_state(self, content: object) -> bool:
        """Return whether an object is large enough to hold the weights that this process trains."""
        size = sum(tensor.numel() for optimizer in list(self._runs) for tensor in self._list_weights(optimizer))
        saved_size = sum(math.prod(tensor.shape) for tensor in list_tensors(content))
        return bool(0 < MIN_SAVED_FRACTION * size <= saved_size)

    def list_trained_weights(self) -> list[list[Any]]:
        """Return the weights that each optimizer changes. If it keeps a state, they are those that have one."""
        trained = []
        for optimizer in list(self._runs):
            weights = self._list_weights(optimizer)
            weights = [tensor for tensor in weights if tensor.requires_grad] or weights
            trained.append([tensor for tensor in weights if optimizer.state.get(tensor)] or weights)
        return trained

    def is_model(self, content: object) -> bool:
        """Return whether an object holds the trained weights, as opposed to a cache of features of the same size."""
        if not self.is_training_state(content):
            return False
        weights = [tensor for optimizer in list(self._runs) for tensor in self._list_weights(optimizer)]
        saved_shapes = {tuple(tensor.shape) for tensor in list_tensors(content)}
        # A sharded optimizer has flat weights, so that only the names of a gathered model show what it is.
        return all(tuple(tensor.shape) in saved_shapes for tensor in weights) or _has_named_weights(content)

    def begin_save(self, content: object = None) -> None:
        """Read the state, unless `content` is known and too small to be a checkpoint."""
        if self._has_updated:
            self._taken.clear()
            self._has_updated = False
        if threading.get_ident() != self._thread or self._optimizer_count > MAX_OPTIMIZERS:
            return  # Another thread saves an older copy, while the training continues.
        if content is not None and not self.is_training_state(content):
            return
        self._saved = []
        self._taken = []
        taken = []
        for optimizer, run in self._runs.items():
            digest = self._read(optimizer)
            if run is None or digest is None:
                return
            first = run.first
            frozen = set(digest.frozen)
            initial_frozen = run.first.initial_frozen
            if len(self._runs) > 1 or len(frozen) == len(self._list_weights(optimizer)):
                # A GAN freezes one model while it trains the other, so the setting at the last update counts too.
                frozen &= run.frozen
                if frozen != run.frozen:
                    initial_frozen = None
            digest = replace(digest, initial_tensors=first.initial_tensors, initial_rates=first.initial_rates)
            taken.append(replace(digest, frozen=sorted(frozen), initial_frozen=initial_frozen))
        self._taken = taken

    def describe_save(self) -> str:
        """Return the digest of the save that has begun last, or "" if it has none."""
        return json.dumps(list(map(vars, self._taken))) if self._taken else ""


schedulers: WeakSet[Any] = WeakSet()
"""The learning rate schedulers of PyTorch that the process has created."""
