"""The interface that each training framework implements."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass


def _is_never_unfinished(_paths: Collection[str]) -> bool:
    return False


@dataclass(frozen=True)
class Adapter:
    """The support for one framework. The agent applies the rules about files even if the hook is disabled."""

    install: Callable[[], None]
    """Registers callbacks with `patching.after_import`. It runs in every Python process, so it must import nothing."""
    private_files: str | None = None
    """A regular expression for paths that only the rank that wrote them reads, unless the topology changes."""
    ranged_files: str | None = None
    """A regular expression for paths of which the adapter fetches what a rank needs with `checkpoints.fetch_ranges`."""
    pointer_files: str | None = None
    """A regular expression for paths that only name the newest checkpoint. Reading one is not loading a checkpoint."""
    is_unfinished: Callable[[Collection[str]], bool] = _is_never_unfinished
    """Returns whether the relative paths that a save has changed show that the framework has yet to write its last file.

    It is only asked if no adapter has reported the save, and only about the files that rank 0 can see.
    """
