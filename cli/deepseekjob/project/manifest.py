"""Builds the manifest that `run` creates. A task's settings take precedence over the job file, if there is one."""

import copy
import posixpath
import re
import zlib
from contextlib import suppress

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_OWNER, CONTAINER, LABEL_WATCHDOG, MAX_JOB_NAME
from ciuic_api.schedulers.kueue import LABEL_QUEUE
from ciuic_api.schedulers.volcano import VOLCANO
from ciuic_api.schema import without_nulls
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import JobClass
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_trainer_container
from deepseekjob.cluster.installation import find_accelerator, list_devices
from deepseekjob.cluster.kube import Cluster, Json, merge_class
from deepseekjob.cluster.quota import requires_cpu_limit
from deepseekjob.cluster.store import build_store_settings
from deepseekjob.errors import ApiRejectedError, ClientError, NotFoundError
from deepseekjob.notices import report_warning

from .snapshot import resolve_pod_path
from .task import Task
from .values import parse_time_limit

_MOUNT = re.compile(r"(?P<claim>[a-z0-9][a-z0-9.-]{0,252}):(?P<path>[^:]+)(:(?P<mode>ro|rw))?")


def generate_name(stem: str, suffix: str) -> str:
    """Return a valid job name that begins like `stem`, which may be any text."""
    words = re.sub(r"[^a-z0-9]+", "-", stem.lower()).lstrip("-0123456789")
    return f"{words[: MAX_JOB_NAME - len(suffix) - 1].strip('-') or 'run'}-{suffix}"


def build_project_job(template: Json, task: Task, name: str, namespace: str) -> Json:
    """Return a new job for an uploaded directory. `template` is the job from a file, or empty. Raises ClientError."""
    template = without_nulls(copy.deepcopy(template))
    metadata = {key: value for key, value in template.get("metadata", {}).items() if key in ("labels", "annotations")}
    metadata.get("annotations", {}).pop(ANNOTATION_OWNER, None)  # A new job gets its own.
    metadata.setdefault("labels", {}).setdefault(LABEL_WATCHDOG, "true")
    spec = template.get("spec", {})
    if "training" in spec:
        raise ClientError("the job file uses the built-in trainer, which runs no command; remove the command")
    spec.setdefault("nodes", 1)
    spec.setdefault("ranksPerNode", 1)
    if task.command:
        spec["command"] = list(task.command)
        spec.pop("args", None)
    if "command" not in spec:
        raise ClientError("there is no command to run; for example:  kubectl deepseek run -- python train.py")
    metadata = {"name": name, "namespace": namespace, **metadata}
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}


def find_task_class(cluster: Cluster, task: Task, job: Json) -> JobClass:
    """Return the class that the task names, or else that of its job file or its namespace. Raises ClientError."""
    if task.class_name is not None:
        return cluster.find_class(task.class_name)
    return cluster.find_class(job["spec"].get("className"))


def apply_task(cluster: Cluster, task: Task, job: Json, job_class: JobClass) -> None:
    """Write the settings of a task into a job, with the defaults that depend on the cluster. Raises ClientError."""
    spec = job["spec"]
    apply_settings(task, job, job_class, _find_offered_accelerator(cluster, task, job_class))
    _set_queue(job, task, job_class)
    for argument in task.mounts:
        _add_mount(cluster, spec, argument)
    if task.cpu and not _has_cpu_limit(merge_class(job, job_class)) and requires_cpu_limit(cluster):
        spec["resources"].setdefault("limits", {})["cpu"] = task.cpu


def choose_hardware(cluster: Cluster, task: Task) -> Json:
    """Return `ranksPerNode` and the accelerator that a command would get, for a job file that is being written."""
    spec: Json = {"ranksPerNode": 1}
    job_class = cluster.find_class(task.class_name)
    _set_hardware(spec, task, _find_offered_accelerator(cluster, task, job_class), job_class)
    return spec


