"""Labels, annotations, derived names and their lengths. Used by the manifests, the observer, the hub and the CLI."""

import re

LABEL_WATCHDOG = "ciuic.io/watchdog"
ANNOTATION_CHECKPOINT_PATH = "ciuic.io/checkpoint-path"
ANNOTATION_TAKE_OVER = "ciuic.io/take-over-run"
ANNOTATION_RESTART = "ciuic.io/restarted-at"
"""Of a job: a new value, a moment for example, has its ranks restarted once."""
ANNOTATION_CHAOS = "ciuic.io/chaos"
"""Of a rank pod: `allowed` where its ranks may be hurt on purpose."""
ANNOTATION_AVOID = "ciuic.io/avoid-nodes"
"""Of a job: names of nodes, with commas between them, that its new pods keep off."""
ANNOTATION_HUB = "ciuic.io/agent-server"
"""Of a rank pod: the address and the authority that its agent was told, as the operator's own say them."""

NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")

LABEL_JOB = "ciuic.io/job"
LABEL_JOB_UID = "ciuic.io/job-uid"
LABEL_SLOT = "ciuic.io/slot"
LABEL_INCARNATION = "ciuic.io/incarnation"

RECORD = re.compile(r'\{"kind": "[a-z-]+", "time": ')
"""So begins a line of a rank's output that is for programs. Rank 0 says the same in words."""

CONTAINER = "trainer"
"""The container of a rank pod that holds the agent and its ranks. A podTemplate refines it by this name."""

SPARE = -1
"""Stands where a slot would: of a pod that waits for one. Its label says `spare`."""
NO_SLOT = -2
"""Of a pod whose labels name none: it is nobody's rank, whoever owns it."""

MAX_JOB_NAME = 50
"""`<job>-spare-<incarnation>` must stay a DNS label of 63 characters: 6 digits of incarnation, 2 dashes."""

PROTOCOL_ENV = (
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
"""Environment names that the protocol owns: a podTemplate that sets one is refused."""


def node_names(text: str) -> tuple[str, ...]:
    """Of an annotation that lists nodes, each once; whether they are names is another question."""
    return tuple(dict.fromkeys(name for part in text.split(",") if (name := part.strip())))


def slot_label(slot: int) -> str:
    return "spare" if slot == SPARE else str(slot)


def slot_of(label: str | None) -> int:
    if label == slot_label(SPARE):
        return SPARE
    return int(label) if label is not None and label.isdecimal() else NO_SLOT


def pod_name(job: str, slot: int, incarnation: int) -> str:
    """As it is made: a spare keeps its name when it gets a slot, and a number of its own there."""
    return f"{job}-{slot_label(slot)}-{incarnation}"


def token_audience(namespace: str, name: str, uid: str) -> str:
    """The audience of a rank pod's token: names one job object, so that no other job's pod can speak for it."""
    return f"deepseekjob/{namespace}/{name}/{uid}"


def default_run(namespace: str, name: str) -> str:
    return f"{namespace}/{name}"
