"""The agent's lifecycle after bootstrap: run the main loop and the operator connection, then exit."""

import asyncio
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ciuic_api.wire import agent_config
from ciuic_store.redaction import redact_bytes

from .bootstrap import AgentSetup
from .operator_client import OperatorClient
from .runtime import Runtime
from .util import log
from .util.container import TERMINATION_LOG, report_fatal_error

logger = logging.getLogger(__name__)

FLUSH_TIMEOUT_SECONDS = 1.0
RETRY_SECONDS = 5.0


async def serve(setup: AgentSetup, token_path: Path, early_signals: Sequence[int]) -> int:
    """Run the agent until it must exit, send a final report and return the exit code."""
    runtime = Runtime(setup)
    client = OperatorClient(setup.config, token_path, runtime.reporter.build_report, runtime.handle_directive)
    connection = asyncio.create_task(maintain_connection(client))
    try:
        code = await runtime.run(client.request_report, early_signals)
        await client.send_final_report(FLUSH_TIMEOUT_SECONDS)
        return code
    finally:
        connection.cancel()


async def maintain_connection(client: OperatorClient) -> None:
    """Restart the operator client after an unexpected error, so that a bug cannot disconnect the pod permanently."""
    while True:
        task = asyncio.create_task(client.run())
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        error = task.exception()
        if error is not None:
            logger.error("the connection to the operator failed with an unexpected error", exc_info=error)
        await asyncio.sleep(RETRY_SECONDS)


def redact_termination_message(path: Path) -> None:
    """Redact what ranks have written to the file that the kubelet copies into the pod's status."""
    with suppress(OSError):
        path.write_bytes(redact_bytes(path.read_bytes()))


def main(setup: AgentSetup, early_signals: Sequence[int] = ()) -> None:
    """Run the agent and exit the process. `early_signals` collects any SIGTERM that arrives before the main loop starts."""
    token_path = Path(os.environ.get("CIUIC_TOKEN_PATH") or agent_config.TOKEN_PATH)
    code = 1
    try:
        # asyncio.run would wait for worker threads at exit, and a DNS lookup can block one for a minute.
        code = asyncio.new_event_loop().run_until_complete(serve(setup, token_path, early_signals))
    except Exception as error:
        report_fatal_error(error)
        logger.exception("the agent failed with an unexpected error")
    finally:
        redact_termination_message(TERMINATION_LOG)
        # Exit without joining threads, which may be blocked in S3 requests.
        log.flush(FLUSH_TIMEOUT_SECONDS)
        os._exit(code)
