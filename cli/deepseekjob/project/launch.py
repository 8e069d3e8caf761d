"""Starts a task in two steps. `plan_jobs` checks everything and changes nothing, and `start_job` carries out one plan.

A task that uploads its directory becomes a new job:

1. The directory is packed into a snapshot, whose digest goes into an ordinary DeepSeekJob.
2. The job is created, and its pods start while the snapshot is uploaded. Their agents wait for it.

A job without its snapshot could never start, so the job is deleted if the upload fails or is interrupted. After the
upload, nothing that happens to this process affects the job. The job is created and never applied, so an existing one
is never changed.

Any other task is a job file, which is applied under its own name, as with `kubectl apply`.
"""

import copy
import secrets
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import JobClass
from ciuic_api.wire.agent_config import get_code_key
from deepseekjob.cluster.kube import Cluster, Json, merge_class
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import open_run_store
from deepseekjob.errors import ApiRejectedError, ClientError
from deepseekjob.manifests.rejections import explain_rejection
from deepseekjob.manifests.submission import apply_document, assign_namespace
from deepseekjob.manifests.validation import Submission, read_submission, validate_job
from deepseekjob.notices import report_hint, report_warning

from .command import (
    check_command,
    interpret_command,
    relocate_paths,
    suggest_upload,
    warn_about_missing_arguments,
)
from .continuation import Continuation, copy_checkpoint, plan_continuation
from .datasets import DatasetPlan, check_buckets, plan_datasets, upload_datasets
from .manifest import apply_task, build_project_job, find_task_class, generate_name
from .packages import apply_packages
from .snapshot import ProjectFiles, report_local_checkpoints, report_omissions, select_files, write_snapshot
from .task import Task
from .values import check_values, find_package_option
from .variables import JobSecret, plan_secret, protect_tokens, provide_secret


@dataclass(frozen=True)
class Upload:
    """The packed directory of a job, and the run to which it is uploaded."""

    files: ProjectFiles
    snapshot: IO[bytes]
    location: RunLocation


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """A job that has passed the checks, and everything that is created with it."""

    cluster: Cluster
    """The connection, in the job's namespace."""
    job: Json
    job_class: JobClass
    companions: Sequence[Json] = ()
    """The ConfigMaps and Secrets of the job file, which are applied first."""
    upload: Upload | None = None
    secret: JobSecret | None = None
    continuation: Continuation | None = None
    datasets: DatasetPlan = field(default_factory=DatasetPlan)
    force_conflicts: bool = False

    @property
    def name(self) -> str:
        return str(self.job["metadata"]["name"])

    def describe(self) -> str:
        """Return the job's size in a phrase, such as "2 pods with 8 GPUs, 12 files (30 KiB)"."""
        spec = merge_class(self.job, self.job_class)["spec"]
        hardware = f"with {format_count(spec.get('ranksPerNode', 1), 'GPU')}"
        if spec.get("accelerator") == Accelerator.CPU:
            hardware = "without GPUs"
        parts = [f"{format_count(spec.get('nodes', 1), 'pod')} {hardware}"]
        if self.job_class.name:
            parts.append(f"class {self.job_class.name}")
        if self.upload is not None:
            files = self.upload.files
            count = format_count(len(files.names), "file")
            parts.append(f"{count} ({format_bytes(files.size_bytes)})")
        return ", ".join(parts)


# --- Planning ---


