"""Reads and validates job files without a cluster. Each error names the field, its value and the remedy."""

import difflib
import io
import json
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from ciuic_api import API_VERSION, KIND
from ciuic_api.decoding import DecodingError, decode_lines
from ciuic_api.names import MAX_JOB_NAME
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
from ciuic_api.spec.loader import MAX_FILE_BYTES, TOO_LARGE, load_documents
from ciuic_api.spec.size_limits import find_size_error
from ciuic_api.spec.validation import find_pod_errors, find_setting_errors, limit_metadata
from ciuic_api.training.deepspeed_config import DeepSpeed, Precision
from ciuic_api.training.memory_estimate import estimate_memory, find_model_size_error, uses_resident_engine
from ciuic_api.training.model import Preset
from ciuic_api.training.spec import Training
from deepseekjob.cluster.kube import PATHS
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_hint

from .pretrained import describe_pretrained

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
FOREIGN_SETTINGS = {
    **dict.fromkeys(("model_name_or_path", "base_model"), "model.pretrained"),
    **dict.fromkeys(("dataset", "dataset_name"), "data.path"),
    **dict.fromkeys(("num_train_epochs", "num_epochs"), "epochs"),
    **dict.fromkeys(("cutoff_len", "max_length", "max_seq_length"), "sequenceLength"),
    **dict.fromkeys(("quantization_bit", "load_in_4bit"), "lora.quantize: true"),
    **dict.fromkeys(("r", "lora_r", "lora_rank"), "lora.rank"),
    "per_device_train_batch_size": "microBatchSize",
    "gradient_accumulation_steps": "accumulation.steps",
}
"""The fields of `training` for the settings of LLaMA-Factory, TRL and Axolotl whose names are not similar."""
MAIN_FIELDS = {"learningRate": "peak", "checkpoint": "path", "data": "path", "model": "pretrained"}
"""For objects that are often given as a single value, the field that this value belongs in."""


@dataclass(frozen=True, kw_only=True)
class Submission:
    """The validated content of a job file."""

    jobs: Sequence[Json] = ()
    companions: Sequence[Json] = ()
    """The ConfigMaps and Secrets, which are applied before the jobs."""
    warnings: tuple[str, ...] = ()


def read_file(file: Path) -> str:
    """Read a file argument, or standard input if the argument is `-`. Raises ClientError."""
    try:
        with nullcontext(sys.stdin.buffer) if str(file) == "-" else file.open("rb") as stream:
            content = stream.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ClientError(f"{file} {TOO_LARGE}")
        return "".join(decode_lines(io.BytesIO(content), str(file), report_hint))
    except OSError as error:
        raise ClientError(f"{file} cannot be read: {error.strerror or error}") from error
    except DecodingError as error:
        raise ClientError(str(error)) from error


def read_submission(file: str | Path | Mapping[str, Any], *, is_final: bool = True) -> Submission:
    """Read and validate a job file, or a job that is given as a dictionary. Raises ClientError."""
    if isinstance(file, Mapping):
        return parse_submission(json.dumps(dict(file), ensure_ascii=False), "the job", is_final=is_final)
    return parse_submission(read_file(Path(file)), str(file), is_final=is_final)


def parse_submission(text: str, file: str, *, is_final: bool = True) -> Submission:
    """Parse and validate a job file without contacting the API server. Raises ClientError."""
    if interpreter := {".py": "python", ".sh": "bash"}.get(Path(file).suffix):
        command = f"kubectl deepseek run -- {interpreter} {shlex.quote(file)}"
        raise ClientError(f"{file} is a script, not a YAML manifest; to run it as a job, use `{command}`")
    try:
        documents = [_validate_document(document, file) for document in load_documents(text)]
    except ValueError as error:
        raise ClientError(f"{file} {error}") from error
    jobs = [document for document in documents if document["kind"] == KIND]
    if not jobs:
        raise ClientError(f"{file} contains no {KIND}; `kubectl apply -f {file}` applies other kinds")
    companions = [document for document in documents if document["kind"] != KIND]
    warnings = tuple(warning for job in jobs for warning in validate_job(job, file, is_final=is_final))
    return Submission(jobs=jobs, companions=companions, warnings=warnings)


