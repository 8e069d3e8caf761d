"""Decides whether a job begins the run that has its name, continues it, or finds it complete.

The name is the run's identity. Its *inputs* only guard against using a name again by mistake: if they differ, the run
continues only with --resume. They are the words of a command, or the fields and the data files of a job file. Nothing
shows which files and variables a command reads, so those are not compared. Neither is a kind of input that the version
of the record did not have.

So a corrected script continues an unfinished run. A complete run does nothing whatever was edited, and says so with its
exit code.

The run's directory decides if it has progress. Otherwise the store does, as on a new machine.
"""

import hashlib
import json
import re
import shlex
import zlib
from dataclasses import dataclass
from pathlib import Path

from ciuic_api import names
from ciuic_api.moved_paths import move_path
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.training.compatibility import build_compatibility_key, describe_key_difference
from ciuic_api.wire.messages import Owner
from deepseekjob.cluster.job_summary import get_command, read_status
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.recorded_job import RECORD_VERSION, RecordedJob, RecordVersion
from deepseekjob.errors import ClientError
from deepseekjob.manifests.validation import parse_spec
from deepseekjob.project.datasets import describe_local_inputs

PROTECTION_OPTIONS = {
    "resumeArgs": "--resume-args",
    "directory": "--checkpoint-directory",
    "pattern": "--checkpoint-pattern",
}
"""These fields of `checkpoint` keep their values until a later start gives others."""
LIVE_FIELDS = (
    *("runPolicy", "watchdog", "alerts", "preflight", "hook"),
    *(f"checkpoint.{field}" for field in ("path", "s3", *PROTECTION_OPTIONS)),
)
"""These fields do not change what is trained."""
CHECKSUM_FIELD = "inputsChecksum"
"""The spec in the store's archive has the result of `compute_checksum` in this field."""
_RENDEZVOUS_OPTION = re.compile(
    r"""[\0 ](
        --standalone(?=[\0 ])
        | --(master[-_](addr|port) | main[-_]process[-_](ip|port) | rdzv[-_](id|endpoint|backend|conf) | local[-_]addr)
          [\0 =][^\0\s;&|]*
        | MASTER_(ADDR|PORT)=[^\0\s;&|]*
    )""",
    re.VERBOSE,
)
"""Matches in words that are joined with null characters, and in the script of `sh -c`."""


@dataclass(frozen=True, kw_only=True)
class StoredRun:
    """A store's record of a run. Others may have written it, so it is only compared and never applied."""

    owner: Owner
    has_checkpoints: bool
    is_complete: bool
    spec: Json


def describe_inputs(spec: Json, project: str) -> dict[str, str]:
    """Return a digest of each field and data file. They stay the same if the project is moved."""
    fields: Json = {}
    for field, value in spec.items():
        if field in ("training", "checkpoint"):
            fields |= {f"{field}.{name}": item for name, item in value.items()}
        else:
            fields[field] = value
    if command := get_command(spec):
        fields["command"] = _RENDEZVOUS_OPTION.sub("", "\0" + "\0".join(command))
        fields.pop("args", None)
        fields.pop("accelerator", None)  # It may have been detected.

    inputs = {}
    project_pattern = re.escape(json.dumps(project)[1:-1]) + r"(?![\w.-])"
    for field, value in fields.items():
        if field not in LIVE_FIELDS:
            text = re.sub(project_pattern, ".", json.dumps(value, sort_keys=True))
            inputs[field] = hashlib.sha256(text.encode()).hexdigest()
    return inputs | _describe_files(spec, project, RECORD_VERSION)


def _describe_files(spec: Json, project: str, version: RecordVersion) -> dict[str, str]:
    digests = describe_local_inputs(spec.get("training", {}), Path(project), version)
    return {move_path(path, {project: "."}): digest for path, digest in digests.items()}


def compute_checksum(job: Json) -> int:
    return zlib.crc32(json.dumps(job["inputs"], sort_keys=True).encode())


def _describe_as(job: Json, version: RecordVersion) -> Json:
    """Return a new job with the inputs that a record of this version has."""
    if version is RECORD_VERSION or "training" not in job["spec"]:
        return job
    fields = {name: digest for name, digest in job["inputs"].items() if not name.startswith((".", "/"))}
    return job | {"inputs": fields | _describe_files(job["spec"], job["place"]["project"], version)}


def has_checkpoint(status: JobStatus) -> bool:
    return (status.last_committed or status.last_checkpoint) is not None