@contextmanager
def plan_jobs(cluster: Cluster, task: Task, requested_namespace: str | None) -> Iterator[list[JobPlan]]:
    """Yield a plan for each job of a task. This is the first half of `Client.run`, and all of `run --dry-run`.

    Only a job file that is applied can have several jobs. The snapshot is a temporary file, so a plan must be started
    before the block ends. `requested_namespace` is the one that the user has named, which a job file must not
    contradict.

    Raises ClientError, or OSError if a file cannot be read.
    """
    task = check_values(task)
    task = interpret_command(task)
    task = protect_tokens(task)

    job_file = Submission()
    if task.file is not None:
        job_file = read_submission(task.file)
        assign_namespace(job_file, cluster, requested_namespace)
    needs_upload = task.file is None or task.command or any("code" in job["spec"] for job in job_file.jobs)
    if len(job_file.jobs) > 1 and (needs_upload or task.name or task.resume):
        raise ClientError(f"the job file contains {len(job_file.jobs)} jobs; pass a file with one job")

    if needs_upload:
        with tempfile.TemporaryFile() as snapshot:
            yield [_plan_project(cluster, task, job_file, snapshot)]
        return
    for warning in job_file.warnings:
        report_warning(warning)
    first, *others = (_plan_file(cluster, task, job) for job in job_file.jobs)
    yield [replace(first, companions=job_file.companions), *others]


def _plan_project(cluster: Cluster, task: Task, job_file: Submission, snapshot: IO[bytes]) -> JobPlan:
    """Plan a new job that runs the task's directory, and pack that directory into `snapshot`."""
    template = job_file.jobs[0] if job_file.jobs else {}
    metadata = template.get("metadata", {})
    root = Path(task.directory).resolve()
    cluster = cluster.with_namespace(metadata.get("namespace") or cluster.namespace)
    if cluster.lacks_namespace():
        raise ClientError(f"there is no namespace {cluster.namespace}; check --namespace, or `kubectl get namespaces`")

    # Build the manifest from the job file and the task's settings.
    name = task.name or generate_name(metadata.get("name") or root.name, secrets.token_hex(3))
    job = build_project_job(template, task, name, cluster.namespace)
    spec = job["spec"]
    job_class = find_task_class(cluster, task, job)
    apply_task(cluster, task, job, job_class)
    secret = plan_secret(cluster, job, task.secrets, may_exist=False)

    # Pack the code. Datasets come first, because their files are not part of it.
    datasets = plan_datasets(job, task, has_code=True)
    files = select_files(root, datasets.excluded)
    given_requirements = spec.get("code", {}).get("requirements")
    spec["code"] = {"digest": write_snapshot(files, snapshot)}
    apply_packages(spec, task, files, given_requirements)

    # Check the job as the operator will see it. The class can add the store and volumes.
    effective = merge_class(job, job_class)
    location = _validate_and_locate(cluster, effective)
    if task.command:
        spec["command"] = effective["spec"]["command"] = relocate_paths(effective["spec"], files)
    check_command(effective["spec"], files)

    continuation = None
    if task.resume:
        continuation = plan_continuation(cluster, task.resume, job, job_class)
        location = _validate_and_locate(cluster, merge_class(job, job_class))  # The job now names its run.

    report_local_checkpoints(files, spec)
    report_omissions(files)
    warn_about_missing_arguments(spec, files)
    return JobPlan(
        cluster=cluster,
        job=job,
        job_class=job_class,
        companions=job_file.companions,
        upload=Upload(files, snapshot, location),
        secret=secret,
        datasets=datasets,
        continuation=continuation,
        force_conflicts=task.force_conflicts,
    )


def _plan_file(cluster: Cluster, task: Task, given: Json) -> JobPlan:
    """Plan to apply one job of a job file under its own name, without uploading code. The job may already exist."""
    if option := find_package_option(task):
        raise ClientError(f"{option} needs an uploaded directory; add the command after --")
    cluster = cluster.with_namespace(given["metadata"]["namespace"])
    job = copy.deepcopy(given)
    if task.name:
        job["metadata"]["name"] = task.name
    job_class = JobClass()
    with suppress(ClientError):  # An existing job keeps its class, and a new one is checked when it is applied.
        job_class = find_task_class(cluster, task, job)
    apply_task(cluster, task, job, job_class)
    secret = plan_secret(cluster, job, task.secrets, may_exist=True)
    continuation = None
    if task.resume:
        continuation = plan_continuation(cluster, task.resume, job, job_class)
    datasets = plan_datasets(job, task, has_code=False)
    if job != given:
        validate_job(job, "the job")
    suggest_upload(Path(task.directory), job["spec"])
    return JobPlan(
        cluster=cluster,
        job=job,
        job_class=job_class,
        secret=secret,
        datasets=datasets,
        continuation=continuation,
        force_conflicts=task.force_conflicts,
    )


