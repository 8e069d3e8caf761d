"""The agent's static configuration, which the operator passes as JSON in CIUIC_AGENT_CONFIG.

It is constant for the lifetime of the pod. Values that can change, such as the slot and attempt, arrive in directives.
"""

import enum
import ssl
from typing import Any, Literal

import msgspec

from ciuic_api.capabilities import Capabilities

ENV = "CIUIC_AGENT_CONFIG"
TOKEN_PATH = "/var/run/secrets/ciuic.io/token"
CA_BUNDLE_FILE = "ca.crt"
"""This file next to the token has the CA certificates of the agent server. They change during a rotation."""
SCRATCH_PATH = "/tmp/ciuic"
MEMORY_TIER_PATH = "/ciuic/memory"
DISK_PATH = "/ciuic/disk"
"""Automatic saves and snapshots that do not fit in memory go here. The agent finds it next to the memory tier."""
DATASETS_PATH = "/ciuic/datasets"
"""A job with datasets has a volume here, for the progress of their download and the local files of `spec.training`."""
STORE_VOLUME_PATH = "/ciuic/checkpoints"
TRANSFER_CONCURRENCY = 64
CACHE_ENV = "CIUIC_CACHE_DIR"
TMP_PATH = "/tmp"
READ_ONLY_ROOT_VARIABLES = {
    "XDG_CACHE_HOME": f"{TMP_PATH}/.cache",
    "TRITON_HOME": TMP_PATH,
    "TRITON_CACHE_DIR": f"{TMP_PATH}/.triton",
}
"""Hugging Face, PyTorch, Triton and DeepSpeed write to the home directory unless these variables are set."""
STORE_KEYS_ENV = "CIUIC_STORE_KEYS_DIR"
SESSION_TOKEN = "AWS_SESSION_TOKEN"
STORE_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", SESSION_TOKEN)
REDACT_ENV_PREFIX = "CIUIC_REDACT_"
"""The agent masks the values of variables with this prefix, and does not pass these variables to the ranks."""


class ShmLimit(enum.StrEnum):
    """The setting that determines the size of a pod's /dev/shm."""

    FIELD = "Field"
    VOLUME = "Volume"
    POD_MEMORY = "PodMemory"

    @property
    def remedy(self) -> str:
        """The remedy for a /dev/shm that is too small."""
        return {
            ShmLimit.FIELD: "raise or remove memory.shm",
            ShmLimit.VOLUME: "enlarge the volume that spec.podTemplate has for /dev/shm, or remove it",
            ShmLimit.POD_MEMORY: "raise limits.memory in spec.resources, which also limits /dev/shm",
        }[self]


LINKS_DIRECTORY = "_links"
"""The links to a namespace's runs are in this directory, beside the runs. No job can have its name."""


class StoreConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The location of a run's checkpoints.

    Credentials come from the directory named by STORE_KEYS_ENV, or else from the standard AWS environment variables.
    """

    bucket: str
    """The name of the bucket or, with `directory`, of the PersistentVolumeClaim. It is empty for a local path."""
    prefix: str
    """The key prefix of the run, without a trailing slash: `<path>/<run>`."""
    endpoint: str | None = None
    region: str | None = None
    path_style: bool | None = None
    directory: str | None = None
    """If set, objects are files below this directory, and the S3 settings apply only to training inputs."""
    concurrency: int = TRANSFER_CONCURRENCY
    """The number of parts that a pod transfers at the same time."""


class Dataset(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of `spec.datasets`."""

    source: str
    """An S3 URI, or the digest of an uploaded dataset."""
    path: str
    """The dataset's path in the pod. With a final slash, it is a directory even if the source is one file."""


