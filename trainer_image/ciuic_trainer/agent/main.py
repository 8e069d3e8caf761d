"""The agent's lifecycle after bootstrap: run the main loop and the operator connection, then exit."""

import asyncio
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ciuic_api.wire import agent_config
from ciuic_trainer.system.redaction import redact_bytes

from .bootstrap import Beginning
from .operator_client import HubClient
from .runtime import Runtime
from .util import log

logger = logging.getLogger(__name__)

LAST_WORD_SECONDS = 1.0
AGAIN_SECONDS = 5.0
TERMINATION_LOG = Path("/dev/termination-log")


async def serve(beginning: Beginning, token: Path, asked_to_end: Sequence[int]) -> int:
    """Run the agent until it must exit, send a final report and return the exit code."""
    runtime = Runtime(beginning)
    hub = HubClient(beginning.config, token, runtime.reporter.build_report, runtime.handle_directive)
    connection = asyncio.create_task(stay_connected(hub))
    try:
        code = await runtime.run(hub.changed, asked_to_end)
        await hub.last_word(LAST_WORD_SECONDS)
        return code
    finally:
        connection.cancel()


async def stay_connected(hub: HubClient) -> None:
    """Restart the operator client after an unexpected error, so that a bug cannot disconnect the pod permanently."""
    while True:
        task = asyncio.create_task(hub.run())
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        error = task.exception()
        if error is not None:
            logger.error("the connection to the operator failed with an unexpected error", exc_info=error)
        await asyncio.sleep(AGAIN_SECONDS)


def redact_termination_message(path: Path) -> None:
    """Redact what ranks have written to the file that the kubelet copies into the pod's status."""
    with suppress(OSError):
        path.write_bytes(redact_bytes(path.read_bytes()))


def main(beginning: Beginning, asked_to_end: Sequence[int] = ()) -> None:
    """Run the agent and exit the process. `early_signals` collects any SIGTERM that arrives before the main loop starts."""
    token = Path(os.environ.get("CIUIC_TOKEN_PATH") or agent_config.TOKEN_PATH)
    code = 1
    try:
        # asyncio.run would wait for worker threads at exit, and a DNS lookup can block one for a minute.
        code = asyncio.new_event_loop().run_until_complete(serve(beginning, token, asked_to_end))
    except Exception:
        logger.exception("the agent failed with an unexpected error")
    finally:
        redact_termination_message(TERMINATION_LOG)
        # Exit without joining threads, which may be blocked in S3 requests.
        log.finish(LAST_WORD_SECONDS)
        os._exit(code)
