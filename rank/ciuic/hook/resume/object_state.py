"""Finds what has changed in an object, and makes the same change in its counterpart in a later process.

A `Scanner` describes an object as a tree of `Node`, without copying a tensor. `compute_patch` compares two such trees,
and `plan_changes` turns the patch into assignments. Only numbers, texts, times and ordinary tensors can be in a patch.
Both raise `NotRestorableError` before anything is assigned, so an object is restored whole or not at all.

A patch has only types that `torch.load` accepts with `weights_only`. It is None for "unchanged", or one of:

- `("value", value, dtype)`, where `dtype` is empty unless the value is a scalar of NumPy.
- `("time", clock, distance, detail)` for a time from a clock; see `clocks.py`.
- `("tensor", mark, device type, whether it was changed in place)`. The tensor is stored apart, under its mark.
- `("parts", type, {key: patch}, limit)` with every key of a container or attribute of an object, and a deque's limit.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import inspect
import math
import operator
import pickle
import sys
import weakref
import zlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum, auto
from types import MappingProxyType
from typing import Any, NamedTuple

from ciuic.tensor_digest import Segment, compute_digest

from .clocks import Moment
from .own_code import is_own_class, list_names
from .state_digest import get_local_part, read_shape

MAX_DEPTH = 32
MAX_INITIAL_ITEMS = 20_000
"""An attribute that begins with more items is taken for a dataset, of which only the length is compared."""
MAX_HASHED_ELEMENTS = 2**16
"""The digest of larger tensors is a weighted sum, which is fast on a GPU but often equal for a few small counts."""
_PLAIN_TYPES = (type(None), int, float, str)
_CONTAINERS = {kind.__name__: kind for kind in (list, tuple, deque, dict, OrderedDict, Counter)}
_PICKLED_MODULES = ("random", "numpy.random")


class NotRestorableError(Exception):
    """A change cannot be stored or put back. The arguments are the keys that lead to it."""


class Kind(Enum):
    VALUE = auto()
    TENSOR = auto()
    SHARD = auto()
    """A tensor of which this rank has only a part."""
    ALIAS = auto()
    """A tensor in the memory of the trained model, which the framework restores."""
    CONTAINER = auto()
    OBJECT = auto()
    BULK = auto()
    OTHER = auto()


class Node(NamedTuple):
    kind: Kind
    mark: Any
    """Differs if the value has changed. For a container or an object, it is only the name of the type."""
    parts: Mapping[Any, Node] = MappingProxyType({})
    detail: Any = None
    """A `TensorDetail`, the dtype of a scalar of NumPy, or the limit of a deque."""


class TensorDetail(NamedTuple):
    reference: Callable[[], Any]
    shape: tuple[int, ...]
    layout: str
    is_parameter: bool


class Variables:
    """Shows the global and nonlocal variables that functions name as if they were attributes."""

    def __init__(self, functions: Iterable[Any]) -> None:
        self._holders: dict[str, Any] = {}
        for function in functions:
            code = function.__code__
            self._holders.update(dict.fromkeys(list_names(code), function.__globals__))
            self._holders.update(zip(code.co_freevars, function.__closure__ or ()))

    def read(self) -> dict[str, Any]:
        values = {}
        for name, holder in self._holders.items():
            with suppress(KeyError, ValueError):  # The name is that of an attribute, or has no value yet.
                values[name] = holder[name] if isinstance(holder, dict) else holder.cell_contents
        return values

    def write(self, name: str, value: object) -> None:
        holder = self._holders[name]
        if isinstance(holder, dict):
            holder[name] = value
        else:
            holder.cell_contents = value


# --- Scanning ---


class _TooLargeError(Exception):
    pass


class Scanner:
    """Describes the objects around one trained model at one moment."""

    def __init__(self, model: Any, foreign: Iterable[object]) -> None:
        """`foreign` has the objects that are never looked into, such as the trainer."""
        self._torch: Any = sys.modules["torch"]
        self._model = model
        self._foreign = set(map(id, foreign))
        self._modules = set(map(id, model.modules()))
        buffers = (
            buffer
            for module in model.modules()
            for name, buffer in module._buffers.items()
            if buffer is not None and name not in module._non_persistent_buffers_set
        )
        self._saved_memory = set(map(_locate, (*model.parameters(), *buffers)))
        self._module_internals = {*vars(self._torch.nn.Module()), "_compiled_call_impl"}
        self._tensors: dict[int, Node] = {}
        self._room: float = 0
        self.classes: set[type] = set()
        """The classes of the objects that the last scan has looked into."""

    def scan(self, root: object, initial: Node | None = None) -> Node:
        """Describe an object. `initial` is its description from the beginning of the training, if this is not that."""
        self.classes = {type(root)}
        parts = {}
        for name, value in self.list_parts(root).items():
            parts[name] = Node(Kind.BULK, (id(value), len(value) if isinstance(value, (list, dict)) else 0))
            if initial is None or name not in initial.parts or initial.parts[name].kind is not Kind.BULK:
                self._room = MAX_INITIAL_ITEMS if initial is None else math.inf
                with suppress(_TooLargeError):
                    parts[name] = self._describe(value, (id(root),))
        return Node(Kind.OBJECT, type(root).__name__, parts)

    def list_parts(self, value: Any) -> dict[Any, Any]:
        """Return the items of a container, or the attributes of an object that no framework restores."""
        if isinstance(value, Variables):
            return value.read()
        if isinstance(value, dict):
            return dict(dict.items(value))
        if isinstance(value, (list, tuple, deque)):
            return dict(enumerate(value))
        parts = dict(getattr(value, "__dict__", {}))
        for kind in filter(is_own_class, type(value).__mro__):
            slots = (name for name, slot in vars(kind).items() if inspect.ismemberdescriptor(slot))
            parts.update((name, getattr(value, name)) for name in slots if hasattr(value, name))
        if not isinstance(value, self._torch.nn.Module):
            return parts
        parts = {name: part for name, part in parts.items() if name not in self._module_internals}
        if id(value) not in self._modules:
            return {**parts, **value._parameters, **value._buffers, **value._modules}
        if not any(map(is_own_class, type(value).__mro__)):
            return dict(value._modules)
        parts.update((name, value._buffers.get(name)) for name in sorted(value._non_persistent_buffers_set))
        inherited = _list_inherited_names(type(value).__mro__)
        return {**{name: part for name, part in parts.items() if name not in inherited}, **value._modules}

    def is_alias(self, tensor: Any) -> bool:
        return _locate(tensor) in self._saved_memory

    def _describe(self, value: Any, outer: tuple[int, ...]) -> Node:
        kind = type(value)
        if kind in _PLAIN_TYPES or kind is datetime:
            return Node(Kind.VALUE, value, detail="")
        if kind.__module__ == "numpy" and isinstance(value, sys.modules["numpy"].number):
            is_plain = type(value.item()) in _PLAIN_TYPES
            return Node(Kind.VALUE if is_plain else Kind.OTHER, value.item(), detail=value.dtype.name)
        if issubclass(kind, self._torch.Tensor):
            if id(value) not in self._tensors:
                self._tensors[id(value)] = self._describe_tensor(value)
            return self._tensors[id(value)]
        is_container = issubclass(kind, (list, tuple, deque, dict))
        if id(value) in outer or len(outer) > MAX_DEPTH or not (is_container or self._is_helper(value, outer)):
            return Node(Kind.OTHER, self._mark_other(value))
        if is_container and len(value) > self._room:
            raise _TooLargeError
        parts = self.list_parts(value)
        if not all(map(_is_plain_key, parts)):
            return Node(Kind.OTHER, (id(value), len(parts)))
        if not issubclass(kind, self._torch.nn.Module):
            self._room -= len(parts)
            if self._room < 0:
                raise _TooLargeError
        self.classes.add(kind)
        inner = (*outer, id(value))
        nodes = {key: self._describe(part, inner) for key, part in parts.items()}
        limit = value.maxlen if kind is deque else None
        return Node(Kind.CONTAINER if is_container else Kind.OBJECT, kind.__name__, nodes, limit)

    def _is_helper(self, value: object, outer: tuple[int, ...]) -> bool:
        kind = type(value)
        if id(value) in self._modules:
            return outer[0] == id(self._model)
        if id(value) in self._foreign or issubclass(kind, (type, Enum, self._torch.optim.Optimizer)):
            return False
        if issubclass(kind, (self._torch.nn.Module, Variables)) or kind.__name__ in ("SimpleNamespace", "Namespace"):
            return True
        return is_own_class(kind) and not issubclass(kind, self._torch.utils.data.Dataset)

    def _mark_other(self, value: Any) -> object:
        """Return what shows a change of a value that cannot be put back. For most types, that is only its identity."""
        kind = type(value)
        if kind in (set, frozenset):
            return hash(frozenset(value))
        if kind.__module__ == "numpy" and kind.__name__ == "ndarray":
            return value.shape, zlib.crc32(value.flat[:: max(1, value.size // MAX_HASHED_ELEMENTS)].tobytes())
        if kind is self._torch.Generator:
            return hash(tuple(value.get_state().tolist()))
        if str(kind.__module__).startswith(_PICKLED_MODULES) and kind.__name__ != "SystemRandom":
            return zlib.crc32(pickle.dumps(value))
        if issubclass(kind, self._torch.optim.Optimizer) and id(value) not in self._foreign:
            return id(value), len(getattr(value, "state", ()))
        return id(value)

    def _describe_tensor(self, tensor: Any) -> Node:
        if self.is_alias(tensor):
            return Node(Kind.ALIAS, None)
        local = get_local_part(tensor)
        if local is None or local.is_quantized:
            return Node(Kind.OTHER, id(tensor))
        flat = local.reshape(-1).contiguous()
        if len(flat) > MAX_HASHED_ELEMENTS:
            digest = f"{compute_digest(flat, [Segment('', 0, 0, len(flat))]):x}"
        else:
            data = flat.to("cpu", copy=True, memory_format=self._torch.contiguous_format)
            size_bytes = len(data) * data.element_size()
            digest = hashlib.sha256(ctypes.string_at(data.data_ptr(), size_bytes)).hexdigest()[:24]
        is_parameter = isinstance(tensor, self._torch.nn.Parameter)
        layout = f"{local.dtype}{list(local.shape)}"
        is_whole = type(tensor) in (self._torch.Tensor, self._torch.nn.Parameter) and not (
            hasattr(tensor, "ds_tensor") or hasattr(tensor, "_fsdp_flattened")
        )
        detail = TensorDetail(weakref.ref(tensor), read_shape(tensor), layout, is_parameter)
        return Node(Kind.TENSOR if is_whole else Kind.SHARD, f"{layout}{digest}", detail=detail)


@functools.cache
def _list_inherited_names(classes: tuple[type, ...]) -> set[str]:
    """Return the names that a module's base classes in a framework use in their constructors, or for a method.

    Lightning replaces methods with attributes in each step under DDP.
    """
    bases = [base for base in classes if not is_own_class(base)]
    constructors = filter(inspect.isfunction, (vars(base).get("__init__") for base in bases))
    methods = {name for base in bases for name, member in vars(base).items() if inspect.isfunction(member)}
    return methods.union(*(inspect.unwrap(item).__code__.co_names for item in constructors))


def _is_plain_key(key: Any) -> bool:
    return type(key) in (*_PLAIN_TYPES, bool) or (type(key) is tuple and all(map(_is_plain_key, key)))


def _locate(tensor: Any) -> int:
    """Return the address of a tensor's storage, or of the object if it has none."""
    try:
        return int(getattr(tensor, "_local_tensor", tensor).untyped_storage().data_ptr()) or id(tensor)
    except (RuntimeError, ValueError):  # Sparse and lazy tensors have no storage.
        return id(tensor)


