"""The interface that each training framework implements. `ciuic.adapters` publishes it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any


@dataclass(frozen=True)
class Adapter:
    """The support for one framework. A package names such an object in an entry point of the group `ciuic.adapters`.

    Example:
        def attach(module):
            wrap(module.Trainer, "train_step", train_step)

        ADAPTER = Adapter(name="minitrain", modules={"minitrain": attach}, oldest_versions={"minitrain": "1.0"})
    """

    name: str
    """The name of the framework's package or module. It identifies the adapter in `hook.disabledAdapters` and in the
    status."""
    modules: Mapping[str, Callable[[Any], object]]
    """The function that wraps each module, by the module's name. It is called once the program has imported that
    module."""
    oldest_versions: Mapping[str, str]
    """The oldest supported version of each distribution, such as `2.1`. With an older one, the adapter attaches
    nothing."""
    group_timeouts: Mapping[str, timedelta | Callable[[], timedelta]] = field(default_factory=dict)
    """The default timeout that each package passes to its process groups, or a function that returns it. Only a longer
    timeout counts as the script's choice."""
    trusted_packages: tuple[str, ...] = ()
    """The packages whose code only writes the checkpoint during a save. Any other code counts as the user's, and may
    prevent automatic saves."""


@dataclass(frozen=True)
class BuiltInAdapter(Adapter):
    """An adapter with rules about files, which are needed where its framework is never imported.

    The agent applies the rules about files itself, even if the adapter or the hook is disabled.
    """

    framework: str = ""
    """The name that the adapter passes to `checkpoints.begin_stage`, if that is not its own."""
    private_files: str | None = None
    """A regular expression for paths that only the rank that wrote them reads, unless the topology changes."""
    ranged_files: str | None = None
    """A regular expression for paths of which the adapter fetches what a rank needs with `restored.fetch_ranges`."""
    on_demand_files: str | None = None
    """A regular expression for paths that only some ranks read, with `torch.load`. See `remote_files`."""
    pointer_files: str | None = None
    """A regular expression for paths that only name the newest checkpoint. They follow the restored one."""
