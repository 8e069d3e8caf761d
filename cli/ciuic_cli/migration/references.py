"""Finds what a job expects from its old controller: labels, variables, files and DNS names."""

import re
from collections.abc import Iterator

from ciuic_api.names import LABEL_JOB, RESERVED_ENV

from .source import Json
from .template import flatten_fields

INDEX_VARIABLES = ("JOB_COMPLETION_INDEX", "VC_TASK_INDEX", "VK_TASK_INDEX")
_INDEX_LABEL = re.compile(r"[/'](?:replica|job-completion|task)-index'")
_LABEL = re.compile(
    r"(?:(?:training|trainer)\.kubeflow\.org|jobset\.sigs\.k8s\.io|batch\.kubernetes\.io)/[\w-]+"
    r"|volcano\.sh/(?:job|task|queue)-[\w-]+"
    r"|(?<=['.])(?:job-name|controller-uid|replica-index|replica-type)(?=['=])"
)
_VARIABLE_OR_FILE = re.compile(rf"\b(?:{'|'.join(INDEX_VARIABLES)}|VC_\w+_(?:HOSTS|NUM))\b|/etc/volcano\b")
_EXPANSION = re.compile(rf"\$\((?:{'|'.join(RESERVED_ENV)}|PET_\w+)\)")


def list_index_variables(container: Json) -> list[str]:
    """Return the variables in which a container gets the index of its pod within its role."""
    own = [
        entry["name"]
        for entry in container.get("env", ())
        if _INDEX_LABEL.search(str(entry.get("valueFrom"))) and entry["name"] not in RESERVED_ENV
    ]
    return [*INDEX_VARIABLES, *own]


def report_references(spec: Json, host_pattern: str) -> Iterator[str]:
    """Yield a note for each field of a converted spec that still relies on the old controller."""
    for path, value in flatten_fields(spec, "spec"):
        if host := re.search(host_pattern, str(value)):
            yield f"{path} refers to {host[0]}, but pods have no DNS names. Use MASTER_ADDR in the command."
        if not path.startswith("spec.podTemplate.metadata.") and (label := _LABEL.search(f"{path}={value}")):
            yield (
                f"{path} refers to {label[0]}, which the pods no longer have. The label {LABEL_JOB} has the job's name,"
                " and the command gets the pod's index in NODE_RANK."
            )
        if names := ", ".join(dict.fromkeys(_VARIABLE_OR_FILE.findall(str(value)))):
            yield f"{path} refers to {names}, which the pods no longer have. Use NODE_RANK, NNODES or MASTER_ADDR."
        if ".env[" in path and (expansion := _EXPANSION.search(str(value))):
            yield f"{path} refers to {expansion[0]}, which is now expanded only in the command. Set the variable there."
