"""Label keys, annotation keys, API paths and the naming rules for a job's objects."""

import re
from dataclasses import dataclass

LABEL_WATCHDOG = "ciuic.io/watchdog"
ANNOTATION_CHECKPOINT_PATH = "ciuic.io/checkpoint-path"
ANNOTATION_TAKE_OVER = "ciuic.io/take-over-run"
ANNOTATION_OWNER = "ciuic.io/owner"
"""A job annotation with the user who created the job. Anyone who can edit the job can change it, so it proves
nothing."""
ANNOTATION_RESTART = "ciuic.io/restarted-at"
"""A job annotation that restarts the ranks, or retries a failed job, each time its value, usually a timestamp,
changes."""
ANNOTATION_RESTART_OPTIONS = "ciuic.io/restart-options"
ANNOTATION_SAVE = "ciuic.io/save-requested-at"
"""A job annotation that requests a checkpoint each time its value changes."""
MAX_REQUEST_CHARACTERS = 64
"""Only this much of these two annotations is compared and recorded."""
ANNOTATION_CHAOS = "ciuic.io/chaos"
"""A pod annotation that is set to `allowed` if fault injection is enabled."""
ANNOTATION_AVOID = "ciuic.io/avoid-nodes"
"""A job annotation with a comma-separated list of nodes on which new pods must not run."""
ANNOTATION_AGENT_SERVER = "ciuic.io/agent-server"
"""A pod annotation with the URL of the operator that the pod's agent connects to."""
ANNOTATION_AGENT_SERVER_CA = "ciuic.io/agent-server-ca"
"""A pod annotation with the CA certificates that the agent trusts. The operator updates it during a rotation."""
ANNOTATION_INTERFACE = "ciuic.io/network-interface"
ANNOTATION_RDMA = "ciuic.io/rdma"
ANNOTATION_HUGE_PAGES = "ciuic.io/transparent-huge-pages"
"""These three pod annotations show the job's settings to people. Changing them has no effect."""

OBJECT_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
"""Matches the name of a Kubernetes object, such as a node or a job. Check a name with it before it becomes part of a
URL."""

QUOTA_EXCEEDED_TEXT = "exceeded quota"
POD_SECURITY_TEXT = "violates PodSecurity"
"""The API server has no reason codes for these two rejections of a pod, so they are recognized by their text."""

LABEL_JOB = "ciuic.io/job"
LABEL_JOB_UID = "ciuic.io/job-uid"
LABEL_SLOT = "ciuic.io/slot"
LABEL_INCARNATION = "ciuic.io/incarnation"
LABEL_QUOTA_INDEX = "ciuic.io/quota-index"
"""A pod label with the pod's position in the job's quota. It does not change when a spare is promoted."""
ANNOTATION_GROUP_SETTINGS = "ciuic.io/group-settings"
"""An annotation of a Workload or PodGroup with the hash of the job settings that it was created from."""
LABEL_LEADER = "ciuic.io/leader"
"""The operator's Service selects the one replica that has this label."""
LEASE_NAMESPACE = "kube-system"
LEASE_NAME = "deepseekjob-operator"
"""All installations share one leader election Lease, because two cluster-wide operators would conflict over every
job."""
ANNOTATION_AGENT_IMAGE = "ciuic.io/agent-image"
ANNOTATION_TRAINER_IMAGE = "ciuic.io/trainer-image"
"""The leader publishes its default images in these annotations of the Lease, which every user can read."""
ANNOTATION_CLUSTER = "ciuic.io/cluster"
"""An annotation of the Lease with the UID by which the claims in a store name this cluster."""

JSON_RECORD_PREFIX = re.compile(r'\{"kind": "[a-z-]+", "time": ')
"""Matches the start of a structured JSON record in a rank's output. Rank 0 also logs a human-readable version."""

CONTAINER = "trainer"
"""The name of the container that runs the agent and its ranks. A podTemplate uses this name to customize it."""
AGENT_INIT_CONTAINER = "ciuic-agent"
"""The name of the init container that copies the agent into the pod, and of the volume that it fills."""
AGENT_PATH = "/ciuic"
"""The mount path of the agent's volume in the trainer container."""
WORKSPACE_PATH = "/workspace"
"""The working directory of a job that has `spec.code`. It is a volume of the pod."""
AGENT_PYTHON = f"{AGENT_PATH}/bin/python"
"""The agent's isolated interpreter, which works in any image."""

SPARE = -1
"""The slot (pod index) value of a spare pod, which has no slot yet. Its slot label is `spare`."""
NO_SLOT = -2
"""The slot (pod index) value of a pod whose slot label is missing or invalid. Such a pod never runs ranks."""

MAX_JOB_NAME = 50
"""The maximum length of a job name. The pod name `<job>-spare-<incarnation>` must fit in a 63-character DNS label with
a 6-digit incarnation."""

RESERVED_ENV = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "GROUP_RANK",
    "NODE_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_RESTART_COUNT",
    "CIUIC_AGENT_CONFIG",
)
"""The environment variables that the operator and the agent reserve. A job that sets one is rejected."""


LOCAL_OPTION = " --local"
LOCAL_COMMANDS = ("checkpoints", "diagnostics", "download", "logs", "restart", "status")
"""The subcommands that may be suggested for a problem of a local run."""
_PLUGIN_COMMAND = re.compile(r"kubectl deepseek ((?:checkpoints )?[a-z-]+)([^`\n\"&]*)")


def localize_commands(text: str) -> str:
    """Write the plugin's commands in a text as they are used for local runs."""

    def rewrite(command: re.Match[str]) -> str:
        arguments = re.sub(r" (-n local|--local)\b", "", command[2])
        return f"deepseekjob {command[1]}{arguments}"

    return _PLUGIN_COMMAND.sub(rewrite, text)


def parse_node_names(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of node names and remove duplicates. The names are not validated."""
    return tuple(dict.fromkeys(name for part in text.split(",") if (name := part.strip())))


def slot_label(slot: int) -> str:
    return "spare" if slot == SPARE else str(slot)


def parse_slot_label(label: str | None) -> int:
    if label == slot_label(SPARE):
        return SPARE
    return int(label) if label is not None and label.isdecimal() else NO_SLOT


def pod_name(job: str, slot: int, incarnation: int, *, has_spares: bool = True) -> str:
    """Return the name for a new pod. One without a slot keeps this name when it gets a slot and a new incarnation."""
    role = "extra" if slot == SPARE and not has_spares else slot_label(slot)
    return f"{job}-{role}-{incarnation}"


def token_audience(namespace: str, name: str, uid: str) -> str:
    """Return the audience of a pod's service account token.

    It identifies one job, so pods cannot impersonate other jobs.
    """
    return f"deepseekjob/{namespace}/{name}/{uid}"


def default_run(namespace: str, name: str) -> str:
    return f"{namespace}/{name}"


@dataclass(frozen=True)
class Resource:
    """A kind of object in the Kubernetes API."""

    group: str
    version: str
    plural: str

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version

    def path(self, namespace: str | None = None, name: str | None = None, subresource: str | None = None) -> str:
        root = f"/apis/{self.group}/{self.version}" if self.group else f"/api/{self.version}"
        if namespace:
            root += f"/namespaces/{namespace}"
        return "/".join(filter(None, (root, self.plural, name, subresource)))


def format_group_name(job_name: str, job_uid: str) -> str:
    """Return the name of a job's groups.

    It contains part of the UID, so a recreated job cannot inherit an admission.
    """
    return f"{job_name}-{job_uid[:8]}"
