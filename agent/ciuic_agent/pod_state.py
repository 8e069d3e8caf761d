"""The state that the parts of the agent's main loop share, and the part of it that survives a container restart."""

import os
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.supervisor import SupervisorState
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive
from ciuic_store.buffer_tier import BufferTier


@dataclass(kw_only=True)
class PodState:
    """The desired and the actual state of this pod. It is only modified on the event loop."""

    config: AgentConfig
    launcher: Launcher
    local: SupervisorState
    """The current state of the supervisor."""
    interrupted_attempt: int
    """The attempt that was running when the container restarted, or 0 if there is none or a new attempt has begun."""
    directive: Directive | None = None
    """The newest directive from the operator."""
    is_replaced: bool = False
    """Whether the operator has said that the job continues without this pod."""
    boot_id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    """A random ID that distinguishes this agent process from earlier ones in the same pod."""

    @property
    def is_terminating(self) -> bool:
        """True once the agent has received SIGTERM."""
        return self.local.terminated_at is not None

    @property
    def slot(self) -> int:
        """The pod's slot in the job. A pod counts as a spare until its first directive."""
        return SPARE if self.directive is None else self.directive.slot

    @property
    def is_stopping(self) -> bool:
        """True while the ranks are being ended on purpose: for a new attempt, a planned stop or the end of the pod or
        job."""
        if self.is_terminating or self.is_replaced:
            return True
        directive = self.directive
        if directive is None:
            return False
        return directive.attempt > self.local.attempt or directive.finish or directive.stop

    def get_tiers(self) -> dict[int, BufferTier]:
        """Return the memory tier of each local rank. A pod without a slot or without checkpoints has none."""
        if self.config.capabilities.has_checkpoint_directory:
            return {}
        has_checkpoints = self.config.training is not None or self.config.store is not None
        if self.slot == SPARE or not has_checkpoints:
            return {}
        return self.launcher.get_tiers(self.slot)


WIDTH_BYTES = 20


class AttemptMarker:
    """A file in the memory tier that records the last attempt started in this pod.

    The file is allocated at startup and overwritten in place, so that writing succeeds even when the volume is full.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        if not path.exists():
            path.write_text("0".ljust(WIDTH_BYTES))

    def read(self) -> int:
        text = self._path.read_text().strip()
        return int(text) if text.isdecimal() else 0

    def write(self, attempt: int) -> None:
        descriptor = os.open(self._path, os.O_WRONLY)
        try:
            os.pwrite(descriptor, str(attempt).ljust(WIDTH_BYTES).encode(), 0)
        finally:
            os.close(descriptor)
