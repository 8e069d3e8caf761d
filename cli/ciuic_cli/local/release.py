"""Hands a stopped run over. Nobody can ask this machine whether its job still runs, so the store must say it."""

import threading
from contextlib import suppress

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.factory import open_store
from ciuic_store.claims import ClaimLog
from deepseekjob.notices import report_warning

RELEASE_SECONDS = 15.0


def release_run(store: StoreConfig, job_uid: str) -> None:
    """Let a job elsewhere continue the run. The agent must have exited. This blocks for at most `RELEASE_SECONDS`."""
    is_released = threading.Event()

    def release() -> None:
        with suppress(StoreError):
            ClaimLog(open_store(store), store.prefix).release(job_uid)
            is_released.set()

    thread = threading.Thread(target=release, daemon=True)
    thread.start()
    thread.join(RELEASE_SECONDS)
    if not is_released.is_set():
        report_warning(
            "the store has not recorded that this run has stopped; to continue it on another machine, add --resume"
            " with its name"
        )
