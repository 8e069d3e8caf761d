"""Makes a process wait for restored files that the agent fetches while the ranks are already running.

The script does not know where an automatic save is, so it is enough to wait before an adapter loads that. The script's
own older checkpoint is in its directory, where any code may read it. Its large files are absent until they are
complete, and a process waits for them as soon as it opens or lists anything in that checkpoint.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir, read_instruction
from ciuic.ipc.checkpoint_directory import Briefing

from .patching import after_fork, guarded, log

TIMEOUT_SECONDS = 6 * 3600.0
POLL_SECONDS = 0.02
NOTICE_SECONDS = 10.0
_FILE_EVENTS = frozenset({"open", "os.listdir", "os.scandir", "os.rename"})


class PendingFiles:
    """The waits of this process for files that the agent is still fetching."""

    def __init__(self) -> None:
        self._directories: tuple[str, ...] = ()
        self._is_auditing = False
        self._report_activity: Callable[[], object] = lambda: None

    def install(self, report_activity: Callable[[], object]) -> None:
        """Watch this process's use of files.

        `report_activity` is called during a wait, which must not be taken for a hang.
        """
        self._report_activity = report_activity
        self._watch()
        after_fork(self._watch)

    @guarded
    def _watch(self) -> None:
        attempt_dir = Path(os.environ.get(ATTEMPT_DIR, ""))
        self._directories = ()
        if not Fact.PENDING_OWN_SAVE.read(attempt_dir):
            return
        briefing = read_instruction(attempt_dir, Briefing)
        if briefing is None:
            return
        self._directories = tuple(f"{directory}/" for directory in briefing.pending_directories)
        if not self._is_auditing:  # An audit hook cannot be removed, so only the processes of a new pod get one.
            self._is_auditing = True
            sys.addaudithook(self._audit)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._directories and event in _FILE_EVENTS:
            self.wait_for_path(arguments[0])

    @guarded
    def wait_for_path(self, path: object) -> None:
        """Wait for the script's own checkpoint if `path` is in it."""
        if not self._directories or not isinstance(path, (str, bytes, os.PathLike)):
            return
        if f"{os.path.realpath(os.fsdecode(path))}/".startswith(self._directories):
            self.wait_for_own_save()

    def wait_for_own_save(self) -> None:
        if self._directories:
            Fact.NEEDS_OWN_SAVE.record(get_attempt_dir())
            self._wait(Fact.PENDING_OWN_SAVE, "the script's last checkpoint")
            self._directories = ()

    def wait_for_automatic_save(self) -> None:
        self._wait(Fact.PENDING_AUTOMATIC_SAVE, "the automatic save")

    def _wait(self, fact: Fact, subject: str) -> None:
        started_at = noticed_at = time.monotonic()
        while fact.read(get_attempt_dir()) and noticed_at - started_at < TIMEOUT_SECONDS:
            time.sleep(POLL_SECONDS)
            if time.monotonic() - noticed_at > NOTICE_SECONDS:
                noticed_at = time.monotonic()
                log(f"waiting for the files of {subject} ({noticed_at - started_at:.0f} s)")
                self._report_activity()


pending_files = PendingFiles()
