"""Turns a task into the job that runs on this machine.

Each setting is applied, listed as not applied because it only concerns pods, or refused with the local remedy.
"""

import glob
import os
import re
import secrets
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile
from pathlib import Path

from ciuic.protocol.variables import RESUME_ENV
from ciuic.system import procfs
from ciuic_agent.health.gpu_selection import list_visible_gpus
from ciuic_api import names
from ciuic_api.launchers import SHELLS, LaunchMode, expand_command
from ciuic_api.plurals import format_count
from ciuic_api.schema import without_nulls
from ciuic_api.spec.checkpoint import PVC_SCHEME
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import JobClass
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.wire.agent_config import REDACT_ENV_PREFIX
from deepseekjob import Task
from deepseekjob.cluster.job_summary import get_command
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import NAMESPACE, Machine
from deepseekjob.errors import ClientError
from deepseekjob.manifests.rules import find_rule_errors
from deepseekjob.manifests.validation import parse_spec, read_submission, validate_job
from deepseekjob.notices import report_hint
from deepseekjob.project.command import interpret_command
from deepseekjob.project.datasets import find_base_directory, is_local_model, list_training_files, read_chat_template
from deepseekjob.project.manifest import apply_settings, build_project_job, generate_name
from deepseekjob.project.values import check_values, find_package_option
from deepseekjob.project.variables import protect_tokens

from .one_machine import require_one_machine

POD_FIELDS = (
    "className",
    "image",
    "code",
    "packageIndex",
    "resources",
    "podTemplate",
    "scheduling",
    "elastic",
    "network",
    "memory.shm",
    "cache.medium",
    "cache.path",
    "checkpoint.secretName",
    "watchdog.spares",
    "watchdog.replaceStragglers",
    "runPolicy.suspend",
    "runPolicy.cleanPodPolicy",
    "runPolicy.ttlSecondsAfterFinished",
)
MAX_SCRIPT_CHARACTERS = 1024**2
_SHELL_FIRST_LINE = re.compile(r"#!.*\b(ba|da|z)?sh\b")
_READS_ANY_WORD = re.compile(r"\$\{?[@*#]|\bgetopts\b")
USE_PATHS = "remove it, and name the files by their paths on this machine"


@dataclass(frozen=True)
class LocalJob:
    body: Json
    environ: dict[str, str]
    """The environment of the ranks. It is never written to a file."""
    is_attached: bool
    """Whether the command runs as it was typed. A job file or --gpus asks for ranks instead."""
    is_named: bool
    """Whether an option or a job file has named the run."""
    is_resume_forced: bool
    arguments: tuple[str, ...] = ()
    """The arguments of `deepseekjob run` that have described it. They are left out if they may contain a secret."""


def build_local_job(task: Task, root: Path) -> LocalJob:
    """Check a task and return its job. `root` is the directory of the local runs. Raises ClientError."""
    task = protect_tokens(interpret_command(check_values(task)))
    _refuse_options(task)
    job = _read_job(task)
    spec = job["spec"]
    store_directory = None
    if task.store is not None and "://" not in task.store:
        store_directory = Path(task.store).expanduser().absolute()
        task = replace(task, store=None)
    if task.checkpoint_directory:
        task = replace(task, checkpoint_directory=str(Path(task.checkpoint_directory).expanduser().resolve()))
    apply_settings(task, job, JobClass(), None)
    require_one_machine(get_command(spec), {**os.environ, **task.env})
    _refuse_fields(spec)
    environ = _build_environ(spec, task)
    _choose_hardware(spec, task, environ)
    is_attached = task.file is None and task.gpus is None and task.accelerator is None
    if is_attached:
        spec["launchMode"] = str(LaunchMode.PER_NODE)
        del spec["ranksPerNode"]  # The command starts as many workers as it likes.
    if removed := [field for field in POD_FIELDS if _remove_field(spec, field)]:
        report_hint(f"Not applied, because they only concern a cluster: {', '.join(removed)}.")
    base = find_base_directory(task)
    _resolve_paths(spec, base)
    if "://" not in spec["checkpoint"].get("path", "://"):
        store_directory = store_directory or base / Path(spec["checkpoint"]["path"]).expanduser()
        del spec["checkpoint"]["path"]
    if "training" in spec:
        spec.setdefault("cache", {})
        environ = Machine(root).add_trainer_variables(environ)
    _validate(job, has_file=task.file is not None)
    _choose_store(spec, job["metadata"]["name"], store_directory, root)
    if spec["checkpoint"].get("resumeArgs"):
        check_script_takes_arguments(get_command(spec))
    _suggest_checkpoint_pattern(spec)
    is_named = bool(task.name or task.resume or task.file)
    arguments = tuple(sys.argv[2:]) if sys.argv[1:2] == ["run"] and not task.secrets else ()
    return LocalJob(job, environ, is_attached, is_named, is_resume_forced=task.resume is not None, arguments=arguments)


