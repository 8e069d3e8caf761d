"""The part of `--dry-run` for the built-in trainer, whose own code reads the data in a subprocess."""

import copy
import glob
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic_api.installation import INSTALL_TRAINER
from ciuic_api.training.spec import Training
from ciuic_cli.common.console import print_hint
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import has_trainer, require_trainer
from deepseekjob.manifests.validation import describe_memory, parse_spec
from deepseekjob.project.datasets import LocalDataset, list_data_blocks


def preview_training(job: Json, uploads: Sequence[LocalDataset]) -> int:
    """Print the memory estimate, a record and the number of steps of a cluster's job, and return the exit code.

    Raises ClientError.
    """
    job = _restore_local_paths(job, uploads)
    spec = parse_spec(job)
    if spec.training is None:
        return 0
    if memory := describe_memory(job):
        print(f"The job needs {memory}.", flush=True)
    if obstacle := _find_obstacle(spec.training):
        print_hint(f"The data is not previewed, because {obstacle}.")
        return 0
    return _run_preview(spec.training, [str(spec.world_size)], None)


def preview_local_training(job: Json, environ: Mapping[str, str]) -> int:
    """Do the same for a local run, with the checks of its first start. Raises ClientError."""
    spec = parse_spec(job)
    if spec.training is None:
        return 0
    require_trainer()
    assert spec.checkpoint is not None
    arguments = [str(spec.world_size), f"--local={spec.accelerator}"]
    if spec.checkpoint.keep is not None:
        arguments.append(f"--keep={spec.checkpoint.keep.last}")
    if (store := job["spec"]["checkpoint"]["path"]).startswith("/"):
        arguments.append(f"--run-dir={store}")
    return _run_preview(spec.training, arguments, environ)


def _run_preview(training: Training, arguments: Sequence[str], environ: Mapping[str, str] | None) -> int:
    command = [sys.executable, "-uPm", "ciuic_trainer.commands.preview", *arguments]
    settings = json.dumps(training.to_json())
    return subprocess.run(command, input=settings, text=True, env=environ, check=False).returncode


def _restore_local_paths(job: Json, uploads: Sequence[LocalDataset]) -> Json:
    """Return a job that names uploaded data by its path on this machine instead of that in the pods."""
    job = copy.deepcopy(job)
    sources = {upload.digest: upload.source for upload in uploads}
    training = job["spec"].get("training") or {}
    fields = [(block, "path") for _, block in list_data_blocks(training)]
    if "pretrained" in (training.get("model") or {}):
        fields.append((training["model"], "pretrained"))
    for block, key in fields:
        path = Path(block[key])
        for entry in job["spec"].get("datasets") or ():
            if entry["source"] in sources and path.is_relative_to(entry["path"]):
                source = sources[entry["source"]]
                block[key] = str(source if source.is_file() else source / path.relative_to(entry["path"]))
    return job


def _find_obstacle(training: Training) -> str | None:
    for source in training.data.all_sources():
        # A dataset on a hub can have any size, so it is downloaded only to the machine that will train on it.
        if source.is_on_hub():
            return f"{source.path} is not on this machine; the preview of `deepseekjob` would download it"
    for path in filter(None, (*training.data.paths(), training.model.pretrained, training.data.tokenizer)):
        if path.startswith(("/", "s3://")) and not glob.glob(path, recursive=True):  # noqa: PTH207 - it is absolute
            return f"{path} is not on this machine"
    if training.model.trust_remote_code:
        return "trustRemoteCode would run the model's code on this machine"
    if not has_trainer():
        return f"the built-in trainer is not installed; run `{INSTALL_TRAINER}`"
    return None
