"""Runs a task on a background thread while training continues."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable


class BackgroundTask:
    """Runs one task at a time on a thread. A normal process exit waits for the task."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        atexit.register(self.join)  # The trainer exits with os._exit, which does not wait for threads.

    def start(self, work: Callable[[], None]) -> None:
        self.join()
        self._thread = threading.Thread(target=self._run, args=(work,), name=self._name)
        self._thread.start()

    def join(self) -> None:
        """Wait for the background task and re-raise its exception, if any."""
        if self._thread is None:
            return
        self._thread.join()
        self._thread, error, self._error = None, self._error, None
        if error is not None:
            raise error

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised by `join`
            self._error = error
