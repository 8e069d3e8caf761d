"""The `convert` subcommand, which turns other controllers' training jobs into DeepSeekJobs."""

import shlex
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from ciuic_api.spec.loader import dump_document, load_documents
from ciuic_cli.common.console import print_hint, print_warning
from ciuic_cli.migration.job import convert_job, is_convertible
from ciuic_cli.migration.train_job import RUNTIME_KINDS
from deepseekjob.errors import ClientError
from deepseekjob.manifests.validation import read_file, validate_job


def convert_file(
    file: Annotated[Path, typer.Argument(help="YAML file with jobs and their runtimes, or - for standard input.")],
    entrypoint: Annotated[str, typer.Option(help="The image's ENTRYPOINT, for containers without a command.")] = "",
) -> None:
    """Convert PyTorchJobs, TrainJobs, JobSets and Volcano jobs to DeepSeekJobs.

    Warnings list what could not be carried over. No cluster is needed.
    """
    try:
        default_command = shlex.split(entrypoint)
    except ValueError as error:
        raise ClientError(f"--entrypoint is {entrypoint}; close its quotes") from error
    documents = _read_objects(file)
    if not any(map(is_convertible, documents)):
        raise ClientError(
            f"{file} contains no PyTorchJob, TrainJob, JobSet or Volcano job; other kinds cannot be converted"
        )
    texts = []
    for number, document in enumerate(documents, 1):
        if not is_convertible(document):
            if not (isinstance(document, dict) and document.get("kind") in RUNTIME_KINDS):
                texts.append(dump_document(document))
            continue
        try:
            job, notes = convert_job(document, default_command, documents)
        except ClientError as error:
            raise ClientError(f"{file}, object {number}: {error}") from error
        notes += validate_job(job, f"the job converted from {file}")
        for note in notes:
            print_warning(f"{job['metadata']['name']}: {note}")
        comments = "".join(f"# Review: {line}\n" for note in notes for line in note.splitlines())
        texts.append(comments + dump_document(job))
    sys.stdout.write("---\n".join(texts))
    print_hint("To recover from checkpoints in S3, add spec.checkpoint. See docs/scripts/checkpoints.md.")


def _read_objects(file: Path) -> list[Any]:
    """Return the objects in a file, including the items of a List, which `kubectl get -o yaml` prints."""
    try:
        documents = load_documents(read_file(file))
    except ValueError as error:
        raise ClientError(f"{file} {error}") from error
    objects = []
    for document in documents:
        match document:
            case {"kind": str(kind), "items": list(items)} if kind.endswith("List"):
                objects += items
            case _:
                objects.append(document)
    return objects
