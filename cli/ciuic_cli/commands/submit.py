"""The `submit` subcommand, which validates a job file, applies it and explains rejections by the API server."""

import difflib
import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, get_args

import typer
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH, LABEL_WATCHDOG, MAX_JOB_NAME
from ciuic_api.reasons import Reason
from ciuic_api.schedulers import find_scheduling_errors
from ciuic_api.schema import (
    QUANTITY,
    Quantity,
    describe_invalid_field,
    find_range_errors,
    format_field_path,
    without_nulls,
)
from ciuic_api.spec.job import Accelerator, JobSpec
from ciuic_api.spec.job_class import apply_class, pin_class
from ciuic_api.spec.loader import load_documents
from ciuic_api.spec.validation import (
    find_missing_store_error,
    find_pod_errors,
    find_setting_errors,
    find_size_error,
    limit_metadata,
)
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.training.deepspeed_config import DeepSpeed
from ciuic_api.training.memory_estimate import estimate_memory, find_model_size_error
from ciuic_api.training.spec import Training
from ciuic_cli.client import kube
from ciuic_cli.client.job_summary import has_watchdog, is_suspended, read_status
from ciuic_cli.client.kube import PATHS, Cluster
from ciuic_cli.client.liveness import warn_unless_operator_runs
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.errors import ApiRejectedError, ApiUnreachableError, CliError, NotFoundError

from .options import Context, Kubeconfig, Namespace, print_watch_hint, read_file

Json = dict[str, Any]

JOB_NAME = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
_POD_FIELDS = (
    "affinity",
    "hostNetwork",
    "imagePullSecrets",
    "initContainers",
    "nodeSelector",
    "priorityClassName",
    "runtimeClassName",
    "securityContext",
    "serviceAccountName",
    "tolerations",
    "volumes",
)
MISPLACED_FIELDS = {
    **dict.fromkeys(("replicas", "workers", "numNodes", "nnodes"), "set the number of pods in spec.nodes"),
    **dict.fromkeys(
        ("gpu", "gpus", "gpusPerNode", "numGpus", "nprocPerNode", "numProcPerNode"),
        "set the number of GPUs of each pod in spec.ranksPerNode",
    ),
    **dict.fromkeys(("cpu", "cpus"), "set it in spec.resources.requests.cpu"),
    **dict.fromkeys(("envs", "environment"), "set variables in spec.env"),
    **dict.fromkeys(("entrypoint", "script"), "set it in spec.command"),
    **dict.fromkeys(("template", "containers"), "describe the pods in spec.podTemplate"),
    **dict.fromkeys(("backoffLimit", "maxRestarts", "restartPolicy"), "configure restarts in spec.watchdog"),
    **dict.fromkeys(_POD_FIELDS, "move it to spec.podTemplate.spec"),
    **dict.fromkeys(
        ("envFrom", "imagePullPolicy", "volumeMounts", "workingDir"),
        "move it to the container trainer in spec.podTemplate.spec.containers",
    ),
}
"""The remedies for fields that other kinds of jobs have directly below `spec`."""
MAIN_FIELDS = {"learningRate": "peak", "checkpoint": "path", "data": "path", "model": "preset"}
"""For objects that are often given as a single value, the field that this value belongs in."""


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
    """Validate a job file and apply it. A failed job is retried, even if only its ConfigMap has changed."""
    submission = parse_submission(read_file(file), str(file))
    for warning in submission.warnings:
        print_warning(warning)
    estimates = (
        {} if submission.warnings else {job["metadata"]["name"]: describe_memory(job) for job in submission.jobs}
    )
    cluster = kube.connect(kubeconfig, context, namespace)
    for document in submission.documents:
        _apply(select_namespace(cluster, document, namespace), document, force_conflicts)
    for job in submission.jobs:
        name = job["metadata"]["name"]
        if needed := estimates.get(name):
            print_hint(f"Job {name} needs {needed}.")
        for note in list_deepspeed_notes(job):
            print_hint(f"training.deepspeed: {note}")
        if not has_watchdog(_find_job(select_namespace(cluster, job, namespace), job) or job):
            print_hint(
                f'Job {name} is not restarted when it fails. To enable restarts, add the label {LABEL_WATCHDOG}: "true".'
            )
        print_watch_hint(select_namespace(cluster, job, namespace), name)
    warn_unless_operator_runs(cluster)


