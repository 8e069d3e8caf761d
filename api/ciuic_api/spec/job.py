"""The model of `DeepSeekJob.spec`, from which the CRD and the API reference are generated.

A spec is checked at up to three points, and each rule belongs at the earliest one that can express it:

1. The API server applies the schema and the CEL rules declared on these models, and the rules of `mutability` to edits.
   Python does not evaluate CEL, so building a model does not check them.
2. `kubectl deepseek run -f` runs the checks of `validation`, which need Python, before it sends the job.
3. The operator runs the same checks and reports errors in the status, because jobs also arrive through other tools.

The docstrings of models and fields are published as their documentation. Most defaults are written into the CRD, so a
stored spec does not show whether the user set a field to its default value.
"""

import enum
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from ciuic.protocol.accelerators import CUSTOM, VENDORS, Vendor, serialize_vendor
from ciuic.protocol.records import MAX_ADAPTER_NAME_CHARACTERS, MAX_ADAPTERS
from ciuic_api.capabilities import Capabilities
from ciuic_api.launchers import LaunchMode, find_launcher, is_rank_command
from ciuic_api.schedulers.adapter import Request
from ciuic_api.schema import Schema, bounded, cel, checked, with_rules
from ciuic_api.spec.pod.settings import Cache, Memory, Network, PreflightPolicy
from ciuic_api.spec.pod.template import ENV_SCHEMA, POD_TEMPLATE_SCHEMA, RESOURCES_SCHEMA, build_effective_template
from ciuic_api.training.spec import Training

from .alerts import AlertRoute
from .checkpoint import Checkpoint
from .datasets import DatasetEntries
from .elastic import ELASTIC_RULES, Elastic
from .project import Code, PackageIndex
from .scheduling import Scheduling
from .watchdog import Watchdog

MAX_ARGUMENTS = 4096
Argument = Annotated[str, Field(max_length=65536)]
AdapterName = Annotated[str, Field(max_length=MAX_ADAPTER_NAME_CHARACTERS, pattern=r"^[A-Za-z0-9._-]+$")]


class Accelerator(enum.StrEnum):
    NVIDIA = "nvidia"
    ASCEND = "ascend"
    CAMBRICON = "cambricon"
    CPU = "cpu"
    CUSTOM = CUSTOM


class CustomAccelerator(Schema):
    """Describes an accelerator that is not built in. Both DeepSpeed and PyTorch (natively or through a plugin) must
    support it."""

    resource: Annotated[
        str | None,
        checked(
            "self.matches('^[a-z0-9.-]+/[A-Za-z0-9._-]+$')",
            "customAccelerator.resource must be an extended resource as `kubectl describe node` shows it, for example"
            " example.com/npu",
            max_length=253,
        ),
    ] = None
    """The Kubernetes extended resource to request once per rank. By default, no resource is requested."""
    device: Annotated[str, Field(min_length=1, max_length=32)]
    """The torch device type, such as xpu or hpu. It is also used as DeepSpeed's DS_ACCELERATOR."""
    backend: Annotated[str, Field(min_length=1, max_length=32)]
    """The torch.distributed backend, such as xccl or hccl."""
    environment_prefix: Annotated[str | None, Field(min_length=1, max_length=32)] = None
    """The prefix of the collective library's environment variables. `network.interface` is exported as
    `<prefix>_SOCKET_IFNAME`."""
    plugin: Annotated[str | None, Field(min_length=1, max_length=128)] = None
    """A Python module in the image that is imported to register the device with torch."""

    def vendor(self) -> Vendor:
        vendor_env = ((f"{self.environment_prefix}_SOCKET_IFNAME", ""),) if self.environment_prefix else ()
        return Vendor(
            resource=self.resource,
            backend=self.backend,
            device=self.device,
            interface_env=(*vendor_env, ("GLOO_SOCKET_IFNAME", "")),
            plugin=self.plugin,
        )


CUSTOM_ACCELERATOR_RULE = cel(
    "(has(self.accelerator) && self.accelerator == 'Custom') == has(self.customAccelerator)",
    "customAccelerator and accelerator: Custom must be used together; set both or neither",
)


class Prefork(enum.StrEnum):
    AUTO = "Auto"
    ENABLED = "Enabled"
    DISABLED = "Disabled"