def has_progress(job: Json) -> bool:
    """Return whether beginning again could lose something. A command may have saves that only it knows."""
    status = read_status(job)
    may_have_saved = "command" in job["spec"] and bool(status.has_trained)
    return has_checkpoint(status) or may_have_saved or status.state is State.COMPLETE


def is_unfinished(job: Json) -> bool:
    return has_progress(job) and read_status(job).state is not State.COMPLETE


def is_disposable(job: Json) -> bool:
    """Return whether the directory of a run is needed neither to continue it, nor to find its files in a store."""
    checkpoint = job["spec"]["checkpoint"]
    if job.get("isNamed", True) or "path" in checkpoint:
        return False
    return not can_continue(job)


def can_continue(job: Json) -> bool:
    """Return whether another start would continue an unfinished run, instead of beginning again."""
    can_resume = has_checkpoint(read_status(job)) or "resumeArgs" in job["spec"]["checkpoint"]
    return is_unfinished(job) and can_resume


def build_continuation(job: Json, *options: str) -> str:
    """Return the command that continues a run, with further options. A run without a name needs --name for that."""
    added = [*(() if job.get("isNamed", True) else ("--name", job["metadata"]["name"])), *options]
    if not job.get("arguments"):
        return f"repeat its command with {shlex.join(added)}" if added else "repeat its command"
    return shlex.join(["deepseekjob", "run", *added, *job["arguments"]])


def name_stored_run(job: Json, previous: RecordedJob | None) -> Json:
    """Return the job with `checkpoint.run` if it has a store. The planner continues only a run that is named."""
    checkpoint = job["spec"]["checkpoint"]
    if "path" not in checkpoint:
        return job
    run = checkpoint.get("run") or names.default_run(job["metadata"]["namespace"], job["metadata"]["name"])
    if previous is not None and _has_same_store(job, previous.body):  # A copy has a run of its own.
        run = previous.body["spec"]["checkpoint"].get("run", run)
    return merge_template(job, {"spec": {"checkpoint": {"run": run}}})


def _has_same_store(job: Json, previous: Json) -> bool:
    has_same_path = job["spec"]["checkpoint"].get("path") == previous["spec"]["checkpoint"].get("path")
    return bool(has_same_path and job["inputs"].get("checkpoint.run") == previous["inputs"].get("checkpoint.run"))


def continue_recorded(job: Json, previous: RecordedJob, stored: StoredRun | None, *, is_forced: bool) -> Json:
    """Return `job` with the identity, the status and the protection of a run that has progress. Raises ClientError."""
    name = job["metadata"]["name"]
    before = previous.body
    status = read_status(before)
    project = (before.get("place") or job["place"])["project"]
    if project != job["place"]["project"]:
        raise ClientError(f"run {name} belongs to the directory {project}; continue it there, or use --name NEW_NAME")
    comparable = _describe_as(job, previous.version)
    inputs = comparable["inputs"]
    changes = [field for field in before["inputs"] | inputs if before["inputs"].get(field) != inputs.get(field)]
    if changes and (mismatch := _describe_mismatch(comparable, previous)):
        raise ClientError(
            f"{mismatch}. The checkpoints of run {name} fit only the model and data that it was started with. Use those"
            " as before, or start a new run with --name NEW_NAME. To keep what was learned, name this run's export as"
            " the model"
        )
    if changes and not is_forced:
        raise ClientError(f"{', '.join(changes)} changed since run {name} was last started. {_offer_choices(name)}")
    old_checkpoint = before["spec"]["checkpoint"]
    is_in_store = stored is not None and stored.owner.uid == before["metadata"]["uid"]
    has_same_run = job["spec"]["checkpoint"].get("run") == old_checkpoint.get("run")  # A copy has the original's UID.
    has_store_moved = is_in_store and has_same_run
    if "path" in old_checkpoint and not _has_same_store(job, before) and not has_store_moved:
        raise ClientError(
            f"run {name} has its checkpoints in {old_checkpoint['path']}/{old_checkpoint.get('run', '')}, which this"
            f" command does not name; use --store {old_checkpoint['path']} as before, or --name NEW_NAME"
        )
    if is_forced and status.state is State.COMPLETE:
        status = status.model_copy(
            update={"state": State.SUSPENDED, "success": None, "completion_time": None, "results_uri": None}
        )
        if "path" not in old_checkpoint:  # The completion has freed the copies from which a checkpoint is restored.
            status = status.model_copy(update={"last_checkpoint": None})
    _protect_original(previous, status, is_forced=is_forced)

    # Every start has a new agent, so the planner has no outdated pod to replace.
    status = status.model_copy(update={"revision": None})
    kept = {field: old_checkpoint[field] for field in PROTECTION_OPTIONS if field in old_checkpoint}
    return job | {
        "metadata": job["metadata"] | {key: before["metadata"][key] for key in ("uid", "creationTimestamp")},
        "spec": job["spec"] | {"checkpoint": kept | job["spec"]["checkpoint"]},
        "status": status.to_json(),
    }


