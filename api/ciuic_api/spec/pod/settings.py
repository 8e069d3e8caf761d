"""Models for `spec.network`, `spec.memory`, `spec.cache` and `spec.preflight`: the node resources of pods, and their
checks."""

import enum
from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Quantity, Schema, bounded, cel, checked, with_rules
from ciuic_api.wire.preflight import PreflightMode


class RdmaMode(enum.StrEnum):
    DISABLED = "Disabled"
    SHARED_DEVICE = "SharedDevice"
    SRIOV = "SRIOV"
    HOST_NETWORK = "HostNetwork"
    DRA = "DRA"


_MODE = "(has(self.mode) ? self.mode : 'Disabled')"


class Rdma(Schema):
    """Configures RDMA devices for the training pods."""

    model_config = with_rules(
        cel(
            f"{_MODE} != 'SharedDevice' || has(self.resourceName)",
            "network.rdma.resourceName is required with mode SharedDevice; name the device plugin's resource,"
            " for example rdma/hca_shared_devices_a",
        ),
        cel(
            f"{_MODE} != 'SRIOV' || has(self.resourceName) && has(self.networks)",
            "network.rdma.resourceName and networks are required with mode SRIOV; name the resource of the virtual"
            " functions and their NetworkAttachmentDefinition",
        ),
        cel(
            f"!({_MODE} in ['Disabled', 'DRA']) || !has(self.resourceName)",
            "network.rdma.resourceName has no effect without a mode, or with mode Disabled or DRA; set"
            " mode: SharedDevice or remove it",
        ),
        cel(
            "has(self.resourceName) || self.count == 1",
            "network.rdma.count has no effect without resourceName; remove it",
        ),
        cel(
            f"({_MODE} == 'DRA') == has(self.resourceClaimTemplateName)",
            "network.rdma.resourceClaimTemplateName and mode DRA require each other; set both or neither",
        ),
        cel(
            f"{_MODE} != 'HostNetwork' || !has(self.networks)",
            "network.rdma.networks has no effect with mode HostNetwork; remove it",
        ),
        cel(
            f"{_MODE} != 'Disabled' || !self.require && !has(self.runAsRoot)",
            "network.rdma.require and runAsRoot have no effect without a mode, or with mode Disabled; set a mode or"
            " remove them",
        ),
    )

    mode: RdmaMode | None = None
    """How pods get RDMA devices: from the shared device plugin, as SR-IOV virtual functions through Multus, in the
    node's network namespace, or through dynamic resource allocation. Without a mode, pods get none, and a GPU job on
    several nodes warns when it uses TCP. `Disabled` accepts TCP without that warning. See docs/cluster/network.md."""
    resource_name: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """Name of the device plugin's resource, for example rdma/hca_shared_devices_a."""
    count: Annotated[int, bounded(1, 64)] = 1
    """The number of units of the RDMA resource to request per pod."""
    networks: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The pod's secondary networks, as a value for the k8s.v1.cni.cncf.io/networks annotation."""
    resource_claim_template_name: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """The ResourceClaimTemplate in the job's namespace from which each pod claims its devices in mode `DRA`."""
    require: bool = False
    """If true, the job fails when its pods communicate over TCP sockets. Otherwise, it raises TransportDegraded."""
    run_as_root: bool | None = None
    """Whether the trainer runs as root, which the IPC_LOCK capability needs. By default, the chart's trainer image runs
    as root and other images keep their user. False also omits IPC_LOCK, so nodes need a higher memlock limit."""

    @property
    def is_requested(self) -> bool:
        return self.mode not in (None, RdmaMode.DISABLED)


class Network(Schema):
    """Network settings for communication between ranks."""

    interface: Annotated[
        str | None,
        checked(
            "self.matches('^[=^]{0,2}[A-Za-z0-9_.@-]{1,15}(,[A-Za-z0-9_.@-]{1,15})*$') && !self.startsWith('=^')"
            " && self != 'auto'",
            "network.interface must be Auto (with a capital A), or interface names as in NCCL_SOCKET_IFNAME, for"
            " example ib0, =eth1,eth2 or ^docker",
            max_length=255,
        ),
    ] = None
    """The network interface for collective operations. `Auto` measures the interfaces and selects the fastest that
    connects all pods. Other values use the syntax of NCCL_SOCKET_IFNAME: a list of names or prefixes, with `=` for
    exact names and `^` to exclude. By default, the collective library chooses."""
    rdma: Rdma = Rdma()


class HugePages(enum.StrEnum):
    INHERIT = "Inherit"
    DISABLED = "Disabled"


class Memory(Schema):
    """Memory settings of the rank pods."""

    shm: Quantity | None = None
    """A size limit for /dev/shm. By default it has none of its own. Its contents always count toward the container's
    memory limit."""
    transparent_huge_pages: HugePages = HugePages.INHERIT
    """`Disabled` turns off transparent huge pages for the training processes. `Inherit` uses the node's setting."""


class CacheMedium(enum.StrEnum):
    EMPTY_DIR = "EmptyDir"
    HOST_PATH = "HostPath"


class Cache(Schema):
    """A local disk cache, mounted at /cache and exported as CIUIC_CACHE_DIR. Token shards from S3 are stored in its
    ciuic-tokens directory, which jobs on the same node can share. The least recently used shards are evicted to stay
    below `size` and below 90% disk usage. Without `size`, it also holds the caches of Hugging Face, Triton and
    Inductor, unless you or the image have placed them. A HostPath cache also holds the trainer's snapshots if memory is
    short."""

    model_config = with_rules(
        cel(
            "self.medium != 'HostPath' || has(self.path)",
            "cache.path is required with medium HostPath; set it to a directory on the node's local disk",
        ),
        cel(
            "self.medium != 'EmptyDir' || !has(self.path)",
            "cache.path has no effect with medium EmptyDir; set medium: HostPath or remove it",
        ),
        cel(
            "self.medium != 'HostPath' || !has(self.size)",
            "cache.size has no effect with medium HostPath: a hostPath volume has no size limit; remove it",
        ),
    )

    medium: CacheMedium = CacheMedium.EMPTY_DIR
    """The volume type of the cache. `EmptyDir` is deleted with the pod. `HostPath` is a directory on the node that
    outlives the pod. The chart's trainer image runs as root to write to it, unless podTemplate selects a user."""
    path: Annotated[
        str | None,
        checked(
            "self.startsWith('/')", "cache.path must be an absolute path, for example /mnt/nvme0/cache", max_length=1024
        ),
    ] = None
    """The directory on the node for a HostPath cache."""
    size: Quantity | None = None
    """The size limit of an EmptyDir cache. By default, only the node's disk limits it."""


class PreflightPolicy(Schema):
    """The checks that run before the first attempt and after a pod is replaced. In-place restarts skip them."""

    model_config = with_rules(
        cel(
            "!has(self.mode) || self.mode != 'Disabled' || !has(self.benchmark) || !self.benchmark",
            "preflight.benchmark has no effect with mode Disabled; set mode: Warn or remove it",
        )
    )

    mode: PreflightMode = PreflightMode.REQUIRE
    """With `Require`, ranks do not start while a check reports an error. `Warn` only reports findings, and `Disabled`
    ignores them."""
    benchmark: bool = False
    """Whether to measure the bandwidth of all-reduce between all ranks. `kubectl deepseek doctor` shows the result.
    The image must include PyTorch."""
    max_replacements: Annotated[int, bounded(0, 8)] = 2
    """How many nodes with fewer or slower RDMA ports than the others may be replaced during the job's lifetime, in
    mode Require. With 0, such nodes are only reported."""
