"""The environment variables that pass a rank's identity, settings and file locations from the agent to the rank.

The standard torchrun variables are included. Custom scripts may ignore those that start with CIUIC_.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from ciuic.protocol.records import CheckpointId, Skip

ATTEMPT = "CIUIC_ATTEMPT"
PROGRESS_FILE = "CIUIC_PROGRESS_FILE"
MESSAGES_SOCKET = "CIUIC_MESSAGES_SOCKET"
MEMORY_TIER_DIR = "CIUIC_MEMORY_TIER_DIR"
MEMORY_TIER_BYTES = "CIUIC_MEMORY_TIER_BYTES"
MEMORY_PEERS = "CIUIC_MEMORY_PEERS"
MEMORY_LIMIT_BYTES = "CIUIC_MEMORY_LIMIT_BYTES"
DISK_LIMIT_BYTES = "CIUIC_DISK_LIMIT_BYTES"
SNAPSHOT_DISK_DIR = "CIUIC_SNAPSHOT_DISK_DIR"
TRAINING_FILE = "CIUIC_TRAINING_FILE"
RESTORE = "CIUIC_RESTORE"
SKIPPED_SAMPLES = "CIUIC_SKIPPED_SAMPLES"
CHECKPOINT_EVERY_STEPS = "CIUIC_CHECKPOINT_EVERY_STEPS"
MEMORY_EVERY_STEPS = "CIUIC_MEMORY_EVERY_STEPS"
ACCELERATOR = "CIUIC_ACCELERATOR"
COMPATIBILITY_KEY = "CIUIC_COMPATIBILITY_KEY"
RUN_ID = "CIUIC_RUN_ID"
JOB = "CIUIC_JOB"
GRACE_SECONDS = "CIUIC_GRACE_SECONDS"
DATASET_DIR = "CIUIC_DATASET_DIR"
STORE = "CIUIC_STORE"
CACHE_BYTES = "CIUIC_CACHE_BYTES"
LOG_DIR = "CIUIC_LOG_DIR"
ELASTIC_WORLD_SIZES = "CIUIC_ELASTIC_WORLD_SIZES"
RENDEZVOUS_FD = "CIUIC_RENDEZVOUS_FD"
"""This variable holds the file descriptor of the rendezvous socket. It is set when the rank process starts."""


class RankEnvError(ValueError):
    """A rank environment variable is missing or invalid. The process was not started by an agent of the same version."""


@dataclass(frozen=True)
class RankEnv:
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    node_rank: int
    """The index of this rank's pod within the job, also called its slot."""
    master_addr: str
    master_port: int
    attempt: int
    progress_file: Path
    messages_socket: Path
    memory_tier_dir: Path
    """The directory that holds this rank's in-memory snapshot buffers."""
    memory_tier_bytes: int = 0
    """The size of the snapshot volume that all ranks of the pod share. It counts toward the container's memory limit."""
    memory_peers: int = 0
    """The number of other pods whose snapshots this pod also holds."""
    memory_limit_bytes: int = 0
    """The memory limit of the whole pod, which the container's cgroup does not show, or 0 if there is none."""
    disk_limit_bytes: int = 0
    """The container's ephemeral-storage limit, or 0 if there is none."""
    snapshot_disk_dir: Path | None = None
    """The directory for the built-in trainer's snapshots if memory is short, or None if the pod has no disk volume."""
    training_file: Path | None = None
    """The JSON file with `spec.training`, including defaults, or None for a custom script."""
    restore: CheckpointId | None = None
    """The checkpoint to restore, which is already in the memory tier, or None to start at step 0."""
    skips: tuple[Skip, ...] = ()
    """The ranges of training samples to skip, in addition to those recorded in the checkpoint."""
    checkpoint_every_steps: int = 0
    """The number of steps between checkpoints that are uploaded to the store. 0 disables them."""
    memory_every_steps: int = 0
    """The number of steps between snapshots that stay in memory. With 0, snapshots are only taken for upload."""
    accelerator: str = "cpu"
    """Identifies the accelerator type, which determines the torch device and the communication backend."""
    compatibility_key: str = ""
    job: str = ""
    """The job's identity in the form `<namespace>/<name>`."""
    grace_seconds: int = 30
    """After SIGTERM, the rank has this long to write a final checkpoint and exit with STOPPED_EXIT_CODE."""

    rendezvous_fd: int | None = None
    """Rank 0 inherits this listening rendezvous socket, so that other ranks can connect before it is ready."""
    log_dir: Path = Path("logs")
    """The output directory of `training.trackers`. The agent uploads its contents to the store."""
    dataset_dir: Path = Path("datasets")
    """The built-in trainer keeps tokenized raw data in this directory, which lives as long as the pod."""
    store: str | None = None
    """The location of the built-in trainer's run as a StoreConfig in JSON, or None if the job has no store."""
    cache_bytes: int = 0
    """The size limit of the token cache. With 0, only the disk size limits it."""
    elastic_world_sizes: tuple[int, int] | None = None
    """The smallest and the full world size of an elastic job, or None if the size is fixed."""

    @property
    def attempt_dir(self) -> Path:
        """The pod's directory for the files of this attempt."""
        return self.progress_file.parent

    @property
    def min_world_size(self) -> int:
        return self.elastic_world_sizes[0] if self.elastic_world_sizes else self.world_size

    @property
    def full_world_size(self) -> int:
        """The world size that the spec declares. It determines the global batch size, even while the job is shrunk."""
        return self.elastic_world_sizes[1] if self.elastic_world_sizes else self.world_size

    def to_environ(self) -> dict[str, str]:
        env = {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": str(self.local_rank),
            "LOCAL_WORLD_SIZE": str(self.local_world_size),
            "GROUP_RANK": str(self.node_rank),
            "GROUP_WORLD_SIZE": str(self.world_size // self.local_world_size),
            "NODE_RANK": str(self.node_rank),
            "ROLE_RANK": str(self.rank),
            "ROLE_WORLD_SIZE": str(self.world_size),
            "ROLE_NAME": "default",
            "MASTER_ADDR": self.master_addr,
            "MASTER_PORT": str(self.master_port),
            "TORCHELASTIC_RUN_ID": self.job or "none",
            "TORCHELASTIC_RESTART_COUNT": str(max(0, self.attempt - 1)),
            "TORCHELASTIC_MAX_RESTARTS": "0",
            "TORCHELASTIC_USE_AGENT_STORE": "False",
            ATTEMPT: str(self.attempt),
            PROGRESS_FILE: str(self.progress_file),
            MESSAGES_SOCKET: str(self.messages_socket),
            MEMORY_TIER_DIR: str(self.memory_tier_dir),
            MEMORY_TIER_BYTES: str(self.memory_tier_bytes),
            CHECKPOINT_EVERY_STEPS: str(self.checkpoint_every_steps),
            MEMORY_EVERY_STEPS: str(self.memory_every_steps),
            ACCELERATOR: self.accelerator,
            COMPATIBILITY_KEY: self.compatibility_key,
            JOB: self.job,
            GRACE_SECONDS: str(self.grace_seconds),
            LOG_DIR: str(self.log_dir),
        }
        if self.training_file is not None:
            env[TRAINING_FILE] = str(self.training_file)
            env[DATASET_DIR] = str(self.dataset_dir)
            env[CACHE_BYTES] = str(self.cache_bytes)
            env[MEMORY_PEERS] = str(self.memory_peers)
            env[MEMORY_LIMIT_BYTES] = str(self.memory_limit_bytes)
            env[DISK_LIMIT_BYTES] = str(self.disk_limit_bytes)
        if self.snapshot_disk_dir is not None:
            env[SNAPSHOT_DISK_DIR] = str(self.snapshot_disk_dir)
        if self.store is not None:
            env[STORE] = self.store
        if self.restore is not None:
            env[RESTORE] = str(self.restore)
        if self.elastic_world_sizes is not None:
            env[ELASTIC_WORLD_SIZES] = f"{self.min_world_size}:{self.full_world_size}"
        if self.skips:
            env[SKIPPED_SAMPLES] = json.dumps([asdict(skip) for skip in self.skips], separators=(",", ":"))
        return env

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> RankEnv:
        def text(name: str) -> str:
            try:
                return environ[name]
            except KeyError:
                raise RankEnvError(f"{name} is not set: ranks must be started by the agent") from None

        def number(name: str) -> int:
            try:
                return int(text(name))
            except ValueError:
                raise RankEnvError(f"{name}={environ[name]!r} is not an integer") from None

        return cls(
            rank=number("RANK"),
            world_size=number("WORLD_SIZE"),
            local_rank=number("LOCAL_RANK"),
            local_world_size=number("LOCAL_WORLD_SIZE"),
            node_rank=number("NODE_RANK"),
            master_addr=text("MASTER_ADDR"),
            master_port=number("MASTER_PORT"),
            attempt=number(ATTEMPT),
            progress_file=Path(text(PROGRESS_FILE)),
            messages_socket=Path(text(MESSAGES_SOCKET)),
            memory_tier_dir=Path(text(MEMORY_TIER_DIR)),
            memory_tier_bytes=number(MEMORY_TIER_BYTES),
            memory_peers=number(MEMORY_PEERS) if MEMORY_PEERS in environ else 0,
            memory_limit_bytes=number(MEMORY_LIMIT_BYTES) if MEMORY_LIMIT_BYTES in environ else 0,
            disk_limit_bytes=number(DISK_LIMIT_BYTES) if DISK_LIMIT_BYTES in environ else 0,
            snapshot_disk_dir=Path(environ[SNAPSHOT_DISK_DIR]) if SNAPSHOT_DISK_DIR in environ else None,
            training_file=Path(environ[TRAINING_FILE]) if TRAINING_FILE in environ else None,
            restore=_read_restore(environ),
            skips=parse_skips(environ.get(SKIPPED_SAMPLES, "[]")),
            checkpoint_every_steps=number(CHECKPOINT_EVERY_STEPS),
            memory_every_steps=number(MEMORY_EVERY_STEPS),
            accelerator=text(ACCELERATOR),
            compatibility_key=text(COMPATIBILITY_KEY),
            job=text(JOB),
            grace_seconds=number(GRACE_SECONDS),
            log_dir=Path(text(LOG_DIR)),
            dataset_dir=Path(environ.get(DATASET_DIR, cls.dataset_dir)),
            store=environ.get(STORE),
            cache_bytes=int(environ.get(CACHE_BYTES, 0)),
            rendezvous_fd=number(RENDEZVOUS_FD) if RENDEZVOUS_FD in environ else None,
            elastic_world_sizes=_read_elastic_world_sizes(environ),
        )


def _read_elastic_world_sizes(environ: Mapping[str, str]) -> tuple[int, int] | None:
    if ELASTIC_WORLD_SIZES not in environ:
        return None
    smallest, _, full = environ[ELASTIC_WORLD_SIZES].partition(":")
    if not (smallest.isdecimal() and full.isdecimal()):
        raise RankEnvError(f"{ELASTIC_WORLD_SIZES}={environ[ELASTIC_WORLD_SIZES]!r} is not of the form <min>:<full>")
    return int(smallest), int(full)


def _read_restore(environ: Mapping[str, str]) -> CheckpointId | None:
    if RESTORE not in environ:
        return None
    checkpoint = CheckpointId.parse(environ[RESTORE])
    if checkpoint is None:
        raise RankEnvError(f"{RESTORE}={environ[RESTORE]!r} is not a checkpoint ID: expected <step>.a<attempt>")
    return checkpoint


def parse_skips(text: str) -> tuple[Skip, ...]:
    try:
        return tuple(Skip(**fields) for fields in json.loads(text))
    except (TypeError, ValueError) as error:
        raise RankEnvError(f"{SKIPPED_SAMPLES}={text!r} is not a valid list of samples to skip: {error}") from None
