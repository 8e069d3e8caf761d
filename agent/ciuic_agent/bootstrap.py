"""Early startup of the agent. It starts the fork server first, so that its slow imports overlap with the agent's own."""

import os
import resource
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil

from ciuic_agent.prefork.fork_client import ForkServer
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.names import AGENT_PATH
from ciuic_api.wire import agent_config
from ciuic_store.redaction import register_environment

from .ranks import processes
from .util import log, site_packages


@dataclass(frozen=True)
class AgentSetup:
    """The configuration and resources that are set up before the rest of the agent is imported."""

    config: agent_config.AgentConfig
    environ: Mapping[str, str]
    memory_dir: Path
    """The directory of the memory tier, which holds the in-memory checkpoints."""
    launcher: Launcher
    fork_server: ForkServer | None
    """The running fork server, or None if ranks are started by exec."""


def set_up_agent(environ: Mapping[str, str]) -> AgentSetup:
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
    if config.rdma:
        _, hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard_limit, hard_limit))
    memory_dir = Path(environ.get("CIUIC_MEMORY_PATH") or agent_config.MEMORY_TIER_PATH)
    memory_dir.mkdir(parents=True, exist_ok=True)
    scratch_dir = Path(environ.get("CIUIC_SCRATCH_PATH") or agent_config.SCRATCH_PATH)
    is_in_container = Path(__file__).is_relative_to(AGENT_PATH)
    if config.command and config.startup_hook and is_in_container:
        mount_points = {partition.mountpoint for partition in psutil.disk_partitions(all=True)}
        site_packages.install_pth_files(environ.get("PATH", os.defpath), mount_points)
    launcher = Launcher(config, environ, memory_dir, scratch_dir)
    return AgentSetup(config, environ, memory_dir, launcher, launcher.start_fork_server())
