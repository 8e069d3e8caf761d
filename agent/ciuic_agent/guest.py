"""Starts an agent on a machine that it shares with others, with private directories in place of a pod's volumes.

`health/gpu_selection.py` has `list_visible_gpus` and `read_driver_version`, which describe the machine's GPUs.
"""

import hashlib
import os
import secrets
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.system import procfs
from ciuic_agent import command_state, reaper
from ciuic_agent.host import MACHINE
from ciuic_api.wire import agent_config
from ciuic_api.wire.agent_config import AgentConfig

SHM_DIR = Path("/dev/shm")
RESERVED_SHM_BYTES = 1024**3
"""NCCL and data loaders keep half of the free shared memory, and at least this much."""


class GuestAgent:
    """One agent and all processes of its job. They end when the process that has created this object does."""

    def __init__(
        self,
        parent: reaper.Reaper,
        directory: Path,
        config: AgentConfig,
        environ: Mapping[str, str],
        token: str,
        lock_fd: int,
    ) -> None:
        """Start the agent in the current working directory. Raises OSError.

        `directory` has the run's state. Its lock, `lock_fd`, stays held until the last process of the job has ended.
        """
        directory = directory.resolve()
        remove_leftovers(directory)
        (directory / "agent-id").write_text(secrets.token_hex())
        self.scratch_dir, memory_dir, disk_dir = self._directories = _list_directories(directory)
        free_bytes = shutil.disk_usage(SHM_DIR).free if os.access(SHM_DIR, os.W_OK) else 0
        room_bytes = min(free_bytes // 2, free_bytes - RESERVED_SHM_BYTES)
        if room_bytes <= 0:
            memory_dir = self.scratch_dir / "memory"
            room_bytes = 1  # Zero would mean that there is no limit.
        for path in (self.scratch_dir, memory_dir, disk_dir):
            path.mkdir(mode=0o700)
        (self.scratch_dir / "token").write_text(token)
        config = replace(
            config,
            host="Machine",
            persistent_paths=("/",),
            private_shm_directory=None,
            shm_limit=None,
            volume_limits={},
            disk_limit_bytes=0,
            memory_limit_bytes=0,
            has_cache_disk=False,
            memory_tier_bytes=min(room_bytes, config.memory_tier_bytes or room_bytes),
        )
        variables = {
            agent_config.ENV: agent_config.encode(config),
            "CIUIC_POD_IP": "127.0.0.1",
            "CIUIC_SCRATCH_PATH": str(self.scratch_dir),
            "CIUIC_TOKEN_PATH": str(self.scratch_dir / "token"),
            "CIUIC_MEMORY_PATH": str(memory_dir),
            "CIUIC_DISK_PATH": str(disk_dir),
            "CIUIC_TERMINATION_PATH": os.devnull,
        }
        assignment = reaper.Assignment({**environ, **variables}, list(map(str, self._directories)))
        parent.start_agent(assignment, lock_fd, config.attachment.streams if config.attachment is not None else ())
        self._parent = parent
        self._process = parent.process
        assert self._process.stdout is not None
        self.output = self._process.stdout
        """The pod's log. The caller reads and closes it."""

    def poll(self) -> int | None:
        """Return the agent's exit code, or None while it runs. As in a container, signal N gives 128 + N."""
        return self._process.poll()

    def terminate(self) -> None:
        self._parent.signal_agent(MACHINE.termination_signal)

    def close(self) -> None:
        """Kill whatever still runs, and delete the private directories. This blocks and may be repeated."""
        self._parent.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(reaper.KILL_TIMEOUT_SECONDS)
        _clean_up(self._directories)


def remove_leftovers(directory: Path) -> None:
    """Remove what a run's last agent has left if its reaper was killed too. The caller must hold the run's lock."""
    with suppress(FileNotFoundError):
        _clean_up(_list_directories(directory.resolve()))


def _list_directories(directory: Path) -> tuple[Path, Path, Path]:
    """Return the scratch, memory and disk directories of a run's last agent."""
    # With the path in the name, a copy of a run's directory has no claim to the processes of the original.
    digest = hashlib.sha256((directory / "agent-id").read_bytes() + bytes(directory)).hexdigest()
    name = f"deepseekjob-{digest[:16]}"
    # Sockets need a short path on a local file system, which neither TMPDIR nor the run's directory has to be.
    temporary_dir = Path("/tmp") if os.access("/tmp", os.W_OK) else SHM_DIR
    return temporary_dir.resolve() / name, SHM_DIR.resolve() / f"{name}-memory", directory / f"{name}-disk"


def _clean_up(directories: tuple[Path, Path, Path]) -> None:
    variables = (b"CIUIC_SCRATCH_PATH=" + bytes(directories[0]), f"{ATTEMPT_DIR}=".encode() + bytes(directories[0]))
    state = command_state.read_state(directories[0])

    def is_marked(pid: int) -> bool:
        return any(entry.startswith(variables) for entry in procfs.read_file(pid, "environ").split(b"\0"))

    def list_processes() -> list[int]:
        if not directories[0].exists():  # The reaper has done its work.
            return []
        pids = list(filter(is_marked, procfs.scan_processes()))
        return command_state.select_processes_to_kill(pids + procfs.list_descendants(*pids), state)

    reaper.clean_up(list_processes, directories)