def list_tensors(node: Node, patch: Any = None) -> Iterator[Node]:
    """Yield the tensors and shards in a tree, except for those that a patch replaces."""
    if patch is not None and patch[0] != "parts":
        return
    if node.kind in (Kind.TENSOR, Kind.SHARD):
        yield node
    for key, part in node.parts.items():
        if patch is None or key in patch[2]:
            yield from list_tensors(part, patch and patch[2][key])


# --- Comparing ---


def compute_patch(old: Node | None, new: Node, earlier: Any, now: Moment, tensors: dict[str, Any]) -> Any:
    """Return the patch that turns `old` into `new`, and add the tensors that it needs to `tensors`.

    `earlier` is the patch that this process was resumed with. What that has changed stays in every later one.
    """
    is_alike = old is not None and old.kind is new.kind and repr(old.mark) == repr(new.mark)  # NaN equals itself here.
    if old is not None and not is_alike:
        _require_data(old)
    if new.kind is Kind.CONTAINER or (new.kind is Kind.OBJECT and is_alike):
        if not is_alike and new.mark not in _CONTAINERS:
            raise NotRestorableError
        old_parts = old.parts if old is not None and is_alike else {}
        earlier_parts = earlier[2] if earlier is not None and earlier[0] == "parts" else {}
        parts = {}
        for key in {**new.parts, **old_parts}:
            try:
                if key in new.parts:
                    parts[key] = compute_patch(
                        old_parts.get(key), new.parts[key], earlier_parts.get(key), now.enter(key), tensors
                    )
                else:
                    _require_data(old_parts[key])
            except NotRestorableError as error:  # noqa: PERF203 - it ends the loop
                raise NotRestorableError(key, *error.args) from None
        is_same = is_alike and earlier is None and parts.keys() == old_parts.keys() and not any(parts.values())
        return None if is_same else ("parts", new.mark, parts, new.detail)
    if is_alike and earlier is None:
        return None
    if new.kind is Kind.VALUE:
        time = None if new.detail else now.describe(new.mark)
        return ("time", *time) if time else ("value", new.mark, new.detail)
    if new.kind is not Kind.TENSOR:
        raise NotRestorableError
    tensor = new.detail.reference()
    before = old.detail if old is not None and old.kind is Kind.TENSOR else None
    # An optimizer may refer to such a tensor, so another object cannot take its place.
    is_weight = new.detail.is_parameter or (tensor.is_leaf and tensor.requires_grad)
    if is_weight and (before is None or before.layout != new.detail.layout):
        raise NotRestorableError
    tensors[new.mark] = tensor
    is_in_place = is_weight or (before is not None and before.reference() is tensor)
    return "tensor", new.mark, tensor.device.type, is_in_place


