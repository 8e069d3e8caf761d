"""Applies the objects of a job file. A failed job is retried, even if only its ConfigMap has changed."""

from contextlib import suppress

from pydantic import ValidationError

from ciuic_api import KIND
from ciuic_api.names import LABEL_WATCHDOG
from ciuic_api.reasons import Reason
from ciuic_api.spec.job_class import find_store_path
from ciuic_api.spec.validation import find_missing_store_error
from ciuic_api.status.job import TERMINAL, State
from deepseekjob.cluster.job_summary import has_watchdog, is_suspended, read_status
from deepseekjob.cluster.kube import Cluster, Json, merge_class
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError
from deepseekjob.notices import report_hint, report_warning

from .rejections import explain_rejection, suggest_spec_path
from .validation import Submission, describe_memory, list_deepspeed_notes, parse_spec, validate_job


def assign_namespace(submission: Submission, cluster: Cluster, requested: str | None) -> None:
    """Give the client's namespace to each object that has none. Raises ClientError if one contradicts `requested`."""
    for document in (*submission.companions, *submission.jobs):
        namespace = document["metadata"].get("namespace") or cluster.namespace
        if requested is not None and namespace != requested:
            raise ClientError(f"the file sets namespace {namespace}, but --namespace is {requested}; they must match")
        document["metadata"]["namespace"] = namespace


def apply_document(cluster: Cluster, document: Json, *, force: bool) -> None:
    """Create or update a job, a ConfigMap or a Secret.

    `force` overwrites the fields of other clients. Raises ClientError.
    """
    cluster = cluster.with_namespace(document["metadata"]["namespace"])
    name = document["metadata"]["name"]
    if document["kind"] != KIND:
        _apply(cluster, document, force, is_complete=False)
        return
    memory = None
    with suppress(ValidationError):  # The API server decides about unknown fields.
        memory = describe_memory(document)
    existing = cluster.find_job(name)
    if existing is None:
        _check_with_class(cluster, document)
        _apply(cluster, document, force, is_complete=False)
    else:
        state = read_status(existing).state
        _apply(cluster, document, force, is_complete=state == State.COMPLETE)
        if state in TERMINAL:
            _retry_finished_job(cluster, existing)
    if memory:
        report_hint(f"Job {name} needs {memory}.")
    _report_settings(cluster.find_job(name) or document)


def _apply(cluster: Cluster, document: Json, force: bool, *, is_complete: bool) -> None:
    """Send an object to the API server, and report the result.

    `is_complete` says that it is a job that has completed.
    """
    name = document["metadata"]["name"]
    try:
        created, warnings = cluster.apply(document, force)
    except ApiRejectedError as error:
        if is_complete and error.causes:
            raise ClientError(
                f"{name} has finished ({State.COMPLETE}) and cannot be changed; delete it and run the file again."
                f" To continue from its checkpoint instead, add --name NEW_NAME --resume {name}"
            ) from error
        raise ClientError(explain_rejection(error, document)) from error
    except ApiUnreachableError as error:
        raise ApiUnreachableError(f"{error}{suggest_spec_path(document)}") from error
    for warning in warnings:
        report_warning(warning)
    action = "created" if created else "applied"
    report_hint(f"{document['kind'].lower()} {name} {action} in namespace {cluster.namespace}")


def _report_settings(job: Json) -> None:
    for note in list_deepspeed_notes(job):
        report_hint(f"training.deepspeed: {note}")
    if not has_watchdog(job):
        name = job["metadata"]["name"]
        report_hint(
            f"Job {name} restarts after a crash, but not after a hang."
            f' To also recover from hangs and bad nodes, add the label {LABEL_WATCHDOG}: "true".'
        )


def _check_with_class(cluster: Cluster, job: Json) -> None:
    """Raise ClientError if a new job cannot get its class, or cannot run with it."""
    job_class = cluster.find_class(job["spec"].get("className"))
    effective = merge_class(job, job_class)
    if job_class.name:
        validate_job(effective, f"with class {job_class.name}")
    if find_store_path(job) is None:
        with suppress(ValidationError):  # The API server decides about unknown fields.
            if error := find_missing_store_error(parse_spec(effective)):
                raise ClientError(error)


def _retry_finished_job(cluster: Cluster, before: Json) -> None:
    """Request the retry of a failed job, or say why nothing runs."""
    name = before["metadata"]["name"]
    status = read_status(before)
    job = cluster.get_job(name)
    if status.state is State.COMPLETE:
        report_hint(f"Job {name} has already completed, so nothing runs. To run it again, give it another name.")
    elif status.reason == Reason.RUN_HAS_OTHER_SETTINGS:
        # The operator itself retries such a job when its spec changes.
        if job["metadata"]["generation"] == before["metadata"]["generation"]:
            report_hint(f"Job {name} is not retried. {status.message}")
    elif is_suspended(job):
        report_hint(f"Job {name} is not retried, because runPolicy.suspend is true.")
    else:
        cluster.restart(job)
        report_hint(f"Retrying the failed job {name} in new pods. Its history and checkpoints are kept.")
