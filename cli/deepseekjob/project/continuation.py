"""Starts a new job from the newest checkpoint and the later files of another one, for `run --resume`.

The checkpoint is copied into the new job's own run before that job is created. Sharing the run would save the copy, but
the new job's retention would then delete the other job's checkpoints, and that job could neither keep running nor be
tried again with other code. Only a job that takes the name of a deleted one continues its run in place.
"""

from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from ciuic.protocol.units import format_bytes
from ciuic_api.names import default_run
from ciuic_api.plurals import format_count
from ciuic_api.secret_formats import MASK
from ciuic_api.spec.job_class import JobClass, find_store_path
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.status.job import TERMINAL, State
from ciuic_store.forks import has_only_updates
from ciuic_store.manifest import Manifest
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import LATEST, list_current_checkpoints, select_loadable_checkpoint
from deepseekjob.cluster.job_summary import read_status
from deepseekjob.cluster.kube import Cluster, Json, merge_class
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import find_newest_run, open_run_store
from deepseekjob.cluster.store_pod import STORE_COMMAND, run_in_pod
from deepseekjob.errors import ClientError, NotFoundError
from deepseekjob.notices import report_hint, report_warning

INHERITED_FIELDS = ("directory", "pattern", "exclude", "completionMarker", "resumeArgs")
"""These fields of `spec.checkpoint` say how a script saves and resumes."""


@dataclass(frozen=True)
class Continuation:
    source: RunLocation
    target: RunLocation
    manifest: Manifest | None
    """This is None if the other job has stored files, but no checkpoint."""
    ranks: int
    """The size of the new job."""


def plan_continuation(cluster: Cluster, name: str, job: Json, job_class: JobClass) -> Continuation:
    """Find the checkpoint of the job `name`, and write into a new job what it needs to resume. Raises ClientError."""
    new_name = job["metadata"]["name"]
    if cluster.find_job(new_name) is not None:
        raise ClientError(f"job {new_name} already exists, and --resume creates a new one; choose another --name")
    effective = merge_class(job, job_class)
    target = RunLocation.from_job(effective)
    if target is None:
        raise ClientError(f"the new job has no store; add the --store options of job {name}")
    earlier = cluster.find_job(name)
    source = _locate_source(cluster, name, earlier, target, uses_class_store=not find_store_path(job))
    if source.run == target.run and name != new_name:  # Both jobs come from a file that names its run.
        target = replace(target, run=default_run(cluster.namespace, new_name))
    ranks = effective["spec"].get("nodes", 1) * effective["spec"].get("ranksPerNode", 1)
    manifest, earlier_spec = _read_source(cluster, name, source, earlier, ranks)
    if bool(manifest and manifest.compatibility_key) != ("training" in job["spec"]):
        raise ClientError(f"only one of job {name} and the new job uses the built-in trainer; remove --resume")

    settings = job["spec"].setdefault("checkpoint", {})
    settings["run"] = target.run  # Otherwise the job would start a new run.
    saved = _get_checkpoint_settings(earlier_spec)
    inherited = {key: saved[key] for key in INHERITED_FIELDS if key in saved and key not in settings}
    if MASK in str(inherited):
        raise ClientError(f"the store has only a masked copy of the resume arguments of job {name}; add --resume-args")
    settings |= inherited

    if earlier is not None and "directory" in saved and saved["directory"] == settings["directory"]:
        _check_shared_directory(earlier, effective["spec"], settings["directory"])
    _warn_about_size(name, earlier_spec, job["spec"])
    if manifest is None:
        hint = f"Job {name} has no checkpoint, so the new job starts with the files that it has written"
    else:
        hint = f"The job continues from checkpoint {manifest.checkpoint.step} of job {name}"
        if earlier is not None and read_status(earlier).state not in (*TERMINAL, State.SUSPENDED):
            hint += " or a newer one"
    if inherited:
        hint += ", and takes its " + ", ".join(f"checkpoint.{key}" for key in inherited)
    report_hint(f"{hint}.")
    return Continuation(source, target, manifest, ranks)


def _get_checkpoint_settings(spec: Json) -> Json:
    """Return `spec.checkpoint`, or nothing if the spec is an archived one that has a hash in its place."""
    settings = spec.get("checkpoint")
    return settings if isinstance(settings, dict) else {}


def _warn_about_size(name: str, earlier_spec: Json, spec: Json) -> None:
    nodes = earlier_spec.get("nodes")
    ranks = earlier_spec.get("ranksPerNode", 1)
    if nodes is not None and (nodes, ranks) != (spec["nodes"], spec.get("ranksPerNode", 1)):
        report_warning(
            f"job {name} had {format_count(nodes, 'pod')} with {format_count(ranks, 'rank')} each, and its checkpoint"
            " may not load at another size; to keep the size, add --nodes and --gpus"
        )


