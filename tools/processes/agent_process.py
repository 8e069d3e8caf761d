"""A real agent process whose memory tier survives restarts."""

import os
import signal
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import structs

from ciuic.ipc import fork_points
from ciuic.protocol.records import CheckpointId
from ciuic.system.procfs import list_ancestors, list_descendants
from ciuic_agent.ranks.cleanup import remove_unused_files
from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from ciuic_api.wire import agent_config
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.snapshots.memory_tier import MemoryTier, SnapshotHeader
from tools.processes import launcher
from tools.processes.launcher import add_time_scale
from tools.processes.waiting import eventually

HOST_SHM = Path("/dev/shm")
LIBRARY_SEGMENTS = ("psm_*", "torch_*", "nccl-*", "deepspeed_allreduce_buffer*")
"""Killed ranks leave these files on the host."""
STARTED_AT = time.time()
"""Older files belong to other programs of the user."""
NO_HEARTBEAT_PROGRAM = (
    "import os\nfrom ciuic_agent import bootstrap, main_loop, operator_client\n"
    "operator_client.REPORT_INTERVAL_SECONDS = operator_client.MAX_REPORT_INTERVAL_SECONDS = 3600.0\n"
    "main_loop.main(bootstrap.set_up_agent(os.environ))\n"
)
"""This program runs an agent without periodic heartbeats, so every report is triggered by a change."""


@dataclass
class AgentProcess:
    """The directory, configuration and restartable agent process of one pod."""

    config: AgentConfig
    directory: Path
    environment: dict[str, str] = field(default_factory=dict)
    no_heartbeats: bool = False
    program: str | None = None
    """Python code that runs the agent in another way than `python -m ciuic_agent`."""
    working_directory: Path | None = None
    """The default is `directory`."""
    process: launcher.Process | None = None
    _scratch: tempfile.TemporaryDirectory[str] | None = None

    @property
    def incarnation(self) -> int:
        return self.config.incarnation

    @property
    def memory(self) -> Path:
        return self.directory / "memory"

    @property
    def scratch(self) -> Path:
        assert self._scratch is not None
        return Path(self._scratch.name)

    @property
    def blocked_loop_file(self) -> Path:
        return self.directory / "blocked-loop.txt"

    @property
    def log(self) -> str:
        path = self.directory / "agent.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def start(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        if self.config.private_shm_directory == str(HOST_SHM):  # Without a pod, it is not private.
            self.config = structs.replace(self.config, private_shm_directory=None)
        # Use a short path, because Unix socket paths are limited to 107 characters.
        self._scratch = tempfile.TemporaryDirectory(prefix="agent-")
        log = self.directory / "agent.log"
        if not log.is_symlink():  # In a hidden directory, the log is not taken for a result of the command.
            (self.directory / ".logs").mkdir(exist_ok=True)
            log.symlink_to(".logs/agent")
        token = self.directory / "token"
        token.write_text(f"token-{self.incarnation}\n")
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.directory),
            "TMPDIR": self._scratch.name,  # Killed ranks cannot remove their temporary files.
            "AWS_EC2_METADATA_DISABLED": "true",
            agent_config.ENV: agent_config.encode(self.config),
            "CIUIC_MEMORY_PATH": str(self.memory),
            "CIUIC_SCRATCH_PATH": self._scratch.name,
            "CIUIC_TOKEN_PATH": str(token),
            "CIUIC_POD_IP": "127.0.0.1",
            REPORT_FILE_ENV: str(self.blocked_loop_file),
            **self.environment,
        }
        program = NO_HEARTBEAT_PROGRAM if self.no_heartbeats else self.program
        self.process = launcher.start_python(
            ("-c", program) if program else ("-m", "ciuic_agent"),
            preload="ciuic_agent.main_loop",
            environment=add_time_scale(environment),
            directory=self.working_directory or self.directory,
            log=log,
        )

    async def wait_for_log(self, text: str) -> None:
        """Wait until the agent's log contains `text`. The log can lag behind reports."""
        await eventually(f"the log contains {text}", lambda: text in self.log)

    def children(self) -> list[int]:
        return list_descendants(self.process.pid) if self.process is not None and self.process.poll() is None else []

    def ranks(self) -> list[int]:
        """Return the PIDs of the agent's descendants, except the parents at their fork points."""
        return [pid for pid in self.children() if not is_parent(pid)]

    def parents(self) -> list[int]:
        return [pid for pid in self.children() if get_process_name(pid) == fork_points.PROCESS_NAME]

    def pause(self) -> None:
        """Stop the agent with SIGSTOP while its ranks keep running."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)

    def unpause(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the agent and its ranks but keep the memory tier, like a container OOM kill."""
        if self.process is None:
            return
        self.process.send_signal(signal.SIGSTOP)  # The agent must not observe its ranks exiting.
        children = self.children()
        for pid in children:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()
        self.process = None
        remove_unused_files([path for pattern in LIBRARY_SEGMENTS for path in HOST_SHM.glob(pattern)], STARTED_AT)
        remove_openmp_files(children)
        if self._scratch is not None:
            self._scratch.cleanup()

    def tier(self, rank: int) -> MemoryTier:
        world_size = self.config.nodes * self.config.ranks_per_node
        return MemoryTier(self.memory / f"rank-{rank:05d}", rank, world_size)

    def in_memory(self, rank: int) -> list[CheckpointId]:
        return [snapshot.checkpoint for snapshot in self.list_snapshots(rank)]

    def list_snapshots(self, rank: int) -> list[SnapshotHeader]:
        return self.tier(rank).list_snapshots()


def remove_openmp_files(killed_pids: list[int]) -> None:
    """Remove the files that OpenMP has created for dead processes. Their names have the PID and the user ID."""
    for path in HOST_SHM.glob(f"__KMP_REGISTERED_LIB_*_{os.getuid()}"):
        pid = int(path.name.split("_")[-2])
        is_dead = pid in killed_pids or not Path(f"/proc/{pid}").exists()
        with suppress(OSError):
            if is_dead and path.stat().st_ctime >= STARTED_AT:
                path.unlink()


def is_parent(pid: int) -> bool:
    """Return whether a process is a parent, or the built-in trainer's parent during its imports.

    It has no name after exit.
    """
    if get_process_name(pid) in (fork_points.PROCESS_NAME, ""):
        return True
    is_forked = get_process_name(next(iter(list_ancestors(pid)), 0)) == fork_points.PROCESS_NAME
    return fork_points.STANDBY_ENV in read_proc_file(pid, "environ") and not is_forked


def get_process_name(pid: int) -> str:
    return read_proc_file(pid, "comm").strip()


def read_proc_file(pid: int, file: str) -> str:
    try:
        return Path("/proc", str(pid), file).read_text()
    except OSError:
        return ""