def apply_settings(task: Task, job: Json, job_class: JobClass, offered: Accelerator | None) -> None:
    """Write the settings of a task that need no cluster into a job. Raises ClientError."""
    spec = job["spec"]
    if task.labels:
        job["metadata"]["labels"] = {**(job["metadata"].get("labels") or {}), **task.labels}
    if task.nodes is not None:
        spec["nodes"] = task.nodes
    if task.class_name is not None:
        spec["className"] = task.class_name
    _set_hardware(spec, task, offered, job_class)
    _set_container(spec, task)
    _set_recovery(spec, task)


def _find_offered_accelerator(cluster: Cluster, task: Task, job_class: JobClass) -> Accelerator | None:
    """Return the accelerator of the cluster's nodes, or None if it is unknown or does not matter for the task."""
    is_chosen = task.gpus == 0 or task.accelerator or "accelerator" in job_class.settings
    is_left_to_file = task.file is not None and not task.gpus
    if is_chosen or is_left_to_file:
        return None
    with suppress(ApiRejectedError):  # Most tenants may not list nodes.
        return find_accelerator(list_devices(cluster, cluster.list_objects("/api/v1/nodes")))
    if task.gpus is None:
        report_warning(
            "each pod gets 1 GPU, because you may not list the nodes and no class names an accelerator; to choose, add"
            " --gpus 1, or --gpus 0 for CPUs"
        )
    return None


def _set_hardware(spec: Json, task: Task, offered: Accelerator | None, job_class: JobClass) -> None:
    """Set `accelerator` and `ranksPerNode`. Only a job that says nothing about GPUs may fall back to CPUs."""
    gpus = task.gpus
    accelerator = task.accelerator
    if gpus is not None and accelerator is not None and (gpus == 0) != (accelerator == Accelerator.CPU):
        raise ClientError(f"--gpus {gpus} contradicts --accelerator {accelerator}; remove one of them")
    if task.file is not None and gpus is None and accelerator is None:
        return
    if gpus:
        spec["ranksPerNode"] = gpus
    elif gpus == 0:
        accelerator = Accelerator.CPU
    inherited = job_class.settings.get("accelerator")
    accelerator = accelerator or spec.get("accelerator") or inherited
    if accelerator is None and task.file is not None:
        accelerator = Accelerator.NVIDIA  # This is what the file means without the field.
    accelerator = accelerator or offered or Accelerator.NVIDIA
    if gpus and accelerator == Accelerator.CPU:  # A cluster that scales from zero may have no GPU node yet.
        accelerator = offered if offered not in (None, Accelerator.CPU) else Accelerator.NVIDIA
    if accelerator != inherited or "accelerator" in spec:  # A custom accelerator is described by the class.
        spec["accelerator"] = str(accelerator)


def _set_container(spec: Json, task: Task) -> None:
    """Set the image, the variables, the CPU request and the memory."""
    if task.image:
        spec["image"] = task.image
    if task.env:
        kept = [entry for entry in spec.get("env", ()) if entry.get("name") not in task.env]
        # Kubernetes would expand $(NAME) in a value, and replace $$ with $.
        spec["env"] = kept + [{"name": key, "value": value.replace("$", "$$")} for key, value in task.env.items()]
    if task.cpu:
        spec.setdefault("resources", {}).setdefault("requests", {})["cpu"] = task.cpu
    if task.memory:
        for kind in ("requests", "limits"):
            spec.setdefault("resources", {}).setdefault(kind, {})["memory"] = task.memory