def _validate(job: Json, *, has_file: bool) -> None:
    """Apply the rules of an API server. The trainer always gets a store here, but they would refuse a directory."""
    if "training" in job["spec"] and "path" not in job["spec"]["checkpoint"]:
        job = merge_template(job, {"spec": {"checkpoint": {"path": "s3://stand-in"}}})
    errors = validate_job(job, "the job")
    if has_file and not errors:  # `check_values` has checked the options, which needs no CEL library.
        errors = find_rule_errors(parse_spec(job))
    if errors:
        raise ClientError("\n".join(errors))


def _suggest_checkpoint_pattern(spec: Json) -> None:
    """Say when the path of a checkpoint may stay empty. Unlike a pod, a machine finds no path for a plain loop.

    Only the running job shows whether an adapter declares the saves.
    """
    checkpoint = spec.get("checkpoint") or {}
    if checkpoint.get("pattern") or checkpoint.get("completionMarker"):
        return
    if RESUME_ENV in str([spec.get("command"), spec.get("args"), checkpoint.get("resumeArgs")]):
        options = "--checkpoint-pattern"
        if not checkpoint.get("directory"):
            options = f"--checkpoint-directory and {options}"
        report_hint(
            f"{RESUME_ENV} stays empty unless a supported framework makes the saves, or each one has a .complete file."
            f" For other saves, such as those of torch.save, add {options} with their names, such as 'step-*.pt'."
        )


def check_script_takes_arguments(command: Sequence[str]) -> None:
    """Raise ClientError if a command is a shell script that reads no added word. Each restart would start over."""
    has_shell = Path(command[0]).name in SHELLS
    words = list(dropwhile(lambda word: word.startswith("-"), command[1:])) if has_shell else command
    try:
        if not words or not Path(words[0]).is_file():
            return
        with Path(words[0]).open(errors="replace") as file:
            text = file.read(MAX_SCRIPT_CHARACTERS)
    except (OSError, ValueError):
        return
    is_shell_script = has_shell or words[0].endswith(".sh") or _SHELL_FIRST_LINE.match(text)
    reads_next_word = any(int(number) >= len(words) for number in re.findall(r"\$\{?(\d{1,4})", text))
    if is_shell_script and not reads_next_word and not _READS_ANY_WORD.search(text):
        raise ClientError(
            f'--resume-args would not reach the training, because {words[0]} does not use "$@"; add it to the training'
            ' command, as in `python train.py "$@"`'
        )


