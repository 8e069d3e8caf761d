"""The environment variables that pass a rank's identity, settings and file locations from the agent to the rank.

Scripts get the standard torchrun variables and a few of ours. The built-in trainer reads the whole `RankEnv` from one
variable.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass
from ciuic.protocol.records import CheckpointId, Skip

ATTEMPT = "CIUIC_ATTEMPT"
PROGRESS_FILE = "CIUIC_PROGRESS_FILE"
ACCELERATOR = "CIUIC_ACCELERATOR"
RUN_ID = "CIUIC_RUN_ID"
GRACE_SECONDS = "CIUIC_GRACE_SECONDS"
DISABLED_ADAPTERS = "CIUIC_DISABLED_ADAPTERS"
RANK_ENV = "CIUIC_RANK_ENV"
RENDEZVOUS_FD = "CIUIC_RENDEZVOUS_FD"
"""This variable holds the file descriptor of the rendezvous socket. It is set when the rank process starts."""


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
    """The size of the snapshot volume that all ranks of the pod share. It counts toward the container's memory
    limit."""
    memory_peers: int = 0
    """The number of other pods whose snapshots this pod also holds."""
    memory_limit_bytes: int = 0
    """The memory limit of the whole pod, which the container's cgroup does not show, or 0 if there is none."""
    disk_limit_bytes: int = 0
    """The ephemeral-storage limit that applies to `snapshot_disk_dir`, or 0 if there is none."""
    snapshot_disk_dir: Path | None = None
    """The directory for the built-in trainer's snapshots if memory is short, or None if the pod has no disk volume."""
    disk_margin_fraction: float = 0.2
    """The share of that disk that must stay free."""
    training_file: Path | None = None
    """The JSON file with `spec.training`, including defaults, or None for a custom script."""
    restore: CheckpointId | None = None
    """The checkpoint to restore, which is in the memory tier unless that is bypassed, or None to start at step 0."""
    skips: tuple[Skip, ...] = ()
    """The ranges of training samples to skip, in addition to those recorded in the checkpoint."""
    rolls_back: bool = True
    """If false, the built-in trainer keeps skipping bad steps for as long as its state is finite."""
    has_lacked_memory: bool = False
    """Whether an earlier attempt has lacked host or device memory. The built-in trainer then recomputes every layer."""
    checkpoint_every_steps: int | None = 0
    """The number of steps between checkpoints in the store. With None, the trainer chooses. 0 disables them."""
    memory_every_steps: int | None = 0
    """The same for snapshots that stay in memory. With 0, snapshots are only taken for upload."""
    accelerator: str = "cpu"
    """Identifies the accelerator type, which determines the torch device and the communication backend."""
    compatibility_key: str = ""
    job: str = ""
    """The job's identity in the form `<namespace>/<name>`."""
    job_uid: str = ""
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
    kept_checkpoints: int = 3
    """The number of recent checkpoints that the store keeps."""
    is_local: bool = False
    """Whether the rank runs on a person's machine instead of in a pod. Remedies differ between the two."""
    cache_bytes: int = 0
    """The size limit of the token cache. With 0, only the disk size limits it."""
    elastic_world_sizes: tuple[int, int] | None = None
    """The smallest and the full world size of an elastic job, or None if the size is fixed."""

    @property
    def attempt_dir(self) -> Path:
        """The pod's directory for the files of this attempt."""
        return self.progress_file.parent

    @property
    def stores_checkpoints(self) -> bool:
        return self.checkpoint_every_steps != 0

    @property
    def saves_state(self) -> bool:
        return self.stores_checkpoints or self.memory_every_steps != 0

    @property
    def min_world_size(self) -> int:
        return self.elastic_world_sizes[0] if self.elastic_world_sizes else self.world_size

    @property
    def full_world_size(self) -> int:
        """The world size that the spec declares. It determines the global batch size, even while the job is shrunk."""
        return self.elastic_world_sizes[1] if self.elastic_world_sizes else self.world_size

    def to_environ(self) -> dict[str, str]:
        from dataclasses import asdict  # The startup hook imports this module in every process.

        return {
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
            ACCELERATOR: self.accelerator,
            GRACE_SECONDS: str(self.grace_seconds),
            RANK_ENV: json.dumps(asdict(self), default=str),
        }

    @classmethod
    def from_environ(cls, environ: Mapping[str, str]) -> RankEnv:
        """Read what `to_environ` has written, also in another release with the same `TRAINER_FORMAT`."""
        written = json.loads(environ[RANK_ENV])
        values = {name: written[name] for name in cls.__annotations__ if name in written}
        for name, annotation in cls.__annotations__.items():
            if annotation.startswith("Path") and values.get(name) is not None:
                values[name] = Path(values[name])
        values["skips"] = tuple(Skip(**skip) for skip in values["skips"])
        if values["restore"] is not None:
            values["restore"] = CheckpointId(**values["restore"])
        if values["elastic_world_sizes"] is not None:
            values["elastic_world_sizes"] = tuple(values["elastic_world_sizes"])
        if RENDEZVOUS_FD in environ:
            values["rendezvous_fd"] = int(environ[RENDEZVOUS_FD])
        return cls(**values)