def select_namespace(cluster: Cluster, document: Json, requested: str | None) -> Cluster:
    """Return a client for the object's namespace, which defaults to the one from the command line or context."""
    namespace = document["metadata"].get("namespace") or cluster.namespace
    if requested is not None and namespace != requested:
        raise CliError(f"the file sets namespace {namespace}, but --namespace is {requested}; they must match")
    return cluster.with_namespace(namespace)


def _find_job(cluster: Cluster, document: Json) -> Json | None:
    """Return the stored job that this object would update, or None if there is none."""
    if document["kind"] != KIND:
        return None
    try:
        return cluster.get_job(document["metadata"]["name"])
    except NotFoundError:
        return None


def _apply(cluster: Cluster, document: Json, force: bool) -> None:
    name = document["metadata"]["name"]
    existing = _find_job(cluster, document)
    state = read_status(existing).state if existing is not None else None
    if document["kind"] == KIND and existing is None:
        _check_with_class(cluster, document)
    try:
        created, warnings = cluster.apply(document, force)
    except ApiRejectedError as error:
        if state == State.COMPLETE and error.causes:
            raise CliError(
                f"{name} has finished ({state}) and cannot be changed; delete it and submit it again. That starts a new"
                " run, unless checkpoint.run names the run to continue"
            ) from error
        raise CliError(explain_rejection(error, document)) from error
    except ApiUnreachableError as error:
        raise ApiUnreachableError(f"{error}{suggest_spec_path(document)}") from error
    for warning in warnings:
        print_warning(warning)
    action = "created" if created else "applied"
    out.print(f"{document['kind'].lower()} {name} {action} in namespace {cluster.namespace}")
    if existing is not None and state in TERMINAL:
        _retry_finished_job(cluster, existing)


def _check_with_class(cluster: Cluster, job: Json) -> None:
    """Raise CliError if a new job cannot get its class, or cannot run with it."""
    job_class = cluster.find_class(job["spec"].get("className"))
    metadata, effective = job["metadata"], apply_class(pin_class(job, job_class))
    if job_class.name:
        validate_job(effective, f"with class {job_class.name}")
    if not any(ANNOTATION_CHECKPOINT_PATH in (metadata.get(section) or {}) for section in ("labels", "annotations")):
        with suppress(ValidationError):  # The API server decides about unknown fields.
            if error := find_missing_store_error(_parse_spec(effective)):
                raise CliError(error)


def _retry_finished_job(cluster: Cluster, before: Json) -> None:
    """Retry a failed job whose spec has not changed, or say why nothing runs. The operator itself acts on a changed spec."""
    name, status = before["metadata"]["name"], read_status(before)
    job = cluster.get_job(name)
    if status.state is State.COMPLETE:
        print_hint(f"Job {name} has already completed, so nothing runs. To run it again, give it another name.")
    elif job["metadata"]["generation"] != before["metadata"]["generation"]:
        return
    elif status.reason == Reason.RUN_HAS_OTHER_SETTINGS:
        print_hint(f"Job {name} is not retried. {status.message}")
    elif is_suspended(job):
        print_hint(f"Job {name} is not retried, because runPolicy.suspend is true.")
    else:
        cluster.restart(job)
        out.print(f"Retrying the failed job {name} in new pods. Its history and checkpoints are kept.")


