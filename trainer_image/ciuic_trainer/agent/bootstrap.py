"""Early startup of the agent. It starts the fork server first, so that its slow imports overlap with the agent's own."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ciuic_api.wire import agent_config
from ciuic_trainer.agent.ranks.fork_client import ForkServer
from ciuic_trainer.agent.ranks.launch import Launch
from ciuic_trainer.system.redaction import register_environment

from .ranks import processes
from .util import log


@dataclass(frozen=True)
class Beginning:
    """The configuration and resources that are set up before the rest of the agent is imported."""

    config: agent_config.AgentConfig
    environ: Mapping[str, str]
    memory: Path
    """The directory of the memory tier, which holds the in-memory checkpoints."""
    launch: Launch
    fork_server: ForkServer | None
    """The running fork server, or None if ranks are started by exec."""


def begin(environ: Mapping[str, str]) -> Beginning:
    """Read the agent's configuration, set up the process and start the fork server. Exits if there is no configuration."""
    text = environ.get(agent_config.ENV)
    if text is None:
        sys.exit(f"{agent_config.ENV} is not set. The agent only runs in pods created by the DeepSeekJob operator.")
    config = agent_config.decode(text)
    register_environment(environ)
    log.configure_logging()
    processes.become_subreaper()
    if config.disable_transparent_huge_pages:
        processes.disable_transparent_huge_pages()
    memory = Path(environ.get("CIUIC_MEMORY_PATH") or agent_config.MEMORY_TIER_PATH)
    memory.mkdir(parents=True, exist_ok=True)
    scratch = Path(environ.get("CIUIC_SCRATCH_PATH") or "/tmp/ciuic")
    launch = Launch(config, environ, memory, scratch)
    return Beginning(config, environ, memory, launch, launch.fork_server())
