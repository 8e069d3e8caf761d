"""Marks the threads that are within a save, so that a save which another one makes is not reported on its own.

A trainer may save through an engine, which writes each file with `torch.save`. Only the outermost call counts.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class Nesting:
    """Which threads of this process are within a save."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._thread = threading.local()

    @property
    def is_within_save(self) -> bool:
        """Whether the calling thread is within `hiding_saves`."""
        return getattr(self._thread, "is_saving", False)

    @contextmanager
    def hiding_saves(self) -> Iterator[None]:
        """Ignore `checkpoints.saving` in this thread during a block.

        Use this where the block's files are part of a save that the caller reports.
        """
        was_saving = self.is_within_save
        self._thread.is_saving = True
        try:
            yield
        finally:
            self._thread.is_saving = was_saving
