"""The `finetune` subcommand, which writes the job file for a LoRA fine-tune and runs it as `run -f` would.

The job's name ends with a digest of its settings and its data. The same command therefore finds its run again, and any
other command begins a new one.
"""

import copy
import hashlib
import json
import os
import re
from pathlib import Path
from typing import Annotated

import typer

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
from deepseekjob.project.datasets import describe_local_inputs, is_local_data, is_local_model
from deepseekjob.project.manifest import choose_hardware, generate_name

from .chat import find_export
from .options import ClusterOptions, Detach, DryRunOutput, StoreEndpoint, StorePath, StoreSecret
from .run import start_task

DIGEST_CHARACTERS = 6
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
        str, typer.Argument(metavar="DATA", help="File or directory with records, or the ID or S3 URI of a dataset.")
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
    if Path(model).is_file():
        raise ClientError(
            f"MODEL is {model}, which is a file; name the model or its directory first, and then the data"
        )
    if cluster_options.local and not Path(model).exists() and _is_run(model):
        model = str(find_export(Machine(find_root()), model))
    training: Json = {
        "model": {"pretrained": _normalize_path(model) if is_local_model(model, Path.cwd()) else model},
        "data": {"path": _normalize_path(data) if is_local_data(data, Path.cwd()) else data},
        "lora": {"quantize": True} if qlora else {},
    }
    if columns is not None:
        training["data"]["columns"] = parse_columns(columns)
    defaults = DEFAULTS[Kind.LORA]  # Writing one of them out must not begin another run.
    if epochs is not None and epochs != defaults["epochs"]:
        training["epochs"] = int(epochs) if epochs.is_integer() else epochs
    if learning_rate not in (None, defaults["learningRate.peak"]):
        training["learningRate"] = {"peak": learning_rate}
    if sequence_length not in (None, defaults["sequenceLength"]):
        training["sequenceLength"] = sequence_length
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
        print_hint("To set a field that has no option, add `--dry-run -o yaml > job.yaml`, and edit that file.")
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