def _validate_document(document: Any, file: str) -> Json:
    if not isinstance(document, dict) or not isinstance(document.get("metadata"), dict):
        raise ClientError(
            f"{file} is not a job file, which has apiVersion, kind, metadata and spec. `kubectl deepseek finetune MODEL"
            " DATA --dry-run -o yaml` prints one to edit, with the block `training` in its place. If this is the file"
            f" of another program, use `kubectl deepseek run -- COMMAND {shlex.quote(file)}`"
        )
    kind = document.get("kind")
    version = document.get("apiVersion")
    if kind == KIND and version != API_VERSION:
        raise ClientError(f"{file}: apiVersion is {version!r}; write {API_VERSION}")
    if kind != KIND and difflib.get_close_matches(str(kind).lower(), [KIND.lower()], cutoff=0.85):
        raise ClientError(f"{file}: kind is {kind!r}; did you mean {KIND}?")
    if (version, kind) not in PATHS:
        raise ClientError(
            f"{file}: a job file may have a {KIND}, ConfigMaps and Secrets; apply the {kind} with kubectl"
        )
    name = document["metadata"].get("name")
    if not isinstance(name, str) or not name:
        raise ClientError(f"{file}: metadata.name of the {kind} is missing; give it a name")
    for field in ("labels", "annotations"):
        given = document["metadata"].get(field) or {}
        if not isinstance(given, dict):
            raise ClientError(
                f"{file}: metadata.{field} of the {kind} is {given!r}; it must be a map of key: value pairs"
            )
        for key, value in given.items():
            if not isinstance(value, str):
                text = "" if value is None else str(value)
                if isinstance(value, bool):
                    text = text.lower()
                raise ClientError(f'{file}: metadata.{field} {key} must be a string; put it in quotes: {key}: "{text}"')
    return document


def validate_job(job: Json, file: str, *, is_final: bool = True) -> list[str]:
    """Validate a job, and return warnings for unknown fields, which a newer server may accept. Raises ClientError.

    If the job is not final, its settings may still contradict each other.
    """
    _check_name(job["metadata"]["name"], file)
    spec = job.get("spec")
    if not isinstance(spec, dict):
        raise ClientError(f"{file}: spec is missing; add it with `training` or `command`")
    if size_error := find_size_error(spec) or limit_metadata(job["metadata"])[2]:
        raise ClientError(f"{file}: {size_error}")
    match spec:
        case {"training": {"lora": None}}:
            raise ClientError(
                f"{file}: spec.training.lora is empty, so Kubernetes would drop it and all weights would be trained;"
                " write lora: {rank: 16}, or remove the line"
            )
    try:
        parsed = parse_spec(job)
    except ValidationError as error:
        problems = error.errors()
        invalid = [problem for problem in problems if problem["type"] != "extra_forbidden"]
        unknown = [
            _format_unknown_field(problem["loc"]) for problem in problems if problem["type"] == "extra_forbidden"
        ]
        if invalid:
            messages = [*(_format_error(problem) for problem in invalid), *unknown]
            raise ClientError("\n".join(f"{file}: {line}" for line in messages)) from error
        return unknown
    if any(find_range_errors(parsed)):
        return []  # The API server reports these. The remaining checks assume numbers within their bounds.
    request = parsed.build_scheduler_request(job["metadata"].get("labels") or {}, {})
    errors = find_pod_errors(parsed) or [*find_scheduling_errors(request)]
    if is_final:
        errors = [*errors, *find_setting_errors(parsed)]
    if errors:
        raise ClientError("\n".join(f"{file}: {message}" for message in errors))
    return []