def _refuse_options(task: Task) -> None:
    if option := find_package_option(task):
        raise ClientError(f"{option} has no effect in a local run, which uses the installed packages; remove it")
    for option, value, remedy in (
        ("--data", task.data, USE_PATHS),
        ("--mount", task.mounts, USE_PATHS),
        ("--queue", task.queue, "remove it"),
        ("--store-secret", task.store_secret, "remove it, and set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
    ):
        if value:
            raise ClientError(f"{option} cannot be used in a local run; {remedy}")
    if task.resume and task.name not in (None, task.resume):
        raise ClientError("--resume continues a local run under its own name; remove --name")


def _read_job(task: Task) -> Json:
    """Return the job of the file or the command. A command without a name gets a new one each time."""
    job: Json = {}
    if task.file is not None:
        submission = read_submission(task.file, is_final=False)
        source = "the job" if isinstance(task.file, Mapping) else task.file
        if submission.warnings:  # No API server will refuse these unknown fields.
            raise ClientError("\n".join(f"{source}: {warning}" for warning in submission.warnings))
        if len(submission.jobs) > 1:
            raise ClientError(f"{task.file} contains {len(submission.jobs)} jobs; pass a file with one job")
        job = without_nulls(submission.jobs[0])
        name = job["metadata"]["name"]
    else:
        name = generate_name(Path.cwd().name, secrets.token_hex(4))
    if task.command or not job:
        job = build_project_job(job, task, name, NAMESPACE)
    labels = {names.LABEL_WATCHDOG: "true"} | job["metadata"].get("labels", {})
    annotations = job["metadata"].get("annotations", {})
    checkpoint = job["spec"].setdefault("checkpoint", {})
    for values in (labels, annotations):
        path = values.pop(names.ANNOTATION_CHECKPOINT_PATH, None)
        if path is not None and checkpoint.setdefault("path", path) != path:
            raise ClientError(f"{names.ANNOTATION_CHECKPOINT_PATH} and spec.checkpoint.path differ; remove one of them")
    metadata = {"name": task.resume or task.name or name, "labels": labels, "annotations": annotations}
    return {key: job[key] for key in ("apiVersion", "kind", "spec")} | {"metadata": metadata | {"namespace": NAMESPACE}}


def _refuse_fields(spec: Json) -> None:
    if spec.setdefault("nodes", 1) > 1:
        raise ClientError(
            f"the job has {spec['nodes']} nodes, but a local run has one; add --nodes 1, or start it in a cluster with"
            " `kubectl deepseek`"
        )
    if spec.get("datasets"):
        raise ClientError(f"spec.datasets fills the volumes of pods, which a local run does not have; {USE_PATHS}")
    pod = spec.get("podTemplate", {}).get("spec", {})
    trainer = find_trainer_container({"spec": pod})
    for mount in trainer.get("volumeMounts", ()):
        if mount["mountPath"] != "/dev/shm":
            raise ClientError(
                f"spec.podTemplate mounts the volume {mount['name']} at {mount['mountPath']}, but a local run has no"
                f" volumes; {USE_PATHS}"
            )
    containers = [container["name"] for container in (*pod.get("initContainers", ()), *pod.get("containers", ()))]
    if others := [name for name in containers if name != names.CONTAINER]:
        raise ClientError(
            f"a local run cannot start the container {others[0]}; run its command yourself, and remove it"
        )
    for field, remedy in (("envFrom", "export its variables"), ("workingDir", "change to that directory")):
        if field in trainer:
            raise ClientError(f"a local run cannot apply {field} in spec.podTemplate; remove it, and {remedy}")


def _build_environ(spec: Json, task: Task) -> dict[str, str]:
    """Return the environment of this shell with the job's variables, and collect those in `spec.env`."""
    environ = _read_caller_environ()
    for name, value in task.secrets.items():
        environ[name] = environ[f"{REDACT_ENV_PREFIX}{name}"] = value
    entries = (*find_trainer_container(spec.get("podTemplate", {})).get("env", ()), *spec.get("env", ()))
    spec["env"] = list({entry["name"]: entry for entry in entries if entry["name"] not in task.secrets}.values())
    for entry in spec["env"]:
        name = entry["name"]
        if "valueFrom" in entry:
            raise ClientError(
                f"the variable {name} has valueFrom, which needs a cluster; export {name}, and add --secret {name}"
            )
        (environ[name],) = expand_command([str(entry.get("value", ""))], environ)
    return environ


def _read_caller_environ() -> dict[str, str]:
    """Return the environment with the LC_CTYPE that this process was given. Python sets it in the C locale."""
    environ = {name: value for name, value in os.environ.items() if name != "LC_CTYPE"}
    for entry in procfs.read_file(os.getpid(), "environ").split(b"\0"):
        if entry.startswith(b"LC_CTYPE="):
            environ["LC_CTYPE"] = os.fsdecode(entry.partition(b"=")[2])
    return environ


def count_gpus(environ: Mapping[str, str]) -> int:
    return len(list_visible_gpus(environ))


def _choose_hardware(spec: Json, task: Task, environ: dict[str, str]) -> None:
    if spec.get("accelerator", Accelerator.NVIDIA) != Accelerator.NVIDIA:
        return
    gpus = count_gpus(environ)
    ranks = spec.get("ranksPerNode", 1)
    has_asked_for_gpus = task.file is not None or task.gpus or task.accelerator
    if gpus == 0 and not has_asked_for_gpus:
        spec["accelerator"] = str(Accelerator.CPU)
    elif gpus < ranks:
        raise ClientError(
            f"the job needs {format_count(ranks, 'NVIDIA GPU')}, but {gpus} can be used here; check nvidia-smi and"
            f" CUDA_VISIBLE_DEVICES, or add --gpus {gpus}{'' if gpus else ' to train on the CPU'}"
        )


def _remove_field(spec: Json, field: str) -> bool:
    parent, _, name = field.rpartition(".")
    owner = spec.get(parent, {}) if parent else spec
    return bool(owner.pop(name, None))


def _resolve_paths(spec: Json, base: Path) -> None:
    """Make the paths of a job absolute. They are relative to `base`, the directory of its file."""
    training = spec.get("training", {})
    for field, owner, path in list_training_files(training, base):
        if not path.exists() and not glob.has_magic(owner["path"]):
            raise ClientError(f"{field} is {owner['path']}, but {path} does not exist; correct the path")
        owner["path"] = str(path)
    read_chat_template(training.get("data", {}), base)
    fields = [(training.get("export", {}), "path"), (spec["checkpoint"], "directory")]
    pretrained = training.get("model", {}).get("pretrained", "")
    if pretrained.startswith("/") or is_local_model(pretrained, base):
        if not (directory := base / Path(pretrained).expanduser()).is_dir():
            raise ClientError(
                f"training.model.pretrained is {pretrained}, but {directory} is not a directory; name the directory of"
                " a model or an adapter, or an ID such as Qwen/Qwen3-8B"
            )
        fields.append((training.get("model", {}), "pretrained"))
    for owner, key in fields:
        if key in owner and "://" not in owner[key]:
            owner[key] = str((base / Path(owner[key]).expanduser()).resolve())
    export = training.get("export", {}).get("path", "")
    if export.startswith("/"):  # An export needs a volume that outlives the pod. Here, every directory is one.
        trainer = {"name": names.CONTAINER, "volumeMounts": [{"name": "export", "mountPath": export}]}
        volume = {"name": "export", "hostPath": {"path": export}}
        spec["podTemplate"] = {"spec": {"containers": [trainer], "volumes": [volume]}}


def _choose_store(spec: Json, name: str, directory: Path | None, root: Path) -> None:
    """Set `checkpoint.path`. A command's saves are already on a disk that lasts, so it needs no store."""
    checkpoint = spec["checkpoint"]
    path = checkpoint.get("path", "")
    if directory is None and path.startswith(PVC_SCHEME):
        raise ClientError(f"checkpoint.path is {path}, but a local run has no volumes; add --store DIRECTORY")
    if directory is None and path:
        return
    saves = Path(checkpoint.get("directory") or Path.cwd())
    is_on_other_disk = directory is not None and _find_device(directory) != _find_device(saves)
    run = checkpoint.get("run") or names.default_run(NAMESPACE, name)
    has_run = directory is not None and os.path.isdir(directory / run)  # noqa: PTH112 - `Path` raises PermissionError
    if "training" in spec or is_on_other_disk or has_run:
        if directory is not None:
            _require_writable(directory)
        checkpoint["path"] = str((directory or root).resolve())
        return
    unused = [key for key in ("path", "run", "s3", "keep", "transferConcurrency") if checkpoint.pop(key, None)]
    if directory is not None or unused:
        report_hint(
            "The store is not used: the command's saves stay where it writes them, without a second copy on the same"
            " disk. To keep a copy, give --store a directory on another disk, or an S3 address."
        )


def _require_writable(store: Path) -> None:
    existing = _find_existing_parent(store)
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise ClientError(
            f"the store {store} cannot be written, because {existing} is not a directory that you may change; name"
            " another one with --store DIRECTORY"
        )


def _find_device(path: Path) -> int:
    return _find_existing_parent(path).stat().st_dev


def _find_existing_parent(path: Path) -> Path:
    return next(parent for parent in (path, *path.parents) if os.path.exists(parent))  # noqa: PTH110