def parse_submission(text: str, file: str) -> Submission:
    """Parse and validate a job file without contacting the API server. Raises CliError."""
    if interpreter := {".py": "python", ".sh": "bash"}.get(Path(file).suffix):
        command = f"kubectl deepseek run -- {interpreter} {shlex.quote(file)}"
        raise CliError(f"{file} is a script, not a YAML manifest; to run it as a job, use `{command}`")
    try:
        documents = [_validate_document(document, file) for document in load_documents(text)]
    except ValueError as error:
        raise CliError(f"{file} {error}") from error
    warnings: list[str] = []
    for document in documents:
        if document["kind"] == KIND:
            warnings += validate_job(document, file)
    if not any(document["kind"] == KIND for document in documents):
        raise CliError(f"{file} contains no {KIND}; `kubectl apply -f {file}` applies other kinds")
    return Submission(
        documents=tuple(sorted(documents, key=lambda document: document["kind"] == KIND)), warnings=tuple(warnings)
    )


def _validate_document(document: Any, file: str) -> Json:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        raise CliError(
            f"{file} contains a document that is not a Kubernetes object: it needs apiVersion, kind and metadata"
        )
    kind, version = document.get("kind"), document.get("apiVersion")
    if kind == KIND and version != API_VERSION:
        raise CliError(f"{file}: apiVersion is {version!r}; write {API_VERSION}")
    if kind != KIND and difflib.get_close_matches(str(kind).lower(), [KIND.lower()], cutoff=0.85):
        raise CliError(f"{file}: kind is {kind!r}; did you mean {KIND}?")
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


def validate_job(job: Json, file: str) -> list[str]:
    """Validate a job, raising CliError if it is invalid. Returns warnings for unknown fields, which a newer server may accept."""
    name, spec = job["metadata"]["name"], job.get("spec")
    if len(name) > MAX_JOB_NAME:
        raise CliError(
            f"{file}: metadata.name has {len(name)} characters and must not have more than {MAX_JOB_NAME}:"
            " pod names are derived from it; shorten it"
        )
    if not JOB_NAME.fullmatch(name):
        example = re.sub("[^a-z0-9]+", "-", name.lower()).strip("-") or "my-job"
        raise CliError(
            f"{file}: metadata.name is {name!r}: a name consists of lowercase letters and digits, with dashes or dots"
            f" between them; write {example}"
        )
    if not isinstance(spec, dict):
        raise CliError(f"{file}: spec is missing; see docs/api.md")
    if size_error := find_size_error(spec) or limit_metadata(job["metadata"])[2]:
        raise CliError(f"{file}: {size_error}")
    try:
        parsed = _parse_spec(job)
    except ValidationError as error:
        problems = error.errors()
        invalid = [problem for problem in problems if problem["type"] != "extra_forbidden"]
        unknown = [
            _format_unknown_field(problem["loc"]) for problem in problems if problem["type"] == "extra_forbidden"
        ]
        if invalid:
            messages = [*(_format_error(problem) for problem in invalid), *unknown]
            raise CliError("\n".join(f"{file}: {line}" for line in messages)) from error
        return unknown
    if any(find_range_errors(parsed)):
        return []  # The API server reports these. The remaining checks assume numbers within their bounds.
    request = parsed.build_scheduler_request(job["metadata"].get("labels") or {}, {})
    errors = find_pod_errors(parsed) or [*find_scheduling_errors(request)]
    if errors := [*errors, *find_setting_errors(parsed)]:
        raise CliError("\n".join(f"{file}: {message}" for message in errors))
    return []


def _parse_spec(job: Json) -> JobSpec:
    """Parse a job spec as the API server does: drop null values and accept only the CRD's field names."""
    return JobSpec.model_validate(without_nulls(job["spec"]), by_alias=True, by_name=False)


