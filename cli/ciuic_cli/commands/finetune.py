"""The `finetune` subcommand, which writes the job file for a LoRA fine-tune and runs it as `run -f` would.

The job's name ends with a digest of its settings and its data. The same command therefore finds its run again, and any
other command begins a new one.
"""

import copy
import hashlib
import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import LABEL_WATCHDOG, OBJECT_NAME
from ciuic_api.schema import without_nulls
from ciuic_api.spec.job import Accelerator
from ciuic_api.training.defaults import DEFAULTS, Kind
from ciuic_api.training.spec import EXPORT_DIRECTORY, Columns
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_cli.common.console import is_local, print_hint
from ciuic_cli.common.output import OutputFormat, print_data
from deepseekjob import Task
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import Machine, find_root, require_linux
from deepseekjob.cluster.store import build_store_settings
from deepseekjob.errors import ClientError
from deepseekjob.project.datasets import describe_local_inputs, is_local_data, is_local_model, read_chat_template
from deepseekjob.project.manifest import choose_hardware, generate_name

from .chat import find_export, require_supported_model
from .options import ClusterOptions, Detach, DryRunOutput, StoreEndpoint, StorePath, StoreSecret
from .run import start_task

DIGEST_CHARACTERS = 6
NEUTRAL_FIELDS = ("epochs", "learningRate.peak", "sequenceLength")
"""Writing out the default of one of these must not begin another run."""
_DIGEST_SUFFIX = re.compile(rf"-[0-9a-f]{{{DIGEST_CHARACTERS}}}$")
_MODEL_PREFIX = re.compile(r"(?i)^deepseek-(?=r\d|v\d|coder)")


def fine_tune(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL", help="Hugging Face ID, modelscope://OWNER/NAME, or the directory of a model or an adapter."
        ),
    ],
    data: Annotated[
        list[str],
        typer.Argument(metavar="DATA...", help="Files or directories with records, or IDs or S3 URIs of datasets."),
    ],
    *,
    qlora: Annotated[
        bool, typer.Option("--qlora", help="Hold the model in 4 bits. A 7B model then fits a GPU with 12 GB.")
    ] = False,
    epochs: Annotated[float | None, typer.Option(help="Passes over the data (default: 3).")] = None,
    learning_rate: Annotated[
        float | None, typer.Option("--learning-rate", "--lr", help="Peak learning rate (default: 0.0002).")
    ] = None,
    sequence_length: Annotated[
        int | None, typer.Option(help="Most tokens in a record. Fewer need less memory (default: 4096).")
    ] = None,
    columns: Annotated[
        str | None,
        typer.Option(metavar="PURPOSE=COLUMN,...", help="Columns of the records, such as prompt=Q,response=A."),
    ] = None,
    evaluation: Annotated[
        str | None, typer.Option("--eval", metavar="FILE", help="Records to evaluate on. They are never trained on.")
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="FIELD=VALUE", help="Set a field of `training`, such as lora.rank=8. Repeatable."
        ),
    ] = None,
    gpus: Annotated[
        int | None, typer.Option(min=0, max=64, help="Number of GPUs; 0 uses the CPU (default: 1 if there is one).")
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="Name of the run (default: from the model and the settings).")
    ] = None,
    resume: Annotated[
        str | None, typer.Option(metavar="NAME", help="Start from this job's newest checkpoint, as for more epochs.")
    ] = None,
    store: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    detach: Detach = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the job and show what it would learn, and start nothing.")
    ] = False,
    output: DryRunOutput = OutputFormat.TABLE,
    cluster_options: ClusterOptions,
) -> None:
    """Fine-tune a model with LoRA on your data, and export the adapter.

    It uses one GPU, or CPUs if the cluster has none. Local files are uploaded. The same command continues the job, and
    other settings or records begin a new one.
    """
    require_supported_model(model)
    if Path(model).is_file():
        raise ClientError(
            f"MODEL is {model}, which is a file; name the model or its directory first, and then the data"
        )
    if cluster_options.local and not Path(model).exists() and _is_run(model):
        model = str(find_export(Machine(find_root()), model))
    paths = list(dict.fromkeys(map(_spell_data_path, data)))
    if evaluation is not None and len(paths) > 1:  # A pattern such as data/*.jsonl also matches that file.
        paths = [path for path in paths if path != _spell_data_path(evaluation)]
    files = {"path": paths[0]} if len(paths) == 1 else {"sources": [{"path": path} for path in paths]}
    training: Json = {
        "model": {"pretrained": _normalize_path(model) if is_local_model(model, Path.cwd()) else model},
        "data": files | {"heldOutEvery": 0},
        "lora": {},
    }
    options = {
        "lora.quantize": qlora or None,
        "data.columns": parse_columns(columns) if columns is not None else None,
        "epochs": int(epochs) if epochs is not None and epochs.is_integer() else epochs,
        "learningRate.peak": learning_rate,
        "sequenceLength": sequence_length,
        "eval.path": _spell_data_path(evaluation) if evaluation is not None else None,
    }
    _apply_settings(training, _merge_settings(options, assignments or ()))
    spec = _choose_hardware(gpus, cluster_options) | {"training": training}
    metadata = {"name": name or _name_run(spec), "labels": {LABEL_WATCHDOG: "true"}}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}
    if dry_run and output is not OutputFormat.TABLE:
        _print_job(job, output, store, store_secret, store_endpoint)
        return
    task = Task(
        file=job, name=name, resume=resume, store=store, store_secret=store_secret, store_endpoint=store_endpoint
    )
    code = start_task(task, cluster_options, detach=detach, dry_run=dry_run, output=output, continues_stopped=True)
    if code == CONFIGURATION_EXIT_CODE:
        print_hint("If a field must change, use --set. For example, `--set lora.rank=8` sets training.lora.rank.")
    raise typer.Exit(code)


