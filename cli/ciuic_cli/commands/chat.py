"""The `chat` subcommand. It finds the exported model, and then becomes the trainer's program that answers."""

import os
import re
import sys
from pathlib import Path
from typing import Annotated

import typer

from ciuic_api.names import OBJECT_NAME
from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_api.training.spec import EXPORT_DIRECTORY
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import Machine, find_root, require_trainer
from deepseekjob.cluster.recorded_job import RecordVersion
from deepseekjob.errors import ClientError, NotFoundError
from deepseekjob.manifests.validation import parse_spec
from deepseekjob.notices import report_warning
from deepseekjob.project.datasets import describe_local_model

CONFIG_FILES = ("adapter_config.json", "config.json")
"""An export writes one of these last."""
_HUB_ID = re.compile(rf"({MODELSCOPE_SCHEME})?\w[\w.-]*/[\w.-]+")
_MODEL_PAGE = re.compile(r"https?://(?P<host>[^/]+)/(models/)?(?P<id>[^/?#]+/[^/?#]+)")


def start_chat(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    system: Annotated[str | None, typer.Option(help="System prompt (default: that of the chat template).")] = None,
    temperature: Annotated[
        float | None, typer.Option(min=0, help="Randomness; 0 gives the most likely answer (default: the model's).")
    ] = None,
    max_tokens: Annotated[int, typer.Option(min=1, help="Most tokens in an answer, with its reasoning.")] = 2048,
    trust_remote_code: Annotated[
        bool, typer.Option("--trust-remote-code", help="Allow the Python files that come with the model to run.")
    ] = False,
    local: Annotated[bool, typer.Option("--local")] = True,
) -> None:
    require_trainer()
    machine = Machine(find_root())
    require_supported_model(name)
    directory = Path(name).expanduser()
    if directory.exists() or not _HUB_ID.fullmatch(name):
        if not _has_model(directory):
            directory = find_export(machine, name)
        name = str(directory.absolute())
        _check_base_model(machine, directory.absolute())
    arguments = [name, f"--max-tokens={max_tokens}"]
    for option, value in (("--system", system), ("--temperature", temperature)):
        if value is not None:
            arguments.append(f"{option}={value}")
    if trust_remote_code:
        arguments.append("--trust-remote-code")
    command = [sys.executable, "-Pm", "ciuic_trainer.commands.chat", *arguments]
    os.execve(sys.executable, command, machine.add_trainer_variables(os.environ))


def require_supported_model(name: str) -> None:
    """Raise ClientError for the spellings of a model that people know from other tools."""
    example = "such as deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"
    if name.lower().endswith(".gguf"):
        raise ClientError(
            f"{name} is a GGUF file, which only servers such as Ollama read; name the model's safetensors version by"
            f" its directory or its ID, {example}"
        )
    if page := _MODEL_PAGE.match(name):
        scheme = MODELSCOPE_SCHEME if "modelscope" in page["host"] else ""
        raise ClientError(
            f"{name} is a URL; write the model's ID, {scheme}{page['id']}. To use a mirror, set HF_ENDPOINT"
        )
    if ":" in name and "://" not in name and not Path(name).exists():
        raise ClientError(
            f"{name} looks like the name of a model in Ollama, whose files cannot be used; write the model's ID on"
            f" Hugging Face, {example}"
        )


def _check_base_model(machine: Machine, export: Path) -> None:
    """Warn if an adapter is the export of a run whose local model has changed since the run started."""
    if export.name != EXPORT_DIRECTORY or not (export / CONFIG_FILES[0]).is_file():
        return
    job = machine.get_run(export.parent.name).read_job() if OBJECT_NAME.fullmatch(export.parent.name) else None
    if job is None or job.version < RecordVersion.WITH_MODELS:
        return
    models = describe_local_model({"model": {"pretrained": str(export)}}, Path.cwd())
    for path, digest in models.items():
        if Path(path) != export and digest not in job.file_digests.values():
            report_warning(
                f"{path} has changed since run {export.parent.name} was trained on it, so the answers may be wrong."
                " Restore that model, or fine-tune it again."
            )


def _has_model(directory: Path) -> bool:
    return any((directory / name).is_file() for name in CONFIG_FILES)


def find_export(machine: Machine, name: str) -> Path:
    """Return the directory with the export of a run. Raises ClientError."""
    try:
        job = machine.get_job(name)
    except NotFoundError:
        if "/" in name or Path(name).exists():
            raise ClientError(
                f"{name} is not a directory with {' or '.join(CONFIG_FILES)}; name the directory of an export or a"
                " model, the ID of a model, or a run from `deepseekjob list`"
            ) from None
        raise
    training = parse_spec(job).training
    location = RunLocation.from_job(job)
    if training is None or location is None:
        raise ClientError(f"run {name} has its own command; name the directory in which it has saved its model")
    export = training.get_export()
    path = export.path if export is not None and export.path else f"{location.uri}/{EXPORT_DIRECTORY}"
    if export is not None and "://" in path:
        raise ClientError(
            f"the export of run {name} is in {path}; copy it with `deepseekjob download {name} DIRECTORY`, and name"
            " that directory"
        )
    if not _has_model(Path(path)):
        option = " --adapter" if training.lora else ""
        raise ClientError(
            f"run {name} has no export yet. To try its newest checkpoint, run `deepseekjob checkpoints export {name}"
            f" DIRECTORY{option}`, and name that directory"
        )
    return Path(path)
