"""What process 1 of a rank pod does first. What its ranks are forked from imports for seconds: it begins before the agent is
imported, which takes most of another one. Called by `__main__`, for `serving`.
"""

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
    config: agent_config.AgentConfig
    environ: Mapping[str, str]
    memory: Path
    """The memory tier's folder."""
    launch: Launch
    fork_server: ForkServer | None
    """It imports already."""


def begin(environ: Mapping[str, str]) -> Beginning:
    text = environ.get(agent_config.ENV)
    if text is None:
        sys.exit(f"{agent_config.ENV} is not set: this is process 1 of a rank pod and is started by the operator")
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
