"""The `submit` subcommand, which validates a job file, applies it and explains rejections by the API server."""

import difflib
import json
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, get_args

import typer
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH, LABEL_WATCHDOG, MAX_JOB_NAME
from ciuic_api.schema import QUANTITY, Quantity, find_range_errors, without_nulls
from ciuic_api.spec.job import Accelerator, JobSpec
from ciuic_api.spec.loader import load_documents as documents_of
from ciuic_api.spec.validation import find_pod_errors, find_setting_errors, find_size_error
from ciuic_api.training.memory_estimate import estimate_memory, find_model_size_error
from ciuic_api.training.spec import Training
from ciuic_cli.client import kube
from ciuic_cli.client.job_summary import (
    get_terminal_state,
    watched,
)
from ciuic_cli.client.kube import PATHS, Cluster
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.errors import CliError, Refused, Unreachable

from .options import Context, Kubeconfig, Namespace, print_watch_hint, read_file

Json = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Submission:
    documents: tuple[Json, ...]
    """The objects in the order in which they are applied: ConfigMaps and Secrets first, then jobs."""
    warnings: tuple[str, ...] = ()

    @property
    def jobs(self) -> tuple[Json, ...]:
        return tuple(document for document in self.documents if document["kind"] == KIND)


def submit_file(
    file: Annotated[Path, typer.Argument(help="YAML file with jobs, ConfigMaps and Secrets, or - for standard input.")],
    force_conflicts: Annotated[bool, typer.Option(help="Overwrite fields that another client has set.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Validate a job file and apply it."""
    submission = read(read_file(file), str(file))
    for warning in submission.warnings:
        print_warning(warning)
    estimates = {} if submission.warnings else {job["metadata"]["name"]: memory(job) for job in submission.jobs}
    cluster = kube.connect(kubeconfig, context, namespace)
    for document in submission.documents:
        _apply(_select_namespace(cluster, document, namespace), document, force_conflicts)
    for job in submission.jobs:
        name = job["metadata"]["name"]
        if needed := estimates.get(name):
            print_hint(f"Job {name} needs {needed}.")
        if not watched(job):
            print_hint(
                f'Job {name} is not restarted when it fails. To enable restarts, add the label {LABEL_WATCHDOG}: "true".'
            )
        print_watch_hint(_select_namespace(cluster, job, namespace), name)


def _select_namespace(cluster: Cluster, document: Json, requested: str | None) -> Cluster:
    """Return a client for the object's namespace, which defaults to the one from the command line or context."""
    namespace = document["metadata"].get("namespace") or cluster.namespace
    if requested is not None and namespace != requested:
        raise CliError(f"the file sets namespace {namespace}, but --namespace is {requested}; they must match")
    return cluster.within(namespace)


def _fetch_terminal_state(cluster: Cluster, document: Json) -> str:
    """Return the state of the finished job that has this object's name, or an empty string if there is none."""
    if document["kind"] != KIND:
        return ""
    try:
        return get_terminal_state(cluster.job(document["metadata"]["name"]))
    except CliError:
        return ""


def _apply(cluster: Cluster, document: Json, force: bool) -> None:
    name = document["metadata"]["name"]
    try:
        created, warnings = cluster.apply(document, force)
    except Refused as error:
        state = _fetch_terminal_state(cluster, document)
        if state and error.causes:
            raise CliError(
                f"{name} has finished ({state}) and cannot be changed; delete it and submit it again to resume from"
                " its newest checkpoint"
            ) from error
        raise CliError(explain(error, document)) from error
    except Unreachable as error:
        raise Unreachable(f"{error}{suggest_spec_path(document)}") from error
    for warning in warnings:
        print_warning(warning)
    action = "created" if created else "applied"
    out.print(f"{document['kind'].lower()} {name} {action} in namespace {cluster.namespace}")


def read(text: str, file: str) -> Submission:
    """Parse and validate a job file without contacting the API server. Raises CliError."""
    try:
        documents = [_known(document, file) for document in documents_of(text)]
    except ValueError as error:
        raise CliError(f"{file} {error}") from error
    warnings: list[str] = []
    for document in documents:
        if document["kind"] == KIND:
            warnings += check(document, file)
    if not any(document["kind"] == KIND for document in documents):
        raise CliError(f"{file} contains no {KIND}; `kubectl apply -f {file}` applies other kinds")
    return Submission(
        documents=tuple(sorted(documents, key=lambda document: document["kind"] == KIND)), warnings=tuple(warnings)
    )


def _known(document: Any, file: str) -> Json:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        raise CliError(
            f"{file} contains a document that is not a Kubernetes object: it needs apiVersion, kind and metadata"
        )
    kind, version = document.get("kind"), document.get("apiVersion")
    if kind == KIND and version != API_VERSION:
        raise CliError(f"{file}: apiVersion is {version!r}; write {API_VERSION}")
    if (version, kind) not in PATHS:
        raise CliError(f"{file}: submit applies a {KIND}, ConfigMaps and Secrets; apply the {kind} with kubectl")
    name = document["metadata"].get("name")
    if not isinstance(name, str) or not name:
        raise CliError(f"{file}: metadata.name of the {kind} is missing; give it a name")
    for field in ("labels", "annotations"):
        given = document["metadata"].get(field) or {}
        if not isinstance(given, dict):
            raise CliError(f"{file}: metadata.{field} of the {kind} is {given!r}; it must be a map of key: value pairs")
        for key, value in given.items():
            if not isinstance(value, str):
                text = "" if value is None else str(value)
                if isinstance(value, bool):
                    text = text.lower()
                raise CliError(f'{file}: metadata.{field} {key} must be a string; put it in quotes: {key}: "{text}"')
    return document


def check(job: Json, file: str) -> list[str]:
    """Validate a job, raising CliError if it is invalid. Returns warnings for unknown fields, which a newer server may accept."""
    name, spec = job["metadata"]["name"], job.get("spec")
    if len(name) > MAX_JOB_NAME:
        raise CliError(
            f"{file}: metadata.name has {len(name)} characters and must not have more than {MAX_JOB_NAME}:"
            " pod names are derived from it; shorten it"
        )
    if not isinstance(spec, dict):
        raise CliError(f"{file}: spec is missing; see docs/api.md")
    if size_error := find_size_error(spec):
        raise CliError(f"{file}: {size_error}")
    try:
        parsed = _parsed(job)
    except ValidationError as error:
        mistakes = error.errors()
        wrong = [mistake for mistake in mistakes if mistake["type"] != "extra_forbidden"]
        unknown = [_unknown(mistake["loc"]) for mistake in mistakes if mistake["type"] == "extra_forbidden"]
        if wrong:
            said = [*(_mistake(mistake) for mistake in wrong), *unknown]
            raise CliError("\n".join(f"{file}: {line}" for line in said)) from error
        return unknown
    if any(find_range_errors(parsed)):
        return []  # The API server reports these. The remaining checks assume numbers within their bounds.
    if errors := [*find_pod_errors(parsed), *find_setting_errors(parsed)]:
        raise CliError("\n".join(f"{file}: {message}" for message in errors))
    return []


def _parsed(job: Json) -> JobSpec:
    """Parse a job spec as the API server does: drop null values and accept only the CRD's field names."""
    return JobSpec.model_validate(without_nulls(job["spec"]), by_alias=True, by_name=False)


def memory(job: Json) -> str | None:
    """Describe the estimated memory per rank, or return None for a custom script or out-of-range settings.

    Raises CliError if the model is too large to train.
    """
    spec = _parsed(job)
    if spec.training is None or any(find_range_errors(spec)):
        return None
    resolved = spec.training.with_deepspeed_overrides()
    if sentence := find_model_size_error(resolved, spec.world_size):
        raise CliError(sentence)
    needed = str(estimate_memory(resolved, spec.world_size, cpu=spec.accelerator is Accelerator.CPU))
    if "auto" not in (resolved.micro_batch_size, resolved.sequence_length):
        return f"about {needed}"
    return f"at least {needed}; settings that are auto will grow to use the available memory"


def training(job: Json) -> Training | None:
    """Return the resolved `spec.training`, or None for a custom script. Raises CliError for out-of-range values."""
    found = _parsed(job).training
    if found is None:
        return None
    if sentences := list(find_range_errors(found)):
        raise CliError("\n".join(sentences))
    return found.with_deepspeed_overrides()


def _mistake(mistake: Mapping[str, Any]) -> str:
    if mistake["type"] == "invalid_key":
        parent = _dotted(mistake["loc"][:-1])
        return (
            f"{parent} has a key that YAML reads as true or false, such as `on` or `no`; in alerts, use the key `when`"
        )
    field = _dotted(mistake["loc"])
    if mistake["type"] == "missing":
        return f"{field} is missing; see docs/api.md"
    said = f"{field} is {mistake['input']!r}"
    if mistake["type"] == "tuple_type":
        return f"{said}: it must be a list; write [{', '.join(_words(mistake['input']))}]"
    if mistake["type"] == "model_type":
        return f"{said}: it must be an object; see docs/api.md, or write {{}} for the defaults"
    if mistake["type"] == "string_type" and _is_quantity(mistake["loc"]):
        return f"{said}: add a unit, for example {mistake['input']}Gi"
    if mistake["type"] == "string_type":
        return f'{said}: it must be a string; write "{mistake["input"]}"'
    if mistake["type"] == "string_pattern_mismatch" and mistake["ctx"]["pattern"] == QUANTITY:
        return f"{said}: write a quantity, for example 500G or 500Gi"
    if mistake["input"] == "auto":  # This is common in configs for the Hugging Face Trainer, which fills it in.
        return f"{said}: auto is not supported for this field; write a number, or remove it"
    why = mistake["msg"].removeprefix("Value error, ")
    return f"{said}: {why[0].lower()}{why[1:]}"


def _words(text: object) -> list[str]:
    """Split a string into arguments as a shell would."""
    try:
        return shlex.split(str(text))
    except ValueError:  # unbalanced quotes
        return [str(text)]


def _unknown(location: tuple[int | str, ...]) -> str:
    known = _fields_at(location[:-1])
    close = difflib.get_close_matches(str(location[-1]), known, n=1)
    hint = f"; did you mean {close[0]}?" if close else ""
    return f"{_dotted(location)} is an unknown field{hint}"


def _fields_at(location: Iterable[int | str]) -> list[str]:
    """Return the valid field names of the object at a path in the job spec."""
    return [str(info.alias) for info in _infos_at(location)]


def _is_quantity(location: tuple[int | str, ...]) -> bool:
    info = next((info for info in _infos_at(location[:-1]) if info.alias == location[-1]), None)
    if info is None:
        return False
    return Quantity in get_args(info.annotation) or any(
        getattr(one, "pattern", "") == QUANTITY for one in info.metadata
    )


def _infos_at(location: Iterable[int | str]) -> list[FieldInfo]:
    model: type[BaseModel] | None = JobSpec
    for part in location:
        fields = model.model_fields.values() if model else ()
        model = next((_model_of(info.annotation) for info in fields if info.alias == part), None)
    return [*model.model_fields.values()] if model else []


def _model_of(annotation: Any) -> type[BaseModel] | None:
    candidates = (annotation, *getattr(annotation, "__args__", ()))
    return next((c for c in candidates if isinstance(c, type) and issubclass(c, BaseModel)), None)


def _dotted(location: Iterable[int | str]) -> str:
    return "spec" + "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location)


def suggest_spec_path(document: Json) -> str:
    """Return advice for a job whose checkpoint label was not converted, or "" if the job has no such label."""
    path = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if not path:
        return ""
    return (
        f"\nThe label {ANNOTATION_CHECKPOINT_PATH} needs a running operator with the chart value webhook.enabled=true."
        f"\nAlternatively, remove the label and set:\n\n  spec:\n    checkpoint:\n      path: {path}\n"
    )


def explain(error: Refused, document: Json) -> str:
    """Rewrite a rejection by the API server as a message that names the fields in the user's file."""
    label = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if label and any(field.startswith("metadata.labels") and str(label) in message for field, message in error.causes):
        problem = f"the API server rejected the label {ANNOTATION_CHECKPOINT_PATH}: a URL is not a valid label value."
        return problem + suggest_spec_path(document)
    if error.code == 409:
        return "\n".join(_conflict(field, message) for field, message in error.causes) or str(error)
    if error.code == 403 and not error.causes:
        return f"permission denied: {error}"
    told = [
        _told(field, message, document)
        for field, message in error.causes
        if "some validation rules were not checked" not in message
    ]
    return "\n".join(told) or _policy(str(error))


def _conflict(field: str, message: str) -> str:
    other = message.partition('"')[2].partition('"')[0] or "another client"
    return f"{field.lstrip('.')} was last set by {other}; use --force-conflicts to overwrite it"


def _format_value(document: Json, field: str) -> str:
    """Return the scalar at a path such as `spec.alerts[0].receiver` as JSON, or "" if there is none."""
    value: Any = document
    try:
        for key in re.findall(r"\w+", field):
            value = value[int(key) if isinstance(value, list) else key]
    except (LookupError, TypeError, ValueError):
        return ""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | int | float) else ""


def _told(field: str, message: str, document: Json) -> str:
    """Rewrite a validation cause such as `Invalid value: -1: must be ...` as `spec.nodes is -1: must be ...`."""
    head, _, rest = message.partition(": ")
    if head == "Invalid value" and rest:
        value, separator, sentence = rest.partition(": ")
        if separator and value in ('"integer"', '"number"', '"string"', '"boolean"', '"array"', '"object"'):
            # Kubernetes 1.34 and older report the field's type instead of its value.
            value = _format_value(document, field)
            return f"{field} is {value}: {sentence}" if value else sentence
        plain = separator and value not in ("", "object", "null") and " " not in value
        return f"{field} is {value}: {sentence}" if plain else _sentence_of(rest)
    if head == "Required value":
        return f"{field} is missing"
    return _policy(f"{field}: {message}" if field and field != "<nil>" else message)


def _sentence_of(rest: str) -> str:
    return rest.removeprefix('"object": ').removeprefix("object: ")


def _policy(message: str) -> str:
    """Strip the prefix that names the admission policy or webhook from a denial message."""
    return re.split("denied (?:the )?request: ", message, maxsplit=1)[-1]
