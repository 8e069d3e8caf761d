"""The state that the parts of the agent's main loop share."""

import uuid
from dataclasses import dataclass, field

from ciuic_agent.checkpoints.pod_tier import Tiers
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive

from .supervisor import SupervisorState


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
    boot_id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    """A random ID that distinguishes this agent process from earlier ones in the same pod."""

    @property
    def is_terminating(self) -> bool:
        """True once the agent has received SIGTERM."""
        return self.local.terminated_at is not None

    def get_tiers(self) -> Tiers:
        """Return the memory tier of each local rank. A pod without a slot or without checkpoints has none."""
        if self.config.checkpoint_directory is not None:
            return {}
        has_checkpoints = self.config.training is not None or self.config.store is not None
        if self.directive is None or self.directive.slot == SPARE or not has_checkpoints:
            return {}
        return self.launcher.get_tiers(self.directive.slot)
