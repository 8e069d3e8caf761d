"""The place in which an agent runs. Whatever differs between a pod and a person's machine is asked of a `Host`.

A pod belongs to the job, with all of its processes, mounts and GPUs, and it ends with the agent. A machine is shared
with other programs and outlives the run, so the agent uses only what it was given and frees what it has held.
"""

import os
import shutil
import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from pathlib import Path

import ciuic
from ciuic_api.installation import INSTALL_FOR_CUDA_12, INSTALL_FOR_DRIVER
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE

TRAINER_PYTHON = "/opt/ciuic/venv/bin/python"
"""The trainer image's interpreter, which must also be found if the pod overrides PATH."""
PACKAGES_DIR = Path(ciuic.__file__).parent.parent

Defaults = dict[str, tuple[str, str]]
"""The value of each variable, and the reason for it."""


class Host(ABC):
    termination_signal: int
    """The signal that tells the agent to stop its ranks and exit."""
    listen_address: str
    """The address of the rendezvous socket. An empty one stands for all interfaces."""
    has_peers: bool
    """Whether the agents of other hosts may connect."""
    owns_gpus: bool
    """Whether every visible GPU belongs to the job."""
    owns_command: bool
    """Whether the agent may end a command that hides a failure, and whatever a command leaves running."""
    creates_directories: bool
    """Whether `checkpoint.directory` exists before the command starts, as a mount point would."""
    holds_older_saves: bool
    """Whether a job without a store keeps hidden copies of more than its newest save."""
    frees_held_saves: bool
    """Whether the agent deletes its hidden copies when it exits, so that the next one must make them again."""
    min_shm_bytes: int
    disk_margin_fraction: float
    """Snapshots and automatic saves leave this share of the disk free."""
    disk_name: str
    memory_tier_name: str
    memory_tier_remedy: str
    memory_remedy: str
    trainer_options: str
    """The options of the built-in trainer's interpreter."""

    @abstractmethod
    def find_trainer_python(self, environ: Mapping[str, str]) -> str:
        """Return the interpreter of the built-in trainer."""

    @abstractmethod
    def describe_older_torch(self, cuda_major: int) -> str:
        """Return the advice to get a PyTorch that is built for this version of CUDA."""

    @abstractmethod
    def prepare_packages(self, scratch_dir: Path) -> Path:
        """Return the directory from which a custom command imports `ciuic`."""

    @abstractmethod
    def choose_dataset_dir(self, scratch_dir: Path, disk_dir: Path) -> Path:
        """Return the directory for the built-in trainer's tokenized data."""

    @abstractmethod
    def choose_variables(self, config: AgentConfig, sizing: Defaults) -> Defaults:
        """Return the host's defaults for the ranks. `sizing` would fit their threads and their device to the job."""

    @abstractmethod
    def list_used_directories(self, disk_dir: Path) -> tuple[Path, ...] | None:
        """Return the directories whose free space concerns the job, or None if that of every mount does."""

    @abstractmethod
    def limit_memory_tier(self, config: AgentConfig) -> int | None:
        """Return the bytes that automatic saves may use of the memory volume, or None if its size is the limit."""

    @abstractmethod
    def is_oom_victim(self, exit_codes: Collection[int | None]) -> bool:
        """Return whether an OOM kill in the agent's cgroup explains the failure of ranks with these codes."""


class Pod(Host):
    termination_signal = signal.SIGTERM
    listen_address = ""
    has_peers = True
    owns_gpus = True
    owns_command = True
    creates_directories = True
    holds_older_saves = True
    frees_held_saves = False
    min_shm_bytes = 64 * 1024**2
    disk_margin_fraction = 0.2  # The kubelet evicts pods below 15%.
    disk_name = "the node's disk"
    memory_tier_name = "the memory volume"
    memory_tier_remedy = "remove its sizeLimit from spec.podTemplate"
    memory_remedy = "raise limits.memory in spec.resources"
    trainer_options = "-u"

    def find_trainer_python(self, environ: Mapping[str, str]) -> str:
        return shutil.which(TRAINER_PYTHON) or shutil.which("python", path=environ.get("PATH", os.defpath)) or "python3"

    def describe_older_torch(self, cuda_major: int) -> str:
        return f"use an image built for CUDA {cuda_major}"

    def prepare_packages(self, scratch_dir: Path) -> Path:
        return PACKAGES_DIR

    def choose_dataset_dir(self, scratch_dir: Path, disk_dir: Path) -> Path:
        return scratch_dir / "datasets"

    def choose_variables(self, config: AgentConfig, sizing: Defaults) -> Defaults:
        return sizing

    def list_used_directories(self, disk_dir: Path) -> tuple[Path, ...] | None:
        return None

    def limit_memory_tier(self, config: AgentConfig) -> int | None:
        return None

    def is_oom_victim(self, exit_codes: Collection[int | None]) -> bool:
        return True


class Machine(Host):
    termination_signal = signal.SIGRTMIN  # A scheduler may send SIGTERM to all processes, but it is for the command.
    listen_address = "127.0.0.1"
    has_peers = False
    owns_gpus = False
    owns_command = False
    creates_directories = False
    holds_older_saves = False
    frees_held_saves = True
    min_shm_bytes = 0  # The user of a rented container cannot change the size, and may need none.
    disk_margin_fraction = 0.1
    disk_name = "the run's disk"
    memory_tier_name = "the run's share of /dev/shm"
    memory_tier_remedy = "enlarge /dev/shm"
    memory_remedy = "use less memory"
    trainer_options = "-uP"  # The user's working directory may have any modules.

    def find_trainer_python(self, environ: Mapping[str, str]) -> str:
        return sys.executable

    def describe_older_torch(self, cuda_major: int) -> str:
        command = INSTALL_FOR_CUDA_12 if cuda_major == 12 else INSTALL_FOR_DRIVER
        return f"install PyTorch for CUDA {cuda_major} with `{command}`"

    def prepare_packages(self, scratch_dir: Path) -> Path:
        """Create a directory with only `ciuic`. pip puts it beside our dependencies, which must not hide the user's."""
        directory = scratch_dir / "packages"
        directory.mkdir(parents=True)
        (directory / ciuic.__name__).symlink_to(PACKAGES_DIR / ciuic.__name__)
        return directory

    def choose_dataset_dir(self, scratch_dir: Path, disk_dir: Path) -> Path:
        return disk_dir / "datasets"  # /tmp is often small.

    def choose_variables(self, config: AgentConfig, sizing: Defaults) -> Defaults:
        network = {"NCCL_SOCKET_IFNAME": ("lo", "all ranks are on this machine")}
        if config.command:  # Its results must equal those under torchrun.
            return network
        return sizing | network

    def list_used_directories(self, disk_dir: Path) -> tuple[Path, ...] | None:
        return Path.cwd(), disk_dir.parent, Path("/dev/shm")

    def limit_memory_tier(self, config: AgentConfig) -> int | None:
        return config.memory_tier_bytes

    def is_oom_victim(self, exit_codes: Collection[int | None]) -> bool:
        """Other programs share the cgroup, so a rank must have been killed."""
        return -signal.SIGKILL in exit_codes or UNKNOWN_SIGNAL_EXIT_CODE in exit_codes


POD = Pod()
MACHINE = Machine()


def get_host(config: AgentConfig) -> Host:
    return {"Pod": POD, "Machine": MACHINE}[config.host]