def _set_recovery(spec: Json, task: Task) -> None:
    """Set the store, how the script saves and resumes, and the limits for time and restarts."""
    if store := build_store_settings(task.store, task.store_secret, task.store_endpoint):
        # The file's keys must not be sent to another store.
        own = {key: value for key, value in spec.get("checkpoint", {}).items() if key not in ("secretName", "s3")}
        spec["checkpoint"] = own | store
    if task.checkpoint_directory:
        spec.setdefault("checkpoint", {})["directory"] = resolve_pod_path(task.checkpoint_directory)
    if task.checkpoint_pattern is not None:
        if "directory" not in spec.get("checkpoint", {}):
            raise ClientError("--checkpoint-pattern names the checkpoints in a directory; add --checkpoint-directory")
        spec["checkpoint"]["pattern"] = task.checkpoint_pattern
    if task.checkpoint_exclude:
        patterns = [posixpath.normpath(pattern) for pattern in task.checkpoint_exclude]
        spec.setdefault("checkpoint", {})["exclude"] = patterns
    if task.resume_args:
        spec.setdefault("checkpoint", {})["resumeArgs"] = list(task.resume_args)
    if task.time_limit is not None:
        spec.setdefault("runPolicy", {})["activeDeadlineSeconds"] = parse_time_limit(task.time_limit)
    if task.max_restarts is not None:
        spec.setdefault("watchdog", {}).setdefault("restarts", {})["max"] = task.max_restarts


def _set_queue(job: Json, task: Task, job_class: JobClass) -> None:
    """Name the queue in the spec for Volcano, and otherwise in Kueue's label."""
    if not task.queue:
        return
    scheduling = job_class.settings.get("scheduling", {}) | job["spec"].get("scheduling", {})
    if scheduling.get("gangScheduler") == VOLCANO.name:
        job["spec"].setdefault("scheduling", {})["queue"] = task.queue
    else:
        job["metadata"].setdefault("labels", {})[LABEL_QUEUE] = task.queue


def _add_mount(cluster: Cluster, spec: Json, argument: str) -> None:
    """Add the volume of one `--mount` to the pod template. Raises ClientError, also if its claim does not exist."""
    match = _MOUNT.fullmatch(argument)
    if match is None or match["path"] in ("ro", "rw"):
        raise ClientError(
            f"--mount is {argument!r}; write CLAIM:PATH or CLAIM:PATH:ro with the name of a PersistentVolumeClaim,"
            " such as datasets:/data. For files on this machine or in a bucket, use --data"
        )
    claim = match["claim"]
    path = resolve_pod_path(match["path"])
    template = without_nulls(spec.get("podTemplate") or {})
    if any(mount["mountPath"] == path for mount in find_trainer_container(template).get("volumeMounts", ())):
        raise ClientError(f"--mount {argument}: another volume is already mounted at {path}; use another path")
    _check_claim(cluster, claim, spec.get("nodes", 1))
    volume = {"name": f"mount-{zlib.crc32(claim.encode()):08x}", "persistentVolumeClaim": {"claimName": claim}}
    for other in template.get("spec", {}).get("volumes", ()):  # A pod that lists a claim twice may hang.
        if other.get("persistentVolumeClaim", {}).get("claimName") == claim:
            volume = other
    mount: Json = {"name": volume["name"], "mountPath": path}
    if match["mode"] == "ro":
        mount["readOnly"] = True
    added = {"volumes": [volume], "containers": [{"name": CONTAINER, "volumeMounts": [mount]}]}
    spec["podTemplate"] = merge_template(template, {"spec": added})


def _check_claim(cluster: Cluster, name: str, nodes: int) -> None:
    with suppress(ApiRejectedError):  # The user may not be allowed to read claims.
        try:
            claim = cluster.get_object(f"/api/v1/namespaces/{cluster.namespace}/persistentvolumeclaims/{name}")
        except NotFoundError as error:
            raise ClientError(
                f"--mount names the PersistentVolumeClaim {name}, which does not exist in namespace"
                f" {cluster.namespace}; `kubectl get pvc` lists the claims. For files on this machine, use --data"
            ) from error
        modes = claim["spec"].get("accessModes", ())
        if nodes > 1 and not {"ReadWriteMany", "ReadOnlyMany"} & set(modes):
            report_warning(
                f"claim {name} is {', '.join(modes)}, so pods on a second node cannot mount it; use a ReadWriteMany"
                " claim, or --data"
            )


def _has_cpu_limit(job: Json) -> bool:
    template = build_effective_template(job["spec"])
    owners = (find_trainer_container(template), template.get("spec", {}))
    return any("cpu" in owner.get("resources", {}).get("limits", {}) for owner in owners)
