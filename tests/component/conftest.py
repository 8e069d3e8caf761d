"""Stops the agent's worker threads after each test."""

import threading

import pytest

from ciuic_agent.threads import Worker
from tests.support.waiting import GUARD_SECONDS


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown() -> None:
    """Stop the workers while their S3 server still runs. Otherwise their retries would reach later tests' patches.

    The writer of the pod's log is shared by all tests, and lives as long as the process.
    """
    workers = [thread for thread in threading.enumerate() if isinstance(thread, Worker) and thread.name != "log"]
    for worker in workers:
        worker.stop()
    for worker in workers:
        worker.join(GUARD_SECONDS)
        assert not worker.is_alive(), f"the {worker.name} thread did not stop"
