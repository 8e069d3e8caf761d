"""Work that training does not wait for until it needs its result. Used by copying.py."""

import atexit
import threading
from collections.abc import Callable


class Background:
    """One piece of work at a time, in a thread. The process does not end before it is done, unless it is killed."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        atexit.register(self.join)  # the trainer leaves in a way that waits for no thread

    def begin(self, work: Callable[[], None]) -> None:
        self.join()
        self._thread = threading.Thread(target=self._do, args=(work,), name=self._name)
        self._thread.start()

    def join(self) -> None:
        """Until it is done. Raises what it raised."""
        if self._thread is None:
            return
        self._thread.join()
        self._thread, error, self._error = None, self._error, None
        if error is not None:
            raise error

    def _do(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised by `join`
            self._error = error
