"""`DeepSeekJob.spec`: the single source of the CRD, its documentation, the chart's copy and the operator's validation."""

import enum
from typing import Annotated, Any

from pydantic import ConfigDict, Field

from ciuic_api.accelerators import CUSTOM, VENDORS, Vendor, text_of
from ciuic_api.schema import Schema, bounded, cel, rules
from ciuic_api.spec.pod.settings import Cache, Memory, Network
from ciuic_api.spec.pod.template import POD_TEMPLATE_SCHEMA
from ciuic_api.training.spec import Training

from .alerts import AlertRoute
from .checkpoint import Checkpoint
from .watchdog import Watchdog


class Accelerator(enum.StrEnum):
    NVIDIA = "nvidia"
    ASCEND = "ascend"
    CAMBRICON = "cambricon"
    CPU = "cpu"
    CUSTOM = CUSTOM


class CustomAccelerator(Schema):
    """Devices of a vendor that has no name here. PyTorch must know them, by itself or by the plugin, and DeepSpeed too."""

    resource: Annotated[
        str | None,
        Field(
            max_length=253,
            json_schema_extra=rules(
                cel(
                    "self.matches('^[a-z0-9.-]+/[A-Za-z0-9._-]+$')",
                    "customAccelerator.resource must be an extended resource as `kubectl describe node` shows it, for example"
                    " example.com/npu",
                )
            ),
        ),
    ] = None
    """Asked for once per rank. Absent: nothing is asked for."""
    device: Annotated[str, Field(min_length=1, max_length=32)]
    """Device module of torch, and DeepSpeed's DS_ACCELERATOR: xpu, hpu ..."""
    backend: Annotated[str, Field(min_length=1, max_length=32)]
    """Of torch.distributed: xccl, hccl ..."""
    environment_prefix: Annotated[str | None, Field(min_length=1, max_length=32)] = None
    """Of the collective library's variables: `network.interface` is then said as PREFIX_SOCKET_IFNAME too."""
    plugin: Annotated[str | None, Field(min_length=1, max_length=128)] = None
    """Python module of the image that is imported before torch is asked for the device."""

    def vendor(self) -> Vendor:
        own = ((f"{self.environment_prefix}_SOCKET_IFNAME", ""),) if self.environment_prefix else ()
        return Vendor(
            resource=self.resource,
            backend=self.backend,
            device=self.device,
            interface_env=(*own, ("GLOO_SOCKET_IFNAME", "")),
            plugin=self.plugin,
        )


class Prefork(enum.StrEnum):
    AUTO = "Auto"
    NEVER = "Never"


class CleanPodPolicy(enum.StrEnum):
    NONE = "None"
    RUNNING = "Running"
    ALL = "All"


class RunPolicy(Schema):
    """When the job pauses, gives up, and is cleaned away."""

    suspend: bool = False
    """Stop gracefully with a last checkpoint, and remove the pods, until it is false again."""
    startup_deadline_seconds: Annotated[
        int | None, bounded("runPolicy.startupDeadlineSeconds", 1, 10**8, "3600 gives a queue an hour")
    ] = None
    """How long the first pods may take to be ready before the job fails. Absent: for ever."""
    active_deadline_seconds: Annotated[
        int | None, bounded("runPolicy.activeDeadlineSeconds", 1, 10**8, "86400 is a day")
    ] = None
    """How long the job may take from its start. Absent: for ever."""
    ttl_seconds_after_finished: Annotated[
        int | None, bounded("runPolicy.ttlSecondsAfterFinished", 0, 10**8, "86400 keeps it a day")
    ] = None
    """When a finished job deletes itself. Absent: never."""
    clean_pod_policy: CleanPodPolicy = CleanPodPolicy.RUNNING
    """Pods deleted when the job has ended: those still running, all, or none."""


