"""Reads the numbers with which a script creates its optimizers, and finds an edit that a checkpoint has overridden.

A scheduler or a load changes the numbers in an optimizer's groups, so they are read when its constructor returns. New
groups and a scheduler's new keys are added as they appear. A stage records them when it begins to train.

After a restart, a setting is *overridden* if it differs from that record, and the loaded groups do not have the new
value. Flags are left out, because those such as `fused` follow the hardware.
"""

from __future__ import annotations

import inspect
import numbers
import sys
import traceback
import weakref
import zlib
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any, NamedTuple

from ciuic.ipc.checkpoint_directory import OptimizerSetting, OptimizerSettings

from ..patching import guarded, is_capturing, is_compiling

MAX_OPTIMIZERS = 8
MAX_KEYS = 24
MAX_KEY_CHARACTERS = 40
MAX_TUPLE_LENGTH = 4
MAX_VALUES = 8
"""A record has this many different values of a key. Its checksum covers all groups."""
MAX_NAMED_KEYS = 3
MAX_NAMED_VALUES = 3

_Group = dict[str, str]
"""The numbers of a parameter group as text."""


class Created(NamedTuple):
    """The groups of an optimizer as the script has created them, and as they are now."""

    groups: Sequence[_Group]
    current: Sequence[Mapping[str, Any]]


class NewOptimizers:
    """The optimizers of this process that exist and have not trained yet, in the order of their creation."""

    def __init__(self) -> None:
        self._groups: weakref.WeakKeyDictionary[Any, list[_Group]] = weakref.WeakKeyDictionary()

    def note_constructor(self, optimizer: Any) -> None:
        """Call this at the end of the base class's constructor. That of a subclass may still change the groups."""
        if is_compiling() or is_capturing():
            return
        constructor = _find_subclass_constructor(optimizer)
        if constructor is None:
            self._read(optimizer)
        elif sys.getprofile() is None:
            # Wrapping the script's own class would change how it is pickled and inspected.
            def wait_for_return(frame: FrameType, event: str, _: object) -> None:
                if frame is constructor and event == "return":
                    sys.setprofile(None)
                    self._read(optimizer)

            sys.setprofile(wait_for_return)

    @guarded
    def _read(self, optimizer: Any) -> None:
        self._groups[optimizer] = [_read_group(group) for group in optimizer.param_groups]

    def note_new_group(self, optimizer: Any) -> None:
        if not is_compiling() and (groups := self._groups.get(optimizer)) is not None:
            groups.extend(map(_read_group, optimizer.param_groups[len(groups) :]))

    def note_scheduler(self, optimizer: Any) -> None:
        """Add the keys that a scheduler keeps in the groups, such as `max_lr`. Call this before its first step."""
        if not is_compiling():
            for group, current in zip(self._groups.get(optimizer, ()), optimizer.param_groups, strict=False):
                group.update({key: value for key, value in _read_group(current).items() if key not in group})

    def discard(self, optimizer: object) -> None:
        if optimizer in self._groups:
            del self._groups[optimizer]

    def list_newest(self) -> list[Created]:
        newest = list(self._groups.items())[-MAX_OPTIMIZERS:]
        return [Created(groups, optimizer.param_groups) for optimizer, groups in newest]


def _find_subclass_constructor(optimizer: object) -> FrameType | None:
    """Return the outermost running constructor of an optimizer's classes that are not PyTorch's own."""
    kinds = (kind for kind in type(optimizer).__mro__ if not kind.__module__.startswith("torch."))
    constructors = [vars(kind)["__init__"] for kind in kinds if "__init__" in vars(kind)]
    codes = [getattr(inspect.unwrap(constructor), "__code__", None) for constructor in constructors]
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code in codes]
    return frames[-1] if frames else None


def _read_group(group: Mapping[str, Any]) -> _Group:
    texts = {key: _to_text(value) for key, value in group.items() if key != "params" and isinstance(key, str)}
    return {key: text for key, text in texts.items() if text and len(key) <= MAX_KEY_CHARACTERS}


def _to_text(value: Any) -> str:
    """Return a number or a short sequence of numbers as text, and anything else as an empty string."""
    if isinstance(value, Sequence) and 0 < len(value) <= MAX_TUPLE_LENGTH:
        parts = [_format_number(part) for part in value]
        return f"({', '.join(parts)})" if all(parts) else ""
    return _format_number(value)


