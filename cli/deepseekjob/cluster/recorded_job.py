"""Reads the job of a local run whose project may have been moved or copied.

A job has absolute paths, and records its *place*: the project directory and the directory of the local runs. If it is
found elsewhere, the paths below these two are translated, so that every command acts on the files of the new place.

The run is a *copy* if its old place still has it. Whatever is outside both directories then belongs to the original.
In a store outside them, the copy therefore gets a run of its own, which is empty at first.
"""

import enum
import hashlib
from dataclasses import dataclass
from pathlib import Path

from ciuic_api.moved_paths import move_paths
from deepseekjob.errors import ClientError

from .job_summary import read_status
from .kube import Json
from .location import RunLocation


class RecordVersion(enum.IntEnum):
    """The format of a local run's record. Each one adds a kind of input."""

    WITHOUT_MODELS = 0
    """The inputs have the data, and the weights of an adapter that the run starts from."""
    WITH_MODELS = 1
    """They also have the files of a local model."""


RECORD_VERSION = max(RecordVersion)


@dataclass(frozen=True)
class RecordedJob:
    written: Json
    """The job as its last runner wrote it."""
    body: Json
    """The job with the paths that it has now."""
    is_copy: bool = False

    @property
    def version(self) -> RecordVersion:
        """The format of the record. Raises ClientError if a later release has written it."""
        unmarked = RecordVersion.WITH_MODELS if "arguments" in self.written else RecordVersion.WITHOUT_MODELS
        number = self.written.get("recordVersion", unmarked)
        try:
            return RecordVersion(number)
        except ValueError:
            raise ClientError(
                f"run {self.written['metadata']['name']} has a record of version {number!r:.20}, but this release"
                f" supports up to {RECORD_VERSION}; upgrade deepseekjob, or use --name NEW_NAME"
            ) from None

    @property
    def file_digests(self) -> dict[str, str]:
        """The inputs that are local data or models, by their paths."""
        return {name: digest for name, digest in self.body["inputs"].items() if name.startswith((".", "/"))}

    @property
    def has_moved(self) -> bool:
        return self.written.get("place") != self.body.get("place")

    @property
    def has_left_store_behind(self) -> bool:
        """Whether the run has a store that was not moved or copied with it."""
        path = self.body["spec"]["checkpoint"].get("path")
        return self.has_moved and path is not None and path == self.written["spec"]["checkpoint"]["path"]

    @property
    def shared_directory(self) -> str | None:
        """The directory to which both this copy and its original write, if there is one."""
        directory = find_output_directory(self.body)
        return directory if self.is_copy and directory == find_output_directory(self.written) else None


def find_output_directory(job: Json) -> str | None:
    """Return where a command saves or the built-in trainer exports, apart from the store."""
    spec = job["spec"]
    export = spec.get("training", {}).get("export", {})
    return export.get("path") or spec["checkpoint"].get("directory") or read_status(job).discovered_directory


def describe_place(root: Path) -> dict[str, str]:
    return {"project": str(Path.cwd()), "root": str(root.resolve())}


def move_job(written: Json, place: dict[str, str], *, is_copy: bool) -> RecordedJob:
    moves = {written["place"][key]: directory for key, directory in place.items()}
    job = RecordedJob(written, move_paths(written, moves), is_copy)
    location = RunLocation.from_job(written)
    if is_copy and job.has_left_store_behind and location is not None:
        suffix = hashlib.sha256(bytes(Path(place["root"]))).hexdigest()[:6]
        job.body["spec"]["checkpoint"]["run"] = f"{location.run}-{suffix}"
        job.body["status"] = read_status(job.body).model_copy(update={"last_committed": None}).to_json()
    return job