def _describe_mismatch(job: Json, previous: RecordedJob) -> str:
    """Return why the built-in trainer would refuse the checkpoints of `previous`, or an empty string."""
    old = parse_spec(previous.body).training
    new = parse_spec(job).training
    if old is None or new is None:
        return ""
    for name, digest in previous.file_digests.items():
        if digest not in job["inputs"].values():
            return f"{name} has changed, or is no longer used"
    if old.is_quantized != new.is_quantized:
        return f"the run was started {'with' if old.is_quantized else 'without'} --qlora (lora.quantize)"
    return describe_key_difference(build_compatibility_key(old), build_compatibility_key(new))


def _protect_original(previous: RecordedJob, status: JobStatus, *, is_forced: bool) -> None:
    """Raise ClientError if a run in a new place would write to what the one in its old place uses."""
    name = previous.body["metadata"]["name"]
    spec = previous.body["spec"]
    shared = None if status.state is State.COMPLETE else previous.shared_directory
    if previous.is_copy and previous.has_left_store_behind and "training" in spec:  # It saves nowhere else.
        shared = spec["checkpoint"]["path"]
    if shared:
        original = previous.written["place"]["project"]
        raise ClientError(
            f"run {name} is a copy, and its files in {shared} belong to the original in {original}; continue it there,"
            " or use --name NEW_NAME. If you meant to move the project, rename or remove the original first"
        )
    # From another machine, a copy of a running project looks like one that was killed and then moved.
    may_still_run = not previous.is_copy and status.state not in (*TERMINAL, State.SUSPENDED)
    if may_still_run and previous.has_left_store_behind and not is_forced:
        raise ClientError(_describe_unreleased(previous.body))


def continue_stored(job: Json, stored: StoredRun, previous: RecordedJob | None, *, is_forced: bool) -> Json:
    """Return `job` as the next owner of a stored run. It has a status only if that is complete. Raises ClientError."""
    name = job["metadata"]["name"]
    store = job["spec"]["checkpoint"]["path"]
    if is_forced:
        return merge_template(job, {"metadata": {"annotations": {names.ANNOTATION_TAKE_OVER: stored.owner.uid}}})
    if previous is not None and has_progress(previous.written) and not stored.is_complete:
        owner = f"{stored.owner.namespace}/{stored.owner.name}"
        raise ClientError(
            f"job {owner!r:.130} has continued run {name} elsewhere, according to {store}. Once it has stopped, add"
            f" --resume {name} to continue here from its newest checkpoint"
        )
    is_own = previous is not None and previous.body["metadata"]["uid"] == stored.owner.uid
    if not (is_own or stored.owner.is_released or stored.is_complete):
        raise ClientError(_describe_unreleased(job))
    if not stored.has_checkpoints and not stored.is_complete:
        return job
    checksums = [compute_checksum(_describe_as(job, version)) for version in RecordVersion]
    if stored.spec.get(CHECKSUM_FIELD) not in checksums:
        raise ClientError(f"run {name} in {store} has another command, settings or data. {_offer_choices(name)}")
    if stored.is_complete:
        return job | {"status": JobStatus(state=State.COMPLETE).to_json()}
    old_checkpoint = stored.spec.get("checkpoint")
    for field, option in PROTECTION_OPTIONS.items():
        if isinstance(old_checkpoint, dict) and field in old_checkpoint and field not in job["spec"]["checkpoint"]:
            raise ClientError(
                f"run {name} in {store} was started with {option}, and options are never taken from a store; repeat"
                f" that option, or add --resume {name} to continue without it"
            )
    return job


def _offer_choices(name: str) -> str:
    return f"To start a new run, use --name NEW_NAME. To continue this one with the change, add --resume {name}"


def _describe_unreleased(job: Json) -> str:
    name = job["metadata"]["name"]
    store = job["spec"]["checkpoint"]["path"]
    return (
        f"run {name} was killed or is still running elsewhere, and has not released {store}."
        f" If it no longer runs, add --resume {name} to take it over. To start a new run, use --name NEW_NAME"
    )