def _validate_and_locate(cluster: Cluster, job: Json) -> RunLocation:
    """Validate a job that has the settings of its class, and locate its run."""
    location = RunLocation.from_job(job)
    if location is None:
        raise ClientError(
            f"namespace {cluster.namespace} has no default store for the code and the results; add --store"
            " s3://BUCKET/PREFIX --store-secret NAME, or --store pvc://CLAIM/PREFIX."
            " To set it once, see docs/guides/install.md"
        )
    for warning in validate_job(job, "the job"):
        report_warning(warning)
    return location


# --- Starting ---


def start_job(plan: JobPlan) -> None:
    """Carry out a plan. This is the second half of `Client.run`, and returns before the job's pods run.

    What the job needs when it starts is created first: the ConfigMaps and Secrets of its file, the checkpoint that it
    resumes from, and its datasets. Raises ClientError, or OSError if a dataset cannot be read.
    """
    for document in plan.companions:
        apply_document(plan.cluster, document, force=plan.force_conflicts)
    if plan.continuation is not None:
        copy_checkpoint(plan.cluster, plan.continuation)
    if plan.upload is None:
        _apply_job(plan)
    else:
        _create_with_snapshot(plan, plan.upload)


def _create_with_snapshot(plan: JobPlan, upload: Upload) -> None:
    """Create the job and upload its snapshot, or do neither."""
    cluster = plan.cluster
    check_buckets(cluster, upload.location, plan.job)
    # A temporary pod for the store comes first, because the job's pods may use up the cluster or the quota.
    with open_run_store(cluster, upload.location) as store:
        upload_datasets(store, upload.location, plan.datasets)
        _create_job(plan)
        try:
            store.upload(get_code_key(upload.location.prefix, plan.job["spec"]["code"]["digest"]), upload.snapshot)
        except BaseException:  # This includes Ctrl+C.
            try:
                cluster.delete_job(plan.name)
                report_hint(f"The upload did not finish, so job {plan.name} was deleted.")
            except ClientError as error:
                report_warning(f"the upload did not finish, and job {plan.name} could not be deleted: {error}")
            raise
    report_hint(f"Created job {plan.name} in namespace {cluster.namespace}: {plan.describe()}.")


def _create_job(plan: JobPlan) -> None:
    try:
        with provide_secret(plan.cluster, plan.name, plan.secret):
            plan.cluster.create_job(plan.job)
    except ApiRejectedError as error:
        if error.code == 409:
            raise ClientError(
                f"job {plan.name} already exists; choose another --name, or omit it to generate one."
                f" To continue from its checkpoint with this code, also add --resume {plan.name}"
            ) from error
        raise ClientError(explain_rejection(error, plan.job)) from error


def _apply_job(plan: JobPlan) -> None:
    """Upload the datasets of a job without code, and then create or update that job."""
    cluster = plan.cluster
    if plan.job["spec"].get("datasets"):
        location = _validate_and_locate(cluster, merge_class(plan.job, plan.job_class))
        check_buckets(cluster, location, plan.job)
        if plan.datasets.needs_store:
            with open_run_store(cluster, location) as store:
                upload_datasets(store, location, plan.datasets)
    with provide_secret(cluster, plan.name, plan.secret):
        apply_document(cluster, plan.job, force=plan.force_conflicts)
    if plan.continuation is not None:
        cluster.keep_run(plan.job)
