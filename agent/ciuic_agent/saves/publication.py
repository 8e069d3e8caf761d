"""Publishes a script's results from slot 0, once the operator says that all pods have stored their last version."""

import logging
import threading
import time

from msgspec.structs import replace

from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive, Publication
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.factory import open_store
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.redaction import redact
from ciuic_store.repository import CheckpointRepository
from ciuic_store.results import Publisher
from ciuic_store.selection import ExportError

logger = logging.getLogger(__name__)

MAX_TEXT_CHARACTERS = 300


class ResultPublication:
    """`observe` is called on the event loop and does not block. The copy runs once, in a thread."""

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self._state: Publication | None = None
        self._progress_at = 0.0

    def observe(self, directive: Directive) -> Publication | None:
        """Start the copy if it is due, and return its state, or None if it has not started."""
        is_complete = directive.is_complete and self._config.store is not None
        is_script = not self._config.capabilities.has_managed_loop
        if self._state is None and is_complete and is_script and directive.slot == 0 and not directive.finish:
            self._state = Publication()
            self._note_progress()
            threading.Thread(target=self._run, name="results", daemon=True).start()
        state = self._state
        if state is None or state.is_done:
            return state
        return replace(state, idle_seconds=round(time.monotonic() - self._progress_at, 1))

    def _note_progress(self) -> None:
        self._progress_at = time.monotonic()

    def _run(self) -> None:
        try:
            self._state = self._publish()
        except Exception as error:
            is_expected = isinstance(error, (DamagedCheckpointError, ExportError, StoreError))
            logger.warning("cannot copy the results: %s", error, exc_info=not is_expected)
            self._state = Publication(is_done=True, error=redact(str(error) or repr(error))[:MAX_TEXT_CHARACTERS])

    def _publish(self) -> Publication:
        config = self._config
        store = config.store
        assert store is not None
        run = CheckpointRepository(open_store(store), store.prefix, compatibility_key="", job_uid=config.job_uid)
        publisher = Publisher(run, open_store(store), store.prefix, config.job_uid, self._note_progress)
        selection = publisher.publish()
        if selection.has_results:
            logger.info("the results are in %s", publisher.uri)
        examples = [omission.names[0] for omission in selection.omitted.list_unexpected()]
        return Publication(
            is_done=True,
            uri=publisher.uri if selection.has_results else "",
            omitted_save_bytes=min(selection.omitted_save_bytes, 2**63 - 1),
            omitted_files=selection.omitted.count_unexpected(),
            omitted_example=repr(examples[0])[:MAX_TEXT_CHARACTERS] if examples else "",
        )