class JobSpec(Schema):
    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "has(self.training) != has(self.command)",
                "exactly one of training and command must be given: training for the built-in trainer,"
                " command for your own script",
            ),
            cel(
                "!has(self.command) || self.nodes * self.ranksPerNode == 1 ||"
                " self.command.exists(word, word.contains('--nnodes') || word.contains('--num_machines')) ||"
                " !(['torchrun', 'deepspeed', 'accelerate'].exists(name,"
                " self.command[0] == name || self.command[0].endsWith('/' + name)) || self.command.exists(word, word in"
                " ['torch.distributed.run', 'torch.distributed.launch', 'accelerate.commands.launch'] ||"
                " word.matches('(^|[\\\\n;&|(]) *(exec +)?([^ \\\\n#]*/)?(python3? +-m +)?"
                "(torchrun|deepspeed|accelerate +launch|torch[.]distributed[.](run|launch)) ')))",
                "command starts ranks itself, and as it is run once for each rank, each would train a model alone; write the"
                " script without its launcher, as [python, train.py]",
            ),
            cel(
                "!has(self.command) || !has(self.checkpoint)"
                " || has(self.checkpoint.memory) && has(self.checkpoint.memory.sizeLimit)",
                "checkpoint.memory.sizeLimit is needed with command, whose state nobody can estimate; write three times"
                " what the ranks of a pod keep, for example 24Gi",
            ),
            cel(
                "!has(self.training) || !has(self.training.rankWeights)"
                " || size(self.training.rankWeights) == self.nodes * self.ranksPerNode",
                "training.rankWeights must have a number for each rank; give nodes x ranksPerNode of them",
            ),
            cel(
                "!has(self.training) || self.training.expertParallel <= 1"
                " || self.nodes * self.ranksPerNode % self.training.expertParallel == 0",
                "training.expertParallel must divide nodes x ranksPerNode; lower it, or change the number of ranks",
            ),
            cel(
                "!has(self.training) || has(self.cache) || !(has(self.training.data.sources)"
                " ? self.training.data.sources.exists(s, s.path.startsWith('s3://'))"
                " : self.training.data.path.startsWith('s3://'))",
                "cache is needed for training.data in S3: its shards are kept on a disk of the node; add cache: {}"
                " for one that lives as long as the pod",
            ),
            cel(
                "(self.accelerator == 'custom') == has(self.customAccelerator)",
                "customAccelerator describes accelerator: custom, and no other; give both or neither",
            ),
        )
    )

    nodes: Annotated[int, bounded("nodes", 1, 4096, "it is the number of rank pods")]
    """Rank pods, each on whatever node it fits."""
    ranks_per_node: Annotated[int, bounded("ranksPerNode", 1, 64, "it is the number of accelerators of a pod")] = 1
    """Training processes in each pod, one per accelerator."""
    accelerator: Accelerator = Accelerator.NVIDIA
    """Vendor of the devices: resource name, collective backend and environment follow from it. `custom`: from
    customAccelerator."""
    custom_accelerator: CustomAccelerator | None = None
    image: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The image of the rank pods. It contains the agent and the built-in trainer. Defaults to the chart value `trainerImage`."""
    training: Training | None = None
    command: Annotated[
        tuple[Annotated[str, Field(max_length=4096)], ...] | None, Field(min_length=1, max_length=64)
    ] = None
    """A script that can start under torchrun: it finds RANK, WORLD_SIZE, MASTER_ADDR and their like."""
    prefork: Prefork = Prefork.AUTO
    """`Auto` forks ranks from a process that has already imported torch and similar packages, which makes restarts faster.
    For a `command`, only imports at the top of a Python script, before any user code, are preloaded. `Never` starts each
    rank as a new process."""
    checkpoint: Checkpoint | None = None
    watchdog: Watchdog | None = None
    network: Network = Network()
    memory: Memory = Memory()
    cache: Cache | None = None
    run_policy: RunPolicy = RunPolicy()
    alerts: Annotated[tuple[AlertRoute, ...] | None, Field(max_length=8)] = None
    """Who is told in the chat when something happens to the job."""
    pod_template: Annotated[dict[str, Any] | None, Field(json_schema_extra=POD_TEMPLATE_SCHEMA)] = None

    @property
    def world_size(self) -> int:
        return self.nodes * self.ranks_per_node

    @property
    def vendor(self) -> Vendor:
        return self.custom_accelerator.vendor() if self.custom_accelerator else VENDORS[self.accelerator]

    @property
    def accelerator_text(self) -> str:
        """For `accelerators.row_of`."""
        return text_of(self.vendor) if self.custom_accelerator else str(self.accelerator)


assert {*VENDORS, CUSTOM} == set(Accelerator), "each accelerator needs its row in the vendor table"