def describe_memory(job: Json) -> str | None:
    """Describe the estimated memory per rank, or return None for a custom script or out-of-range settings.

    Raises CliError if the model is too large to train.
    """
    spec = _parse_spec(job)
    if spec.training is None or any(find_range_errors(spec)):
        return None
    if not spec.training.model.is_described():
        return "enough memory for the pretrained model, which is checked when the job starts"
    resolved = spec.training.with_deepspeed_overrides(spec.world_size)
    if detail := find_model_size_error(resolved, spec.min_world_size):
        raise CliError(detail)
    estimate = estimate_memory(resolved, spec.min_world_size, cpu=spec.accelerator is Accelerator.CPU)
    if "auto" not in (resolved.micro_batch_size, resolved.sequence_length):
        return f"about {estimate}"
    return f"at least {estimate}; settings that are auto will grow to use the available memory"


def list_deepspeed_notes(job: Json) -> tuple[str, ...]:
    """Return the notes about keys of an inline DeepSpeed configuration that have no effect or replace a field."""
    config = (job["spec"].get("training") or {}).get("deepspeed")
    return DeepSpeed.model_validate(config).parsed.notes if config else ()


def resolve_training(job: Json) -> Training | None:
    """Return the resolved `spec.training`, or None for a custom script. Raises CliError for out-of-range values."""
    spec = _parse_spec(job)
    settings = spec.training
    if settings is None:
        return None
    if errors := list(find_range_errors(settings)):
        raise CliError("\n".join(errors))
    return settings.with_deepspeed_overrides(spec.world_size)


def _format_error(problem: Mapping[str, Any]) -> str:
    if problem["type"] == "invalid_key":
        parent = _format_path(problem["loc"][:-1])
        return (
            f"{parent} has a key that YAML reads as true or false, such as `on` or `no`; in alerts, use the key `when`"
        )
    field = _format_path(problem["loc"])
    if problem["type"] == "missing":
        return f"{field} is missing; see docs/api.md"
    prefix = f"{field} is {problem['input']!r}"
    name, is_scalar = problem["loc"][-1] if problem["loc"] else None, not isinstance(problem["input"], dict | list)
    if problem["type"] == "tuple_type" and name == "env":
        return f"{field} must be a list; write [{{name: NAME, value: VALUE}}]"  # The values may be secret.
    if problem["type"] == "tuple_type" and not is_scalar:
        return f"{prefix}: it must be a list; begin each item with a dash"
    if problem["type"] == "model_type" and is_scalar and problem["loc"] == ("memory",):
        return f"{prefix}: it must be an object; set the memory of the pods in spec.resources.limits.memory"
    if problem["type"] == "model_type" and is_scalar and name in MAIN_FIELDS and not isinstance(problem["input"], bool):
        return f"{prefix}: it must be an object; write {{{MAIN_FIELDS[name]}: {problem['input']}}}"
    if problem["type"] == "tuple_type":
        return f"{prefix}: it must be a list; write [{', '.join(_split_arguments(problem['input']))}]"
    if problem["type"] == "model_type":
        return f"{prefix}: it must be an object; see docs/api.md, or write {{}} for the defaults"
    if problem["type"] == "string_type" and _is_quantity(problem["loc"]):
        return f"{prefix}: add a unit, for example {problem['input']}Gi"
    if problem["type"] == "string_type":
        return f'{prefix}: it must be a string; write "{problem["input"]}"'
    if problem["type"] == "string_pattern_mismatch" and problem["ctx"]["pattern"] == QUANTITY:
        return f"{prefix}: write a quantity, for example 500G or 500Gi"
    if problem["input"] == "auto":  # This is common in configs for the Hugging Face Trainer, which fills it in.
        return f"{prefix}: auto is not supported for this field; write a number, or remove it"
    return describe_invalid_field(problem, "spec")


def _split_arguments(text: object) -> list[str]:
    """Split a string into arguments as a shell would."""
    try:
        return shlex.split(str(text))
    except ValueError:  # unbalanced quotes
        return [str(text)]


