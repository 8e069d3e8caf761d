"""The part of `run --dry-run` for the built-in trainer, whose own code reads the data in a subprocess."""

import copy
import glob
import importlib.util
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import typer

from ciuic_api.training.spec import Training
from ciuic_cli.common.console import print_hint
from deepseekjob.cluster.kube import Json
from deepseekjob.manifests.validation import describe_memory, parse_spec
from deepseekjob.project.datasets import LocalDataset, list_data_blocks


def preview_training(
    job: Json, uploads: Sequence[LocalDataset] = (), local_environ: Mapping[str, str] | None = None
) -> None:
    """Print the memory estimate, a record and the number of steps. Only a local run has a `local_environ`.

    Raises ClientError, or typer.Exit if the trainer refuses the job.
    """
    spec = parse_spec(_restore_local_paths(job, uploads))
    if spec.training is None:
        return
    if memory := describe_memory(job):
        print(f"The job needs {memory}.", flush=True)
    if obstacle := _find_obstacle(spec.training, is_local=local_environ is not None):
        print_hint(f"The data is not previewed, because {obstacle}.")
        return
    command = [sys.executable, "-uPm", "ciuic_trainer.commands.preview", str(spec.world_size)]
    settings = json.dumps(spec.training.to_json())
    if subprocess.run(command, input=settings, text=True, env=local_environ, check=False).returncode:
        raise typer.Exit(1)


def _restore_local_paths(job: Json, uploads: Sequence[LocalDataset]) -> Json:
    """Return a job that names uploaded data by its path on this machine instead of that in the pods."""
    job = copy.deepcopy(job)
    sources = {upload.digest: upload.source for upload in uploads}
    for _, block in list_data_blocks(job["spec"].get("training") or {}):
        path = Path(block["path"])
        for entry in job["spec"].get("datasets") or ():
            if entry["source"] in sources and path.is_relative_to(entry["path"]):
                source = sources[entry["source"]]
                block["path"] = str(source if source.is_file() else source / path.relative_to(entry["path"]))
    return job


def _find_obstacle(training: Training, *, is_local: bool) -> str | None:
    for source in training.data.all_sources():
        # A dataset on a hub can have any size, so it is downloaded only to the machine that will train on it.
        if source.is_on_hub() and not is_local:
            return f"{source.path} is not on this machine; --local would download it"
    for path in filter(None, (*training.data.paths(), training.model.pretrained, training.data.tokenizer)):
        if path.startswith(("/", "s3://")) and not glob.glob(path, recursive=True):  # noqa: PTH207 - it is absolute
            return f"{path} is not on this machine"
    if training.model.trust_remote_code and not is_local:
        return "trustRemoteCode would run the model's code on this machine"
    if importlib.util.find_spec("deepspeed") is None:
        return "the built-in trainer is not installed; run `pip install '.[trainer]'` in the repository"
    return None
