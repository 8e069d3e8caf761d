"""Exchanges facts about checkpoints with the agent.

The hook writes `Observations` into this process's record, which the agent polls. The agent's own part, such as the
restored checkpoint and its digests, arrives in the `Briefing`.
"""

from __future__ import annotations

import os
import threading
import time
from dataclasses import replace
from functools import cached_property
from typing import Any

from ciuic.ipc import processes, ray_cluster
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, get_attempt_dir, read_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Observations

NO_BRIEFING = Briefing("")
"""Stands in for the briefing of a job that has no checkpoint directory."""
STAGE_TIMEOUT_SECONDS = 60.0
"""The agent lists a stage's directory before the stage writes to it."""
SAVE_TIMEOUT_SECONDS = 10.0
"""The agent secures a save before the next one can overwrite or delete it. Usually it has done so long before."""
MAX_ENTRIES = 64


class Record:
    """The observations of this process, and the agent's briefing."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.lock = threading.RLock()
        """Held for an update that depends on the current observations, if other threads may change them."""
        self.observations = Observations()
        vars(self).pop("briefing", None)

    @cached_property
    def briefing(self) -> Briefing:
        if ATTEMPT_DIR not in os.environ:
            return NO_BRIEFING
        return read_instruction(get_attempt_dir(), Briefing) or NO_BRIEFING

    @property
    def is_enabled(self) -> bool:
        """Whether the agent manages checkpoint directories for this job, and so reads the reports and answers."""
        return self.briefing is not NO_BRIEFING

    def update(self, **changes: Any) -> None:
        """Change the observations, and write them to this process's record for the agent."""
        with self.lock:
            if self.observations.local_rank is None:
                changes["local_rank"] = read_local_rank()
            self.observations = replace(self.observations, updated_at=time.monotonic(), **changes)
            if self.is_enabled:
                processes.publish(get_attempt_dir(), checkpoints=self.observations)

    def wait_for_agent(self, timeout_seconds: float) -> None:
        """Wait until the agent has acted on the current observations."""
        if self.is_enabled:
            processes.ask(get_attempt_dir(), timeout_seconds)

    def wait_for_report(self) -> None:
        """Wait until the agent's report has the current observations, so that they precede this rank's exit.

        The agent answers before it updates its report, so only a second answer shows that it has done so.
        """
        self.wait_for_agent(SAVE_TIMEOUT_SECONDS)
        self.wait_for_agent(SAVE_TIMEOUT_SECONDS)


def read_local_rank() -> int | None:
    """Return the local rank of this process, or None if it is not a worker."""
    if ray_cluster.MEMBER_ENV in os.environ:
        return None
    worker = processes.read_record(get_attempt_dir(), os.getpid()).worker
    if worker.evidence:
        return worker.local_rank
    text = os.environ.get("LOCAL_RANK", "")
    return int(text) if text.isdecimal() else None
