"""Early startup of the agent.

It starts the trainer's parent first, so that its slow imports overlap with the agent's own.
"""

import importlib
import os
import resource
import sys
from collections.abc import Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR
from ciuic_agent import allocator, log, prctl
from ciuic_agent.host import get_host
from ciuic_agent.ranks import processes
from ciuic_agent.ranks.launch import AttachedLauncher, Launcher
from ciuic_agent.ranks.parents import Standby
from ciuic_api.names import AGENT_PATH
from ciuic_api.wire import agent_config
from ciuic_store.redaction import register_environment, register_mounted_secrets


@dataclass(frozen=True)
class AgentSetup:
    """The configuration and resources that are set up before the rest of the agent is imported."""

    config: agent_config.AgentConfig
    environ: Mapping[str, str]
    launcher: Launcher
    survivors: processes.Survivors
    standby: Standby | None
    """The parent of the built-in trainer's ranks, or None if the job has none."""


def set_up_agent(environ: Mapping[str, str]) -> AgentSetup:
    """Read the agent's configuration, set up the process and start the trainer's parent.

    Exits if there is no configuration.
    """
    text = environ.get(agent_config.ENV)
    if text is None:
        sys.exit(f"{agent_config.ENV} is not set. The agent only runs in pods created by the DeepSeekJob operator.")
    config = agent_config.decode(text)
    allocator.manage_heap()
    register_environment(environ)
    register_mounted_secrets(config.secret_paths)
    if get_host(config).owns_gpus:
        environ = hide_unassigned_gpus(environ, len(list(Path("/dev").glob("nvidia[0-9]*"))))
    if config.archived_job is not None:
        log.keep_backlog()
    log.configure_logging()
    _configure_process(config)
    memory_dir = Path(environ.get("CIUIC_MEMORY_PATH") or agent_config.MEMORY_TIER_PATH)
    memory_dir.mkdir(parents=True, exist_ok=True)
    scratch_dir = Path(environ.get("CIUIC_SCRATCH_PATH") or agent_config.SCRATCH_PATH)
    create_launcher = Launcher if config.attachment is None else AttachedLauncher
    launcher = create_launcher(config, environ, memory_dir, scratch_dir)
    is_in_container = Path(__file__).is_relative_to(AGENT_PATH)
    if is_in_container:
        mount_points = {partition.mountpoint for partition in psutil.disk_partitions(all=True)}
        launcher.caches.prepare(mount_points)
        if config.command and config.startup_hook:
            install_pth_files(environ.get("PATH", os.defpath), mount_points)
    survivors = processes.Survivors()
    standby = None
    if config.prefork and not config.command:
        standby = Standby(launcher, survivors)
        standby.start()
    import_aiohttp()
    return AgentSetup(config, environ, launcher, survivors, standby)


def import_aiohttp() -> None:
    """Import aiohttp without the public CA certificates, which it would parse twice while the ranks wait.

    The agent uses it only for the operator and for its peers, and gives it their certificates.
    """
    original = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        del os.environ["SSL_CERT_FILE"]
        if original is not None:
            os.environ["SSL_CERT_FILE"] = original


def hide_unassigned_gpus(environ: Mapping[str, str], device_count: int) -> Mapping[str, str]:
    """Limit CUDA to the assigned GPUs. In a privileged pod, the ranks would otherwise use the node's first ones."""
    assigned = environ.get("NVIDIA_VISIBLE_DEVICES", "")
    if assigned.startswith("GPU-") and len(assigned.split(",")) < device_count:
        return {"CUDA_VISIBLE_DEVICES": assigned, **environ}
    return environ


def _configure_process(config: agent_config.AgentConfig) -> None:
    """Adopt orphaned processes, and apply the settings that the ranks inherit from the agent."""
    prctl.become_subreaper()
    if config.disable_transparent_huge_pages:
        prctl.disable_transparent_huge_pages()
    if config.rdma:
        _, hard_limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard_limit, hard_limit))
    if config.working_directory is not None:
        os.chdir(config.working_directory)


# --- Keeps the startup hook active when a shell script overwrites PYTHONPATH, through a `.pth` file in each
# installation ---

PTH_FILE = "deepseekjob-hook.pth"
_PATTERNS = ("lib/python3*/*-packages", "envs/*/lib/python3*/site-packages")
# `site` runs this line before it imports `sitecustomize`.
_PTH_LINE = (
    f"import os, sys; {ATTEMPT_DIR!r} in os.environ and not sys.flags.ignore_environment"
    f" and sys.path.insert(0, {str(SITE_DIR)!r})\n"
)


def install_pth_files(search_path: str, mount_points: Set[str]) -> None:
    """Add the file to the writable Python installations on `search_path`, and to their conda environments.

    Only the container's own file system is changed, because a volume outlives the pod and may be shared.
    """
    volumes = mount_points - {"/"}
    for prefix in {Path(entry).parent for entry in search_path.split(os.pathsep) if entry.startswith("/")}:
        with suppress(OSError):
            for directory in {path.resolve() for pattern in _PATTERNS for path in prefix.glob(pattern)}:
                if not any(map(directory.is_relative_to, volumes)):
                    with suppress(OSError):
                        (directory / PTH_FILE).write_text(_PTH_LINE)