class ArchivedJob(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts about a job that only the operator knows, for the summary in the run's archive."""

    created: float
    """The Unix time at which the job was created."""
    owner: str | None = None
    spec: dict[str, Any] = {}
    """The spec as camelCase JSON, with hashes in place of the values of variables."""
    link: str | None = None
    """The key of the link to the run, if the run is elsewhere in the class's bucket. See `ciuic_store.run_links`."""


class Attachment(msgspec.Struct, frozen=True, kw_only=True):
    """The surroundings that a local command takes over from its runner. The agent inherits these descriptors."""

    streams: tuple[int, int, int]
    """The descriptors that become the command's standard input, output and error."""
    descriptors: tuple[int, ...]
    """The other descriptors of the caller, which keep their numbers."""
    process_group: int


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    namespace: str
    job: str
    job_uid: str
    cluster: str
    incarnation: int
    nodes: int
    ranks_per_node: int
    accelerator: str
    server_url: str
    """The URL of the operator's agent server: `wss://host:port/v1/agent`."""
    min_nodes: int = 0
    """The smallest size of an elastic job, or 0 if it is not elastic. Directives then give the current size."""
    compatibility_key: str = ""
    """The job's checkpoint compatibility key. Checkpoints with an incompatible key are rejected."""
    fingerprint: dict[str, tuple[str, ...]] = {}
    """The settings of the built-in trainer that make the job one experiment. See `fingerprint`."""
    former_fingerprint: dict[str, tuple[str, ...]] = {}
    """The fields of the fingerprint that an earlier version wrote differently."""
    command: tuple[str, ...] = ()
    """The command of a custom training script. It is empty for the built-in trainer."""
    code_digest: str | None = None
    """The digest of the code snapshot in the store, as `sha256:<hex>`, or None if the code is not pinned."""
    requirements: str | None = None
    """The path of the requirements file, relative to `working_directory`."""
    working_directory: str | None = None
    """The directory for the snapshot, in which the command starts. It is None without a snapshot."""
    project: str = ""
    """The resolved working directory of a local run. Its saves follow it when it is moved or copied."""
    datasets: tuple[Dataset, ...] = ()
    datasets_prefix: str = ""
    """The key prefix of the namespace's uploaded datasets in the store."""
    datasets_directory: str = DATASETS_PATH
    training: dict[str, Any] | None = None
    """The job's `spec.training` as camelCase JSON, with defaults filled in."""
    store: StoreConfig | None = None
    archived_job: ArchivedJob | None = None
    """If this is set, the agent keeps the job's summary, log and curves in the store."""
    hidden_variables: tuple[str, ...] = ()
    """The variables that hold the keys from `checkpoint.secretName`. Ranks do not receive them."""
    checkpoint_directory: str | None = None
    """The directory in which the script saves checkpoints. It is empty if it must be discovered, and None if unused."""
    completion_marker: str | None = None
    """A pattern for the name of the file that the script writes last in each save."""
    program_checksum: int = 0
    """Changes with the parts of the spec through which a user can give a script other settings."""
    checkpoint_pattern: str | None = None
    """A pattern for the files or directories that are checkpoints."""
    excluded_paths: tuple[str, ...] = ()
    """Patterns for the paths in the checkpoint directories that the agent ignores."""
    resume_args: tuple[str, ...] = ()
    """The words to append to `command` when a checkpoint was restored."""
    save_overhead_fraction: float = 0.0
    """The share of the training time that a script's automatic saves may take. With 0, there are none."""
    runs_user_hooks: bool = False
    """Whether automatic saves may call save hooks from the user's own code."""
    checkpoint_every_steps: int | None = 0
    memory_every_steps: int | None = 0
    """For both intervals, None lets the built-in trainer choose, and 0 turns the saves off."""
    memory_tier_bytes: int = 0
    memory_peers: int = 0
    """The number of peer pods that hold a replica of this pod's snapshots: 0 or 1."""
    memory_limit_bytes: int = 0
    """The memory limit of the whole pod, which the container's cgroup does not show, or 0 if there is none."""
    disk_limit_bytes: int = 0
    """The trainer's ephemeral-storage limit, or 0 if there is none."""
    volume_limits: dict[str, int] = {}
    """The size in bytes above which the kubelet evicts the pod, for each mount point on the node's disk except
    DISK_PATH."""
    persistent_paths: tuple[str, ...] = ()
    """The mount points of the volumes that outlive the pod."""
    secret_paths: tuple[str, ...] = ()
    """The mount points of the user's Secrets, whose values the agent masks."""
    private_shm_directory: str | None = None
    """The path of /dev/shm if it is the operator's volume and no sidecar mounts it. Only then does a restart clean
    it."""
    shm_limit: ShmLimit | None = None
    """This is None outside a pod."""
    cache_bytes: int = 0
    """The size limit of the cache volume. With 0, only the disk size limits it."""
    has_cache_disk: bool = False
    """Whether the cache volume is a host directory or an ephemeral claim, which the kubelet's limits do not cover."""
    interface: str | None = None
    disable_transparent_huge_pages: bool = False
    rdma: bool = False
    """Whether the job has requested RDMA devices."""
    require_rdma: bool = False
    prefork: bool = False
    """Whether ranks are forked from a process that has already imported PyTorch, instead of being started with exec."""
    startup_hook: bool = True
    """Whether the Python processes of a custom command load the startup hook."""
    disabled_adapters: tuple[str, ...] = ()
    grace_seconds: int = 30
    chaos: bool = False
    """Whether fault injection is allowed in this pod."""
    host: Literal["Pod", "Machine"] = "Pod"
    attachment: Attachment | None = None
    """If this is set, the command starts as its user has typed it, and the agent launches no ranks."""

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(
            has_managed_loop=not self.command,
            has_store=self.store is not None,
            has_checkpoint_directory=self.checkpoint_directory is not None,
        )


def find_store_directory(store_path: str) -> str | None:
    """Return the directory to which the keys of a store are relative, or None for a bucket."""
    if store_path.startswith("/"):  # Only a local run can have such a path.
        return "/"
    return STORE_VOLUME_PATH if store_path.startswith("pvc://") else None


def get_code_key(prefix: str, digest: str, suffix: str = "tar.gz") -> str:
    """Return the key of a code snapshot, or of a record about it, in the run with this prefix."""
    return f"{prefix}/code/{digest.removeprefix('sha256:')}.{suffix}"


def get_datasets_prefix(store_path: str, namespace: str) -> str:
    """Return the key prefix of a namespace's uploaded datasets in the store that `checkpoint.path` names."""
    prefix = store_path.partition("://")[2].partition("/")[2].strip("/")
    return f"{prefix}/{namespace}/_datasets".lstrip("/")


def encode(config: AgentConfig) -> str:
    """Encode the configuration so that the kubelet finds no `$(NAME)` or `$$` to expand, which could corrupt the
    JSON."""
    return msgspec.json.encode(config).decode().replace("$(", r"$\u0028").replace("$$", r"\u0024\u0024")


def decode(text: str) -> AgentConfig:
    return msgspec.json.decode(text, type=AgentConfig)


def create_tls_context(ca_pem: str) -> ssl.SSLContext:
    """Return a client context that trusts only the given certificates, whether or not they are root CAs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=ca_pem)
    return context