def parse_columns(text: str) -> dict[str, str]:
    """Parse the value of --columns. Raises ClientError."""
    pairs = dict(pair.strip().partition("=")[::2] for pair in text.split(","))
    if not all(purpose in Columns.model_fields and column for purpose, column in pairs.items()):
        raise ClientError(
            f"--columns is {text!r}; write PURPOSE=COLUMN, as in prompt=Question,response=Answer. The purposes are"
            f" {', '.join(Columns.model_fields)}"
        )
    return pairs


def _merge_settings(options: Json, assignments: Sequence[str]) -> Json:
    """Return the value of each dotted field that an option or --set gives. Raises ClientError."""
    settings: Json = without_nulls(options)
    for assignment in assignments:
        field, value = _parse_assignment(assignment)
        if settings.setdefault(field, value) != value:
            raise ClientError(
                f"--set {assignment} contradicts another option, which gives {settings[field]}; remove one"
            )
    return settings


def _parse_assignment(text: str) -> tuple[str, Any]:
    field, separator, value = text.partition("=")
    field = field.strip().removeprefix("spec.").removeprefix("training.")
    if not separator or not all(field.split(".")) or not value:
        raise ClientError(f"--set is {text!r}; write FIELD=VALUE, as in lora.rank=8. The value null removes a field")
    with suppress(ValueError):
        return field, json.loads(value)  # YAML would take 1e-4 for a string.
    if not value.startswith(("[", "{")) or value.startswith(("{{", "{%")):
        return field, {"True": True, "False": False}.get(value, value)
    try:
        return field, yaml.safe_load(value)
    except yaml.YAMLError as error:
        raise ClientError(
            f"--set {text} is not valid YAML; write a list as [a, b], and quote it for the shell"
        ) from error


def _apply_settings(training: Json, settings: Json) -> None:
    """Write dotted fields into `training`. Raises ClientError."""
    has_lora = settings.get("lora", {}) is not None
    defaults = DEFAULTS[Kind.LORA if has_lora else Kind.FULL]
    for field, value in sorted(settings.items(), key=lambda setting: setting[0].count(".")):
        if field in NEUTRAL_FIELDS and value == defaults[field]:
            continue
        *parents, last = field.split(".")
        owner = training
        for parent in parents:
            owner = owner.setdefault(parent, {})
            if not isinstance(owner, dict):
                raise ClientError(f"--set {field} names a field of {parent}, which has no fields; set {parent} itself")
        if value is None:
            owner.pop(last, None)
        elif isinstance(value, dict) and isinstance(owner.get(last), dict):
            owner[last] |= value
        else:
            owner[last] = value


def _spell_data_path(text: str) -> str:
    return _normalize_path(text) if is_local_data(text, Path.cwd()) else text


def _is_run(name: str) -> bool:
    return bool(OBJECT_NAME.fullmatch(name)) and Machine(find_root()).get_run(name).read_job() is not None


def _normalize_path(text: str) -> str:
    """Spell a local path in one way. One in the working directory is relative, so that the project can move."""
    path = os.path.relpath(Path(text).expanduser())
    if not path.startswith("../"):
        return f"./{path}"
    # For a cluster, an absolute path would be one in the pods.
    return os.path.normpath(Path.cwd() / path) if is_local.get() else path


def _choose_hardware(gpus: int | None, cluster_options: ClusterOptions) -> Json:
    if not cluster_options.local:
        return choose_hardware(cluster_options.connect(), Task(gpus=gpus))
    require_linux()
    from ciuic_cli.local.manifest import count_gpus  # Importing the agent would slow down the other place.

    if gpus == 0 or (gpus is None and not count_gpus(os.environ)):
        return {"accelerator": str(Accelerator.CPU), "ranksPerNode": 1}
    return {"accelerator": str(Accelerator.NVIDIA), "ranksPerNode": gpus or 1}


def _name_run(spec: Json) -> str:
    spec = copy.deepcopy(spec)
    read_chat_template(spec["training"]["data"], Path.cwd())
    inputs = describe_local_inputs(spec["training"], Path.cwd())
    digest = hashlib.sha256(json.dumps([spec, sorted(inputs.values())], sort_keys=True).encode()).hexdigest()
    model = Path(spec["training"]["model"]["pretrained"])
    stem = model.name
    if stem == EXPORT_DIRECTORY and model.parent.name:  # That of an earlier run.
        stem = _DIGEST_SUFFIX.sub("", model.parent.name)
    return generate_name(_MODEL_PREFIX.sub("", stem), digest[:DIGEST_CHARACTERS])


def _print_job(job: Json, output: OutputFormat, store: str | None, secret: str | None, endpoint: str | None) -> None:
    """Print the job as a person would write it, with its own paths and without the defaults."""
    job = copy.deepcopy(job)
    if store is not None and "://" not in store and is_local.get():
        job["spec"]["checkpoint"] = {"path": store}
    elif checkpoint := build_store_settings(store, secret, endpoint):
        job["spec"]["checkpoint"] = without_nulls(checkpoint)
    print_data(job, output)
    print_hint(
        "Nothing was started. To run this job, save it in this directory, and use `kubectl deepseek run -f FILE`."
    )
