"""Stops the agent's transfer threads after each test."""

import threading

import pytest

from ciuic_agent.threads import Worker
from tools.processes.waiting import GUARD_SECONDS

TRANSFER_WORKERS = ("data requests", "logs", "uploads")
"""The other workers, such as the writer of the pod's log, live as long as their process."""


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown() -> None:
    """Stop the workers while their S3 server still runs. Otherwise their retries would reach later tests' patches."""
    workers = [
        thread for thread in threading.enumerate() if isinstance(thread, Worker) and thread.name in TRANSFER_WORKERS
    ]
    for worker in workers:
        worker.stop()
    for worker in workers:
        worker.join(GUARD_SECONDS)
        assert not worker.is_alive(), f"the {worker.name} thread did not stop"