def _check_name(name: str, file: str) -> None:
    if len(name) > MAX_JOB_NAME:
        raise ClientError(
            f"{file}: metadata.name has {len(name)} characters and must not have more than {MAX_JOB_NAME}:"
            " pod names are derived from it; shorten it"
        )
    if not JOB_NAME.fullmatch(name):
        example = re.sub("[^a-z0-9]+", "-", name.lower()).strip("-") or "my-job"
        raise ClientError(
            f"{file}: metadata.name is {name!r}: a name consists of lowercase letters and digits, with dashes or dots"
            f" between them; write {example}"
        )


def parse_spec(job: Json) -> JobSpec:
    """Parse a job spec as the API server does: drop null values and accept only the CRD's field names."""
    return JobSpec.model_validate(without_nulls(job["spec"]), by_alias=True, by_name=False)


def describe_memory(job: Json) -> str | None:
    """Describe the estimated memory per rank, or return None for a custom script or out-of-range settings.

    Raises ClientError if the model is too large to train.
    """
    spec = parse_spec(job)
    if spec.training is None or any(find_range_errors(spec)):
        return None
    model = describe_pretrained(spec.training.model)
    if not model.is_described():
        return (
            "an unknown amount of memory, because the model's size cannot be determined here;"
            " it is checked when the job starts"
        )
    resolved = spec.training.model_copy(update={"model": model}).resolve(spec.world_size)
    if detail := find_model_size_error(resolved, spec.min_world_size):
        raise ClientError(detail)
    is_resident = uses_resident_engine(resolved, spec.world_size, is_fp16=resolved.precision is Precision.FP16)
    is_cpu = spec.accelerator is Accelerator.CPU
    estimate = estimate_memory(resolved, spec.min_world_size, cpu=is_cpu, is_resident=is_resident)
    if "Auto" not in (resolved.micro_batch_size, resolved.sequence_length, resolved.activation_checkpointing):
        return f"about {estimate}"
    return f"at least {estimate}; settings that are Auto will grow to use the available memory"


def list_deepspeed_notes(job: Json) -> tuple[str, ...]:
    """Return the notes about keys of an inline DeepSpeed configuration that have no effect."""
    config = (job["spec"].get("training") or {}).get("deepspeed")
    if not config:
        return ()
    return DeepSpeed.model_validate(config).parsed.notes


def resolve_training(job: Json) -> Training | None:
    """Return the resolved `spec.training`, or None for a custom script. Raises ClientError for out-of-range values."""
    spec = parse_spec(job)
    settings = spec.training
    if settings is None:
        return None
    if errors := list(find_range_errors(settings, "training")):
        raise ClientError("\n".join(errors))
    return settings.resolve(spec.world_size)


def _format_error(problem: Mapping[str, Any]) -> str:
    """Rewrite one error of pydantic, with the remedy for the mistakes that are common in YAML."""
    kind = problem["type"]
    location = problem["loc"]
    value = problem["input"]
    if kind == "invalid_key":
        parent = _format_path(location[:-1])
        return (
            f"{parent} has a key that YAML reads as true or false, such as `on` or `no`; in alerts, use the key `when`"
        )
    field = _format_path(location)
    if kind == "missing":
        return f"{field} is missing; add it"
    if kind == "tuple_type" and location[-1] == "env":
        return f"{field} must be a list; write [{{name: NAME, value: VALUE}}]"  # The values may be secret.
    if remedy := _suggest_remedy(problem):
        return f"{field} is {value!r}: {remedy}"
    return describe_invalid_field(problem, "spec")


