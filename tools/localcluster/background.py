"""Fill caches in a child process while other work continues."""

from __future__ import annotations

import io
import multiprocessing
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress

from tools.localcluster.output import Failure


@contextmanager
def prefetch(task: Callable[[], object]) -> Iterator[None]:
    """Run an idempotent task silently in a child process. Wait for it after the block, or cancel it on an error.

    The caller must run the same task again when it needs the result. That call either finds the result in the cache
    or reports why the task fails.
    """

    def run() -> None:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # Let the task stop its subprocesses.
        with redirect_stdout(io.StringIO()), suppress(Failure, KeyboardInterrupt):
            task()

    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    try:
        yield
        child.join()
    finally:
        child.terminate()
        child.join()
