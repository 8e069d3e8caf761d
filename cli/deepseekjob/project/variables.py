"""Passes secret variables to a job through a Secret that the job owns, so that Kubernetes deletes both together.

An owner reference needs the job's UID, but pods must never find their Secret missing. The Secret is therefore created
first, and then either given to the job or deleted. It has a random name and never changes: a new value gets a new
Secret, which replaces the pods like any other change to `spec.env`, and the cleanup of an earlier job with the same
name cannot affect it.
"""

import base64
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from ciuic_api import API_VERSION, KIND, PLURAL
from ciuic_api.secret_formats import is_secret_variable
from ciuic_store.credential_files import find_token
from ciuic_store.redaction import MIN_SECRET_CHARACTERS
from deepseekjob.cluster.kube import JOBS, Cluster, Json
from deepseekjob.errors import ApiRejectedError, ClientError, NotFoundError
from deepseekjob.notices import report_hint, report_warning

from .task import Task

_SECRET_NAME = re.compile(r".+-run-secret-[0-9a-f]{8}")


@dataclass(frozen=True)
class JobSecret:
    name: str
    values: Mapping[str, str] = field(repr=False)


def protect_tokens(task: Task) -> Task:
    """Return the task with the variables that are named like tokens among its secrets.

    Warn about one in the command.
    """
    if token := find_token(" ".join([*task.command, *task.resume_args]).encode(errors="replace")):
        report_warning(
            f"the command has {token[0]}, which everyone who can read the job can see; pass it with --secret NAME"
            " instead, and let the script read that variable"
        )
    env = {}
    hidden = dict(task.secrets)
    for name, value in task.env.items():
        if name in task.secrets:
            raise ClientError(f"{name} is passed with both --env and --secret; remove one of them")
        if is_secret_variable(name, value):
            report_warning(f"{name} looks like a token, so it is passed through a Secret; write --secret {name}")
            hidden[name] = value
        else:
            env[name] = value
    for name, value in hidden.items():
        if not value.strip():
            raise ClientError(f"--secret {name} is empty; set the variable, or remove the option")
        if len(value.strip()) < MIN_SECRET_CHARACTERS:
            report_warning(f"{name} has fewer than {MIN_SECRET_CHARACTERS} characters, so it is not masked in logs")
    return replace(task, env=env, secrets=hidden)


def plan_secret(cluster: Cluster, job: Json, values: Mapping[str, str], *, may_exist: bool) -> JobSecret | None:
    """Write references to secret variables into a job, and return the Secret to create, if any. Raises ClientError.

    A job that is applied again keeps the variables that have no new value, so that its pods are not replaced.
    """
    spec = job["spec"]
    name = job["metadata"]["name"]
    current = {}
    if may_exist:
        current = _list_references(_find_job(cluster, name) or {})
    given = _list_references(job)
    if lost := sorted(given.keys() - current.keys() - values.keys()):
        raise ClientError(f"the job file takes {lost[0]} from the Secret of another job; add --secret {lost[0]}")

    # Start from the references of the existing job. A plain variable replaces one with its name.
    others = [entry for entry in spec.get("env") or () if entry.get("name") not in {*given, *values}]
    references = dict(current)
    for entry in others:
        references.pop(entry.get("name"), None)
    if kept := sorted(references.keys() - values.keys()):
        report_hint(f"Job {name} keeps its secret variables {', '.join(kept)}.")

    # Only new and changed values go into the new Secret.
    secret_name = f"{name}-run-secret-{secrets.token_hex(4)}"
    changed = {}
    for variable, value in values.items():
        if variable not in current or _read_value(cluster, current[variable], variable) != value:
            references[variable] = secret_name
            changed[variable] = value
    if references:
        # They come first, so that other variables can refer to them as $(NAME).
        spec["env"] = [
            {"name": variable, "valueFrom": {"secretKeyRef": {"name": source, "key": variable}}}
            for variable, source in sorted(references.items())
        ]
        spec["env"] += others
    return JobSecret(secret_name, changed) if changed else None


@contextmanager
def provide_secret(cluster: Cluster, job_name: str, secret: JobSecret | None) -> Iterator[None]:
    """Create the Secret for a block that creates or applies its job. Raises ClientError."""
    if secret is None:
        yield
        return
    data = {
        name: base64.b64encode(value.encode(errors="surrogateescape")).decode() for name, value in secret.values.items()
    }
    body = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": secret.name}, "immutable": True, "data": data}
    try:
        cluster.apply(body)
    except ApiRejectedError as error:
        raise ClientError(
            f"the Secret for {', '.join(secret.values)} was refused: {error};"
            " ask an administrator to allow it, or refer to an existing Secret in spec.env of a job file"
        ) from error
    try:
        yield
    finally:
        try:
            _hand_over(cluster, job_name, body)
        except ClientError as error:
            report_warning(f"Secret {secret.name} has no owner, so delete it when the job no longer needs it: {error}")


def _hand_over(cluster: Cluster, job_name: str, secret: Json) -> None:
    """Give the Secret to the job if that uses it, and delete it otherwise.

    A request that has failed may have had an effect.
    """
    name = secret["metadata"]["name"]
    job = _find_job(cluster, job_name)
    if job is None or name not in _list_references(job).values():
        cluster.delete_secret(name)
        return
    owner = {"apiVersion": API_VERSION, "kind": KIND, "name": job_name, "uid": job["metadata"]["uid"]}
    cluster.apply(secret | {"metadata": {"name": name, "ownerReferences": [owner]}})


def _find_job(cluster: Cluster, name: str) -> Json | None:
    """Return a job as it is stored. Applying its class would move `spec.env`."""
    with suppress(NotFoundError):
        return cluster.get_object(f"{JOBS}/namespaces/{cluster.namespace}/{PLURAL}/{name}")
    return None


def _list_references(job: Json) -> dict[str, str]:
    """Return the name of the Secret of each variable that was passed with --secret."""
    references = {}
    for entry in job.get("spec", {}).get("env") or ():
        match entry:
            case {"name": variable, "valueFrom": {"secretKeyRef": {"name": str(name)}}} if _SECRET_NAME.fullmatch(name):
                references[variable] = name
    return references


def _read_value(cluster: Cluster, secret_name: str, variable: str) -> str | None:
    with suppress(NotFoundError, ApiRejectedError):
        return cluster.read_secret(secret_name).get(variable)
    return None