def _suggest_remedy(problem: Mapping[str, Any]) -> str | None:
    location = problem["loc"]
    value = problem["input"]
    is_scalar = not isinstance(value, dict | list)
    match problem["type"]:
        case "tuple_type" if is_scalar:
            return f"it must be a list; write [{', '.join(_split_arguments(value))}]"
        case "tuple_type":
            return "it must be a list; begin each item with a dash"
        case "model_type" if is_scalar and location == ("memory",):
            return "it must be an object; set the memory of the pods in spec.resources.limits.memory"
        case "model_type" if location[-1] == "model" and value in list(Preset):
            return f"it must be an object; write {{preset: {value}}}"
        case "model_type" if is_scalar and location[-1] == "deepspeed":
            return "it must be an object; put the content of the JSON file here"
        case "enum" if location[-1] == "preset":
            return (
                f"use one of {', '.join(Preset)}; to fine-tune a published model, set training.model.pretrained instead"
            )
        case "model_type" if is_scalar and location[-1] in MAIN_FIELDS and not isinstance(value, bool):
            return f"it must be an object; write {{{MAIN_FIELDS[location[-1]]}: {value}}}"
        case "model_type":
            return f"it must be an object; write {{}} for the defaults, or use {', '.join(_find_fields(location))}"
        case "string_type" if _is_quantity(location):
            return f"add a unit, for example {value}Gi"
        case "string_type" if isinstance(value, list) and location[-2:] == ("data", "path"):
            return (
                "it must be one path; name a directory or a pattern such as data/*.jsonl, or write"
                f" sources: [{', '.join(f'{{path: {path}}}' for path in value)}]"
            )
        case "string_type" if not is_scalar:
            return "it must be a single string"
        case "string_type":
            return f'it must be a string; write "{value}"'
        case "string_pattern_mismatch" if problem["ctx"]["pattern"] == QUANTITY:
            return "write a quantity, for example 500G or 500Gi"
    if value in ("auto", "Auto"):  # This is common in configs for the Hugging Face Trainer, which fills it in.
        return f"{value} is not supported for this field; write a number, or remove it"
    return None


def _split_arguments(text: object) -> list[str]:
    """Split a string into arguments as a shell would."""
    try:
        return shlex.split(str(text))
    except ValueError:  # unbalanced quotes
        return [str(text)]


def _format_unknown_field(location: tuple[int | str, ...]) -> str:
    problem = f"{_format_path(location)} is an unknown field"
    parent = location[:-1]
    name = str(location[-1])
    if parent[:1] == ("training",) and name in FOREIGN_SETTINGS:
        return f"{problem}; set training.{FOREIGN_SETTINGS[name]}"
    if not parent and name in MISPLACED_FIELDS:
        return f"{problem}; {MISPLACED_FIELDS[name]}"
    if close := difflib.get_close_matches(name, _find_fields(parent), n=1, cutoff=0.8):
        return f"{problem}; did you mean {close[0]}?"
    if places := [_format_path(path) for path in _list_field_paths() if path[-1] == name]:
        return f"{problem}; did you mean {' or '.join(places[:3])}?"
    if close := difflib.get_close_matches(name, _find_fields(parent), n=1):
        return f"{problem}; did you mean {close[0]}?"
    if fields := _find_fields(parent):
        return f"{problem}; remove it, or use one of {', '.join(fields)}"
    return f"{problem}; remove it"


def _list_field_paths(parent: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for name in _find_fields(parent):
        yield (*parent, name)
        yield from _list_field_paths((*parent, name))


def _is_quantity(location: tuple[int | str, ...]) -> bool:
    info = _find_fields(location[:-1]).get(str(location[-1]))
    if info is None:
        return False
    return Quantity in get_args(info.annotation) or any(
        getattr(constraint, "pattern", "") == QUANTITY for constraint in info.metadata
    )


def _find_fields(location: Iterable[int | str]) -> dict[str, FieldInfo]:
    """Return the fields of the object at a path in the job spec, by their names in YAML. Other paths have none."""
    fields = _index_fields(JobSpec)
    for part in location:
        if part not in fields:
            return {}
        fields = _index_fields(fields[str(part)].annotation)
    return fields


def _index_fields(annotation: Any) -> dict[str, FieldInfo]:
    """Return the fields of the first model in a type, such as `Model | None`."""
    for candidate in (annotation, *getattr(annotation, "__args__", ())):
        if isinstance(candidate, type) and issubclass(candidate, BaseModel):
            return {str(info.alias): info for info in candidate.model_fields.values()}
    return {}


def _format_path(location: Iterable[int | str]) -> str:
    return format_field_path(("spec", *location))
