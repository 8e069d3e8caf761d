"""Builds the manifest that `run` creates. Options take precedence over the job file, if there is one."""

import copy
import posixpath
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_OWNER, LABEL_WATCHDOG, MAX_JOB_NAME, WORKSPACE_PATH
from ciuic_api.schedulers.kai import KAI
from ciuic_api.schedulers.kueue import LABEL_QUEUE
from ciuic_api.schedulers.volcano import VOLCANO
from ciuic_api.schema import without_nulls
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import JobClass
from ciuic_cli.common.errors import CliError

Json = dict[str, Any]
VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The settings from the command line. None means that an option was not given."""

    command: Sequence[str] = ()
    nodes: int | None = None
    gpus: int | None = None
    accelerator: Accelerator | None = None
    class_name: str | None = None
    image: str | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    cpu: str | None = None
    memory: str | None = None
    checkpoint_directory: str | None = None
    store: Json = field(default_factory=dict)
    queue: str | None = None


def generate_name(stem: str, suffix: str) -> str:
    """Return a valid job name that begins like `stem`, which may be any text."""
    words = re.sub(r"[^a-z0-9]+", "-", stem.lower()).lstrip("-0123456789")
    return f"{words[: MAX_JOB_NAME - len(suffix) - 1].strip('-') or 'run'}-{suffix}"


def parse_variables(arguments: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Parse `NAME=VALUE` arguments. A bare `NAME` takes its value from `environ`. Raises CliError."""
    variables = {}
    for argument in arguments:
        name, has_value, value = argument.partition("=")
        if not VARIABLE_NAME.fullmatch(name):
            raise CliError(
                f"--env has the variable name {name!r}; write NAME=VALUE, with letters, digits and _ in the name"
            )
        if not has_value and name not in environ:
            raise CliError(f"--env {name} copies a variable that is not set in this shell; write {name}=VALUE")
        variables[name] = value if has_value else environ[name]
    return variables


def build_job(
    template: Json,
    options: Options,
    name: str,
    namespace: str,
    code: Json,
    offered: Accelerator | None,
    job_class: JobClass,
) -> Json:
    """Return a job that runs the snapshot `code`. Raises CliError.

    `template` is the job from a file, or empty. `offered` is the cluster's accelerator, or None if it is unknown.
    """
    template = without_nulls(copy.deepcopy(template))
    metadata = {key: value for key, value in template.get("metadata", {}).items() if key in ("labels", "annotations")}
    metadata.get("annotations", {}).pop(ANNOTATION_OWNER, None)  # A new job gets its own.
    labels = metadata.setdefault("labels", {})
    labels.setdefault(LABEL_WATCHDOG, "true")
    spec = template.get("spec", {})
    if "training" in spec:
        raise CliError(
            "the job file uses the built-in trainer, which needs no project directory; use `kubectl deepseek submit`"
        )
    spec["nodes"] = options.nodes or spec.get("nodes", 1)
    if options.class_name is not None:
        spec["className"] = options.class_name
    if "accelerator" in job_class.settings and "accelerator" not in spec:
        spec |= _select_hardware(spec, options, Accelerator(job_class.settings["accelerator"]), has_file=False)
        if spec["accelerator"] == job_class.settings["accelerator"]:
            del spec["accelerator"]  # A custom accelerator is described by the class.
    else:
        spec |= _select_hardware(spec, options, offered, has_file=bool(template))
    if options.image:
        spec["image"] = options.image
    if options.command:
        spec["command"] = list(options.command)
        spec.pop("args", None)
    if "command" not in spec:
        raise CliError("there is no command to run; for example:  kubectl deepseek run -- python train.py")
    spec["code"] = code
    if options.variables:
        kept = [entry for entry in spec.get("env", ()) if entry.get("name") not in options.variables]
        # Kubernetes would expand $(NAME) in a value, and replace $$ with $.
        spec["env"] = kept + [
            {"name": key, "value": value.replace("$", "$$")} for key, value in options.variables.items()
        ]
    if options.cpu:
        spec.setdefault("resources", {}).setdefault("requests", {})["cpu"] = options.cpu
    if options.memory:
        for kind in ("requests", "limits"):
            spec.setdefault("resources", {}).setdefault(kind, {})["memory"] = options.memory
    if options.store:  # The file's keys must not be sent to another store.
        own = {key: value for key, value in spec.get("checkpoint", {}).items() if key not in ("secretName", "s3")}
        spec["checkpoint"] = own | options.store
    if options.checkpoint_directory:
        directory = posixpath.normpath(posixpath.join(WORKSPACE_PATH, options.checkpoint_directory))
        spec.setdefault("checkpoint", {})["directory"] = directory
    scheduling = job_class.settings.get("scheduling", {}) | spec.get("scheduling", {})
    if options.queue and scheduling.get("gangScheduler") in (VOLCANO.name, KAI.name):
        spec.setdefault("scheduling", {})["queue"] = options.queue
    elif options.queue:
        labels[LABEL_QUEUE] = options.queue
    metadata = {"name": name, "namespace": namespace, **metadata}
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}


def _select_hardware(spec: Json, options: Options, offered: Accelerator | None, has_file: bool) -> Json:
    """Return the spec's `accelerator` and `ranksPerNode`. Only a job that says nothing about GPUs may fall back to CPUs."""
    gpus, accelerator = options.gpus, options.accelerator
    if gpus is not None and accelerator is not None and (gpus == 0) != (accelerator is Accelerator.CPU):
        raise CliError(f"--gpus {gpus} contradicts --accelerator {accelerator}; remove one of them")
    if gpus == 0:
        accelerator = Accelerator.CPU
    if accelerator is None and has_file:
        accelerator = spec.get("accelerator", Accelerator.NVIDIA)
    accelerator = accelerator or offered or Accelerator.NVIDIA
    if gpus and accelerator == Accelerator.CPU:  # A cluster that scales from zero may have no GPU node yet.
        accelerator = offered if offered not in (None, Accelerator.CPU) else Accelerator.NVIDIA
    return {"accelerator": str(accelerator), "ranksPerNode": gpus or spec.get("ranksPerNode", 1)}