def _locate_source(
    cluster: Cluster, name: str, earlier: Json | None, target: RunLocation, *, uses_class_store: bool
) -> RunLocation:
    """Locate the other job's run in the new job's store. That job must not choose where the new one's code is sent."""
    if earlier is None:
        default = replace(target, run=default_run(target.namespace, name))
        location = find_newest_run(cluster, name, default) if uses_class_store and not cluster.is_local else None
        if location is None:
            return default
    else:
        location = RunLocation.from_job(earlier)
    if location is None:
        raise ClientError(f"job {name} has no store, so there is no checkpoint to resume from; remove --resume")
    if (location.path, location.address) != (target.path, target.address):
        raise ClientError(
            f"job {name} has its checkpoints in {location.path} at {location.address}, but the new job has another"
            " store; add the --store or --class options of that job"
        )
    return replace(target, run=location.run)


def _read_source(
    cluster: Cluster, name: str, source: RunLocation, earlier: Json | None, ranks: int
) -> tuple[Manifest | None, Json]:
    """Return a job's newest checkpoint that `ranks` can load, and its spec, which the store also has for a deleted
    job."""
    with open_run_store(cluster, source) as store:
        run = CheckpointRepository(store, source.prefix, compatibility_key="")
        summary = run.archive.read_summary()
        spec = {}
        if earlier is not None:
            spec = earlier["spec"]
        elif summary is not None:
            spec = summary.spec
        if has_only_updates(run):
            return None, spec
        if not list_current_checkpoints(run):
            if earlier is None and summary is None:
                raise NotFoundError(
                    f"there is no job {name} in namespace {cluster.namespace}, and no run in {source.uri};"
                    " check the name. For a deleted job that had another store, add its --store options"
                )
            raise ClientError(
                f"job {name} has no checkpoint and no files in the store, so there is nothing to resume; remove"
                " --resume to start from step 0"
            )
        return select_loadable_checkpoint(run, LATEST, ranks), spec


def _check_shared_directory(earlier: Json, spec: Json, directory: str) -> None:
    """Refuse to restore into the directory on a shared volume in which another job is saving."""
    template = build_effective_template(spec)
    name = earlier["metadata"]["name"]
    private = {volume["name"] for volume in template.get("spec", {}).get("volumes", ()) if "emptyDir" in volume}
    for mount in find_trainer_container(template).get("volumeMounts", ()):
        if mount["name"] in private or not PurePosixPath(directory).is_relative_to(mount["mountPath"]):
            continue
        remedy = "let the script save elsewhere, and name that place with --checkpoint-directory"
        if read_status(earlier).state not in (*TERMINAL, State.SUSPENDED):
            raise ClientError(f"job {name} is still saving to {directory}, which is on a volume; stop it, or {remedy}")
        report_warning(
            f"the new job saves to {directory} on a volume, like job {name}; to keep the files there, {remedy}"
        )


def copy_checkpoint(cluster: Cluster, continuation: Continuation) -> None:
    """Copy the checkpoint to the new job's run, in a pod. The call can be repeated. Raises ClientError."""
    source = continuation.source
    target = continuation.target
    manifest = continuation.manifest
    if source.run == target.run:
        return
    with open_run_store(cluster, target) as store:
        old, new = (CheckpointRepository(store, run.prefix, compatibility_key="") for run in (source, target))
        if new.claims.read_owner("") is not None:
            raise ClientError(f"{target.uri} has the run of an earlier job; choose another --name")
        if manifest is not None:
            checkpoint = manifest.checkpoint
            is_copied = max(new.catalog.list_checkpoints(), default=None) == checkpoint
            if is_copied and new.catalog.find_writer(checkpoint) == old.catalog.find_writer(checkpoint):
                return
            if manifest.compatibility_key:  # The built-in trainer warns about changed settings.
                new.files.put_fingerprint(old.files.read_fingerprint())
            report_hint(f"Copying the newest checkpoint (about {format_bytes(manifest.size_bytes)}).")
    # The pod selects and pins it, because a running job may have deleted the planned one by the time that the pod
    # starts.
    arguments = [target.uri, f"--checkpoint={LATEST}", f"--ranks={continuation.ranks}"]
    lines = [""]
    if run_in_pod(cluster, source, (*STORE_COMMAND, "fork"), arguments, lines.append):
        raise ClientError(f"the checkpoint was not copied, so no job was created: {lines[-1]}")
    report_hint(lines[-1])