def _format_unknown_field(location: tuple[int | str, ...]) -> str:
    problem, parent, name = f"{_format_path(location)} is an unknown field", location[:-1], str(location[-1])
    if not parent and name in MISPLACED_FIELDS:
        return f"{problem}; {MISPLACED_FIELDS[name]}"
    if close := difflib.get_close_matches(name, _fields_at(parent), n=1, cutoff=0.8):
        return f"{problem}; did you mean {close[0]}?"
    if places := [_format_path(path) for path in _list_field_paths() if path[-1] == name]:
        return f"{problem}; did you mean {' or '.join(places[:3])}?"
    if close := difflib.get_close_matches(name, _fields_at(parent), n=1):
        return f"{problem}; did you mean {close[0]}?"
    return problem


def _list_field_paths(parent: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for name in _fields_at(parent):
        yield (*parent, name)
        yield from _list_field_paths((*parent, name))


def _fields_at(location: Iterable[int | str]) -> list[str]:
    """Return the valid field names of the object at a path in the job spec."""
    return [str(info.alias) for info in _infos_at(location)]


def _is_quantity(location: tuple[int | str, ...]) -> bool:
    info = next((info for info in _infos_at(location[:-1]) if info.alias == location[-1]), None)
    if info is None:
        return False
    return Quantity in get_args(info.annotation) or any(
        getattr(constraint, "pattern", "") == QUANTITY for constraint in info.metadata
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


def _format_path(location: Iterable[int | str]) -> str:
    return format_field_path(("spec", *location))


def suggest_spec_path(document: Json) -> str:
    """Return advice for a job whose checkpoint label was not converted, or "" if the job has no such label."""
    path = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if not path:
        return ""
    return (
        f"\nThe label {ANNOTATION_CHECKPOINT_PATH} needs a running operator with the chart value webhook.enabled=true."
        f"\nAlternatively, remove the label and set:\n\n  spec:\n    checkpoint:\n      path: {path}\n"
    )


def explain_rejection(error: ApiRejectedError, document: Json) -> str:
    """Rewrite a rejection by the API server as a message that names the fields in the user's file."""
    label = (document["metadata"].get("labels") or {}).get(ANNOTATION_CHECKPOINT_PATH)
    if label and any(field.startswith("metadata.labels") and str(label) in message for field, message in error.causes):
        problem = f"the API server rejected the label {ANNOTATION_CHECKPOINT_PATH}: a URL is not a valid label value."
        return problem + suggest_spec_path(document)
    if error.code == 409:
        return "\n".join(_format_conflict(field, message) for field, message in error.causes) or str(error)
    if error.code == 403 and not error.causes:
        return f"permission denied: {error}"
    messages = [
        _format_cause(field, message, document)
        for field, message in error.causes
        if "some validation rules were not checked" not in message
    ]
    return "\n".join(messages) or _strip_policy_prefix(str(error))


def _format_conflict(field: str, message: str) -> str:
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


def _format_cause(field: str, message: str, document: Json) -> str:
    """Rewrite a validation cause such as `Invalid value: -1: must be ...` as `spec.nodes is -1: must be ...`."""
    head, _, rest = message.partition(": ")
    if head == "Invalid value" and rest:
        value, separator, detail = rest.partition(": ")
        if separator and value in ('"integer"', '"number"', '"string"', '"boolean"', '"array"', '"object"'):
            # Kubernetes 1.34 and older report the field's type instead of its value.
            value = _format_value(document, field)
            return f"{field} is {value}: {detail}" if value else detail
        plain = separator and value not in ("", "object", "null") and " " not in value
        return f"{field} is {value}: {detail}" if plain else _strip_object_prefix(rest)
    if head == "Required value":
        return f"{field} is missing"
    return _strip_policy_prefix(f"{field}: {message}" if field and field != "<nil>" else message)


def _strip_object_prefix(rest: str) -> str:
    return rest.removeprefix('"object": ').removeprefix("object: ")


def _strip_policy_prefix(message: str) -> str:
    """Strip the prefix that names the admission policy or webhook from a denial message."""
    return re.split("denied (?:the )?request: ", message, maxsplit=1)[-1]
