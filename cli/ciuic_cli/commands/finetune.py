"""The `finetune` subcommand, which writes the job file for a LoRA fine-tune and runs it as `run -f` would.

The job's name ends with a digest of its settings and its data. The same command therefore finds its run again, and any
other command begins a new one. See `finetune_runs.py`.
"""

import copy
import json
import os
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
from ciuic_api.training.spec import Columns
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_cli.common.console import is_local, print_hint
from ciuic_cli.common.output import OutputFormat, print_data
from deepseekjob import Task
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import Machine, find_root, require_linux
from deepseekjob.cluster.store import build_store_settings
from deepseekjob.errors import ClientError
from deepseekjob.project.datasets import is_local_data, is_local_model
from deepseekjob.project.manifest import choose_hardware

from .chat import find_export, require_supported_model
from .finetune_runs import Command, StoredRuns, find_convention, find_named_convention
from .options import ClusterOptions, Detach, DryRunOutput, StoreEndpoint, StorePath, StoreSecret
from .run import start_task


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
    encoding: Annotated[
        str | None, typer.Option(metavar="NAME", help="Encoding of the data files that are not UTF-8, such as cp1252.")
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
    options = {
        "lora.quantize": qlora or None,
        "data.columns": parse_columns(columns) if columns is not None else None,
        "data.encoding": encoding,
        "epochs": int(epochs) if epochs is not None and epochs.is_integer() else epochs,
        "learningRate.peak": learning_rate,
        "sequenceLength": sequence_length,
        "eval.path": _spell_data_path(evaluation) if evaluation is not None else None,
    }
    command = Command(
        model=_normalize_path(model) if is_local_model(model, Path.cwd()) else model,
        data=files,
        settings=_merge_settings(options, assignments or ()),
        hardware=_choose_hardware(gpus, cluster_options),
    )
    checkpoint = build_store_settings(store, store_secret, store_endpoint, is_local=cluster_options.local)
    # A preview creates no pod, which a cluster may need to read its store, and printing a job needs no store.
    may_read_store = not dry_run or (cluster_options.local and output is OutputFormat.TABLE)
    runs = StoredRuns(cluster_options.connect(), checkpoint if may_read_store else None)
    if stored_name := resume or name:
        convention = find_named_convention(stored_name, runs, is_resumed=resume is not None)
    else:
        convention = find_convention(command, runs)
    spec = command.build_spec(convention)
    metadata = {"name": name or command.build_name(convention), "labels": {LABEL_WATCHDOG: "true"}}
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}
    if dry_run and output is not OutputFormat.TABLE:
        _print_job(job, output, store, store_secret, store_endpoint)
        return
    task = Task(
        file=job, name=name, resume=resume, store=store, store_secret=store_secret, store_endpoint=store_endpoint
    )
    code = start_task(task, cluster_options, detach=detach, dry_run=dry_run, output=output, continues_stopped=True)
    if code == CONFIGURATION_EXIT_CODE:
        print_hint("If the error names a field such as training.data.FIELD, change it with `--set data.FIELD=VALUE`.")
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