class HookMode(enum.StrEnum):
    ENABLED = "Enabled"
    DISABLED = "Disabled"


class Hook(Schema):
    """Controls the startup hook, and how the training processes are started again."""

    mode: HookMode = HookMode.ENABLED
    """`Enabled` loads a hook into the Python processes of a `command`. It reports steps and exceptions without changes
    to the script, finds the workers below a launcher, and resumes the Hugging Face Trainer. `Disabled` turns all of
    this off. The built-in trainer never uses the hook."""
    prefork: Prefork = Prefork.AUTO
    """Selects the programs that restart warm, by forking each worker from a process that has done its imports. `Auto`
    forks only the built-in trainer, so a `command` runs from its beginning in every attempt. `Enabled` also traces and
    forks the workers of a `command`, so that its shell, its launcher and its imports are not repeated. `Disabled` forks
    nothing. See docs/scripts/warm-restarts.md."""
    disabled_adapters: Annotated[tuple[AdapterName, ...] | None, Field(min_length=1, max_length=MAX_ADAPTERS)] = None
    """The adapters that the hook does not load, such as `lightning` or `transformers`. Their frameworks are then
    neither observed nor resumed. An unknown name raises the warning `SpecIgnored`."""


class CleanPodPolicy(enum.StrEnum):
    NONE = "None"
    RUNNING = "Running"
    ALL = "All"


class RunPolicy(Schema):
    """Controls suspension, deadlines and cleanup of the job."""

    suspend: bool = False
    """If true, the job saves a final checkpoint and its pods are deleted. Set it to false to resume."""
    startup_deadline_seconds: Annotated[int | None, bounded(1, 10**8)] = None
    """The job fails if its first pods are not ready within this many seconds. By default, there is no limit."""
    active_deadline_seconds: Annotated[int | None, bounded(1, 10**8)] = None
    """The time limit, counted from when all pods have nodes. When it is reached, the job saves a final checkpoint and
    fails. A job that is resumed, updated, retried or requeued gets the full time again. By default, there is no
    limit."""
    max_stop_seconds: Annotated[int, bounded(60, 86400)] = 3600
    """The longest time that a planned stop, such as a suspension, or the last upload of a failed job may take. A stop
    gets 300 seconds, and more only while its save or upload advances. A preemption and the time limit allow at most
    3600 seconds. An evicted pod has its grace period instead."""
    ttl_seconds_after_finished: Annotated[int | None, bounded(0, 10**8)] = None
    """The job is deleted this many seconds after it finishes, and its run stays in the store. By default, it is
    kept."""
    clean_pod_policy: CleanPodPolicy = CleanPodPolicy.RUNNING
    """Selects the pods to delete when the job finishes: those that are still running, all, or none. With `Running`, a
    pod in which only a sidecar is running is stopped but not deleted, so that its logs are kept, unless the sidecar
    ignores SIGTERM."""