def _require_data(node: Node) -> None:
    """Raise `NotRestorableError` unless a value that was replaced or removed had only what a patch can have."""
    if node.kind not in (Kind.VALUE, Kind.TENSOR, Kind.ALIAS, Kind.CONTAINER):
        raise NotRestorableError
    for part in node.parts.values():
        _require_data(part)


# --- Putting back ---

_MISSING = object()


def plan_changes(
    scanner: Scanner,
    current: Any,
    patch: Any,
    tensors: Mapping[str, Any],
    now: Moment,
    changes: list[Callable[[], object]],
) -> Any:
    """Return the value that a patch makes of `current`, once the functions that this adds to `changes` were called.

    Containers and objects keep their identity, because the script may refer to them too.
    """
    if patch is None:
        if current is _MISSING:
            raise NotRestorableError
        return current
    if patch[0] == "value":
        return getattr(sys.modules["numpy"], patch[2])(patch[1]) if patch[2] else patch[1]
    if patch[0] == "time":
        return now.restore(current, *patch[1:])
    if patch[0] == "tensor":
        return _plan_tensor(scanner, current, tensors[patch[1]], patch[2], patch[3], changes)
    _, name, patches, limit = patch
    if type(current).__name__ != name:
        if name not in _CONTAINERS:
            raise NotRestorableError
        current = deque(maxlen=limit) if name == "deque" else _CONTAINERS[name]()
    old = scanner.list_parts(current)
    new = {}
    for key, part in patches.items():
        if part is None and key not in old and not isinstance(current, (list, tuple, deque)):
            continue  # An edit of the script has removed it.
        try:
            new[key] = plan_changes(scanner, old.get(key, _MISSING), part, tensors, now, changes)
        except NotRestorableError as error:
            raise NotRestorableError(key, *error.args) from None
    if isinstance(current, tuple):
        return getattr(type(current), "_make", type(current))(new.values())
    if isinstance(current, (list, deque)):
        changes += [current.clear, functools.partial(current.extend, new.values())]
    elif isinstance(current, dict):
        changes += [functools.partial(operator.delitem, current, key) for key in old if key not in new]
        changes += [functools.partial(operator.setitem, current, key, new[key]) for key in new if patches[key]]
    else:
        changed = (key for key in new if new[key] is not old.get(key, _MISSING))
        changes += [functools.partial(_set_attribute, current, key, new[key]) for key in changed]
    return current


def _plan_tensor(
    scanner: Scanner, current: Any, saved: Any, device: str, is_in_place: bool, changes: list[Callable[[], object]]
) -> Any:
    torch: Any = sys.modules["torch"]
    is_tensor = isinstance(current, torch.Tensor) and not scanner.is_alias(current)
    is_whole = is_tensor and get_local_part(current) is not None and not hasattr(current, "_local_tensor")
    if is_in_place and is_whole and (current.shape, current.dtype) == (saved.shape, saved.dtype):
        # The script may have made it during an evaluation, and such a tensor is otherwise read-only.
        changes.append(functools.partial(torch.inference_mode()(current.copy_), saved))
        return current
    if isinstance(current, torch.nn.Parameter) and is_tensor:
        raise NotRestorableError
    return saved.to(device, copy=True)


def _set_attribute(owner: Any, name: str, value: object) -> None:
    if isinstance(owner, Variables):
        owner.write(name, value)
    elif name in getattr(owner, "__dict__", {}).get("_buffers", ()):
        owner._buffers[name] = value
    else:
        object.__setattr__(owner, name, value)