def _format_number(value: Any) -> str:
    """Keep the digits that a 32-bit tensor has, so that the type of a number and its rounding are no edit."""
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    if type(value) is tensor and value.numel() == 1 and not value.is_meta:
        value = value.item()
    return f"{float(value):.7g}" if isinstance(value, numbers.Real) and not isinstance(value, bool) else ""


def summarize(groups: Sequence[_Group]) -> OptimizerSettings:
    """Return the record of an optimizer. Its size does not depend on the number of groups."""
    settings = []
    for key in list(dict.fromkeys(key for group in groups for key in group))[:MAX_KEYS]:
        texts = [group.get(key, "") for group in groups]
        values = list(dict.fromkeys(filter(None, texts)))
        del values[MAX_VALUES // 2 : -MAX_VALUES // 2]  # The first and last groups are those that users set apart.
        settings.append(OptimizerSetting(key, tuple(values), zlib.crc32(repr(texts).encode())))
    return OptimizerSettings(len(groups), tuple(settings))


def describe_overridden(saved: Sequence[OptimizerSettings], created: Sequence[Created], *, is_rate_tuned: bool) -> str:
    """Return the overridden settings, such as "momentum 0.8 instead of 0.9", or an empty string if there are none."""
    changes = [
        _describe_change(old, new)
        for record, optimizer in _pair(saved, created)
        for old, new in _list_changes(record, optimizer)
        if _is_overridden(optimizer, old.key) and not (is_rate_tuned and _is_rate(old.key))
    ]
    return ", and ".join(list(dict.fromkeys(changes))[:MAX_NAMED_KEYS])


def _pair(saved: Sequence[OptimizerSettings], created: Sequence[Created]) -> list[tuple[OptimizerSettings, Created]]:
    """Return the optimizers that may be edited, each with its record.

    Either start may have optimizers that the other lacks, such as that of a skipped stage. Those in use are the newest.
    """
    if len(saved) == len(created):
        return list(zip(saved, created, strict=True))
    records = list(saved)
    unmatched = []
    for optimizer in created:
        alike = (record for record in records if record.group_count == len(optimizer.groups))
        equal = next((record for record in alike if not _list_changes(record, optimizer)), None)
        if equal is None:
            unmatched.append(optimizer)
        else:
            records.remove(equal)
    return list(zip(reversed(records), reversed(unmatched), strict=False))


def _list_changes(record: OptimizerSettings, optimizer: Created) -> list[tuple[OptimizerSetting, OptimizerSetting]]:
    """Return the old and new state of each key that both have. A script may add groups in order to load them."""
    if len(optimizer.groups) < record.group_count:
        return []
    settings = {setting.key: setting for setting in summarize(optimizer.groups[: record.group_count]).settings}
    pairs = [(old, settings[old.key]) for old in record.settings if old.key in settings]
    changes = [(old, new) for old, new in pairs if old.checksum != new.checksum]
    rates = [(old.values, new.values) for old, new in changes if old.key == "lr"]
    # A scheduler's copy of the rate is no change of its own.
    return [(old, new) for old, new in changes if old.key != "initial_lr" or (old.values, new.values) not in rates]


def _is_overridden(optimizer: Created, key: str) -> bool:
    """Return whether a group has lost the value with which it was created. A scheduler keeps the rate's first one."""
    for group, current in zip(optimizer.groups, optimizer.current, strict=False):
        name = "initial_lr" if key == "lr" and "initial_lr" in current else key
        if key in group and _to_text(current.get(name)) != group[key]:
            return True
    return False


def _is_rate(key: str) -> bool:
    return "lr" in key.split("_")


def _describe_change(old: OptimizerSetting, new: OptimizerSetting) -> str:
    name = "the learning rate" if old.key == "lr" else old.key
    if old.values == new.values:
        return f"{name} changed in some parameter groups"
    return f"{name} {_name_values(new, old)} instead of {_name_values(old, new)}"


def _name_values(setting: OptimizerSetting, other: OptimizerSetting) -> str:
    values = [value for value in setting.values if value not in other.values] or setting.values
    return " and ".join(values[:MAX_NAMED_VALUES])