class JobSpec(Schema):
    model_config = with_rules(
        cel(
            "has(self.training) != has(self.command)",
            "exactly one of training and command must be given: training for the built-in trainer,"
            " command for a custom script",
        ),
        cel(
            "has(self.command) || !has(self.args) && !(self.launchMode in ['PerNode', 'Ray'])",
            "args and launchMode: PerNode or Ray require command;"
            " set it (the image's ENTRYPOINT is not used), or remove them",
        ),
        cel(
            "!has(self.checkpoint) || !has(self.checkpoint.directory) || !has(self.training)",
            "checkpoint.directory cannot be combined with training, which saves checkpoints to memory; remove it",
        ),
        cel(
            "!has(self.checkpoint) || !has(self.checkpoint.exclude) || !has(self.training)",
            "checkpoint.exclude applies only to a command that saves to a directory; remove it",
        ),
        cel(
            "!has(self.checkpoint) || !has(self.checkpoint.completionMarker) && !has(self.checkpoint.resumeArgs)"
            " || !has(self.training)",
            "checkpoint.completionMarker and checkpoint.resumeArgs apply only to a command that saves to a directory;"
            " remove them",
        ),
        cel(
            "!has(self.checkpoint) || !has(self.checkpoint.automaticSaves) || !has(self.training)",
            "checkpoint.automaticSaves applies only to a command that saves to a directory; remove it, and set"
            " training.snapshots.everySteps instead",
        ),
        cel(
            "!has(self.training) || !has(self.checkpoint) || self.checkpoint.automaticResume != 'Disabled'",
            "checkpoint.automaticResume cannot be Disabled with training, because the built-in trainer always resumes;"
            " remove it",
        ),
        cel(
            "!has(self.training) || !has(self.training.rankWeights) || !has(self.training.rankWeights.values)"
            " || size(self.training.rankWeights.values) == self.nodes * self.ranksPerNode",
            "training.rankWeights.values must have a number for each rank; list nodes x ranksPerNode values",
        ),
        cel(
            "!has(self.training) || self.training.expertParallel <= 1"
            " || self.nodes * self.ranksPerNode % self.training.expertParallel == 0",
            "training.expertParallel must divide nodes x ranksPerNode; lower it, or change the number of ranks",
        ),
        cel(
            "!has(self.training) || self.training.accumulation.mode != 'Dynamic' || !has(self.accelerator)"
            " || self.accelerator == 'nvidia' || has(self.training.accumulation.prometheus)",
            "training.accumulation.mode Dynamic can read the load of NVIDIA GPUs only; for other accelerators, set"
            " training.accumulation.prometheus",
        ),
        cel(
            "has(self.training) || !has(self.watchdog) || !has(self.watchdog.replaceStragglers)",
            "watchdog.replaceStragglers has no effect with command, because only the built-in trainer measures its"
            " ranks; remove it",
        ),
        cel(
            "!has(self.hook.disabledAdapters) || has(self.command) && self.hook.mode != 'Disabled'",
            "hook.disabledAdapters has no effect with training or hook.mode: Disabled, which load no adapter;"
            " remove it",
        ),
        CUSTOM_ACCELERATOR_RULE,
        cel(
            "has(self.command) || !has(self.code) && !has(self.packageIndex)",
            "code and packageIndex require command, because the built-in trainer installs nothing; remove them",
        ),
        *ELASTIC_RULES,
    )

    class_name: Annotated[str | None, Field(max_length=253)] = None
    """The DeepSeekJobClass that provides the settings which the job leaves out. Defaults to the default class of the
    namespace. An empty string selects no class. The job keeps the settings that the class had when the job was
    created."""
    nodes: Annotated[int, bounded(1, 4096)] = 1
    """The number of training pods. Several pods can be scheduled on the same Kubernetes node."""
    ranks_per_node: Annotated[int, bounded(1, 64)] = 1
    """The number of training processes in each pod, one per accelerator."""
    accelerator: Accelerator = Accelerator.NVIDIA
    """The accelerator vendor, which determines the resource name, collective backend and environment variables. With
    `Custom`, they come from customAccelerator."""
    custom_accelerator: CustomAccelerator | None = None
    image: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The image of the rank pods. A `command` can use any image, because the agent is injected. `training` runs the
    trainer that this image holds; see docs/trainer/image.md. Defaults to the image of the job's class for a `command`,
    and then to the chart value `trainerImage`."""
    training: Training | None = None
    command: Annotated[tuple[Argument, ...] | None, Field(min_length=1, max_length=MAX_ARGUMENTS)] = None
    """A custom training command: a script, or a launcher such as torchrun. `$(NAME)` is replaced with an environment
    variable as in a pod, including RANK, WORLD_SIZE and MASTER_ADDR."""
    args: Annotated[tuple[Argument, ...] | None, Field(max_length=MAX_ARGUMENTS)] = None
    """Arguments that are appended to `command`."""
    code: Code | None = None
    datasets: DatasetEntries = None
    """Data that each pod downloads before it starts its ranks. `kubectl deepseek run --data` sets it. It requires
    `checkpoint.path`."""
    package_index: PackageIndex | None = None
    env: Annotated[tuple[dict[str, Any], ...] | None, Field(json_schema_extra=ENV_SCHEMA)] = None
    """Environment variables of the training container, written as in a pod: `name`, and `value` or `valueFrom`."""
    resources: Annotated[dict[str, Any] | None, Field(json_schema_extra=RESOURCES_SCHEMA)] = None
    """The `requests`, `limits` and `claims` of each pod's training container, written as in a pod. Accelerators follow
    from `ranksPerNode`, and the memory tier is added to the memory."""
    launch_mode: LaunchMode = LaunchMode.AUTO
    """`PerRank` runs `command` once per rank. `PerNode` runs it once per pod, for launchers that start their own
    workers. `Ray` starts a Ray cluster in the pods and runs `command` once, as its driver. `Auto` starts a Python
    program as PerRank and any other command as PerNode. It switches once, before the first step, if the command turns
    out to need the other mode."""
    hook: Hook = Hook()
    checkpoint: Checkpoint | None = None
    watchdog: Watchdog | None = None
    elastic: Elastic | None = None
    network: Network = Network()
    preflight: PreflightPolicy = PreflightPolicy()
    memory: Memory = Memory()
    cache: Cache | None = None
    scheduling: Scheduling = Scheduling()
    run_policy: RunPolicy = RunPolicy()
    alerts: Annotated[tuple[AlertRoute, ...] | None, Field(max_length=8)] = None
    """The receivers that get alerts about this job. With the watchdog, it defaults to all receivers that the namespace
    may use. An empty list turns alerts off."""
    pod_template: Annotated[dict[str, Any] | None, Field(json_schema_extra=POD_TEMPLATE_SCHEMA)] = None

    @property
    def effective_template(self) -> dict[str, Any]:
        """The pod template including `env` and `resources`.

        Read this instead of those three fields, after validating them.
        """
        return build_effective_template(
            {"podTemplate": self.pod_template, "env": self.env, "resources": self.resources}
        )

    @property
    def world_size(self) -> int:
        return self.nodes * self.ranks_per_node

    @property
    def min_world_size(self) -> int:
        """The smallest number of ranks that the job may train on, at which each rank needs the most memory."""
        return self.elastic.min_nodes * self.ranks_per_node if self.elastic else self.world_size

    @property
    def full_command(self) -> tuple[str, ...]:
        """The custom command followed by its arguments. It is empty for the built-in trainer."""
        return (*(self.command or ()), *(self.args or ()))

    @property
    def initial_launch_mode(self) -> LaunchMode:
        """The launch mode of the first attempt, with `Auto` resolved from the command line."""
        if self.launch_mode is not LaunchMode.AUTO:
            return self.launch_mode
        if find_launcher(self.full_command):
            return LaunchMode.PER_NODE
        # Without the hook, a launcher is still noticed at run time, but a worker that trains alone is not.
        if is_rank_command(self.full_command) or self.hook.mode is not HookMode.ENABLED:
            return LaunchMode.PER_RANK
        return LaunchMode.PER_NODE

    @property
    def wants_warm_restarts(self) -> bool:
        """Whether `hook.prefork` covers this job's program. A user's own program is forked only on request."""
        if self.hook.prefork is Prefork.AUTO:
            return self.capabilities.has_managed_loop
        return self.hook.prefork is Prefork.ENABLED

    @property
    def capabilities(self) -> Capabilities:
        checkpoint = self.checkpoint
        is_built_in = self.training is not None
        return Capabilities(
            has_managed_loop=is_built_in,
            has_store=checkpoint is not None and checkpoint.path is not None,
            has_checkpoint_directory=checkpoint is not None and not is_built_in,
        )

    @property
    def vendor(self) -> Vendor:
        return self.custom_accelerator.vendor() if self.custom_accelerator else VENDORS[self.accelerator]

    @property
    def serialized_accelerator(self) -> str:
        """The accelerator as it is passed to agents and ranks: a built-in vendor name, or JSON for a custom
        accelerator."""
        return serialize_vendor(self.vendor) if self.custom_accelerator else str(self.accelerator)

    def build_scheduler_request(self, labels: Mapping[str, str], annotations: Mapping[str, str]) -> Request:
        """Return what a job with this spec and metadata asks of schedulers at its full size.

        The pod template must be valid.
        """
        scheduling = self.scheduling
        return Request(
            labels=labels,
            annotations=annotations,
            gang_scheduler=scheduling.gang_scheduler,
            queue=scheduling.queue,
            topology=scheduling.topology,
            pod_template=self.pod_template or {},
            nodes=self.nodes,
            max_nodes=self.nodes,
            spares=self.watchdog.spares if self.watchdog is not None else 0,
        )


assert {*VENDORS, CUSTOM} == set(Accelerator), "every accelerator needs an entry in VENDORS"
