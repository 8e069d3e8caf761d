"""Copies a script's files, an exported model or a checkpoint to this machine.

The store lags behind a running job, so its files are read from its pods. A pod is as hostile as a store:
`write_files` checks every name, and no file gets more bytes than were listed.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path, PurePosixPath

import msgspec

from ciuic.protocol.units import format_bytes
from ciuic_api import names
from ciuic_api.spec.pod.template import build_effective_template
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.status.job import INACTIVE_STATES, State
from ciuic_api.wire.agent_config import STORE_VOLUME_PATH
from ciuic_store.backends.base import PART_BYTES, ObjectInfo, Store, StoreError, StoreUnreachableError
from ciuic_store.backends.remote import RemoteStore
from ciuic_store.local_files import is_selected, write_files
from ciuic_store.locations import StoredFile, list_saved_files
from ciuic_store.omissions import describe_omission
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_archive import RunArchive
from ciuic_store.selection import CheckpointSelector, ExportError, hold_checkpoint
from ciuic_store.shards import ShardReader
from ciuic_store.versions import merge_parts, open_newest_version
from deepseekjob.cluster.job_summary import read_status
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import describe_run, format_date, open_run_store
from deepseekjob.cluster.store_pod import SERVER_RESPONSE_SECONDS, index_by_slot, list_running_pods
from deepseekjob.errors import ClientError
from deepseekjob.notices import report_hint, report_warning

ProgressCallback = Callable[[int, int], None]
"""Receives the bytes that were written so far, and their total."""
LIVE_COMMAND = (names.AGENT_PYTHON, "-m", "ciuic_agent.project.live_files")
MAX_LIVE_FILE_BYTES = 64 * 1024**2
"""A larger file of a running job is usually a checkpoint, so it is read from the training pod only on request."""
MAX_OMITTED_NAMES = 10
LAST_EXPORT_FILES = ("config.json", "adapter_config.json")


@dataclass(frozen=True)
class Target:
    directory: Path
    force: bool
    on_progress: ProgressCallback
    include: Sequence[str] = ()


@dataclass(frozen=True)
class Download:
    """The files that `Job.download` has written to this machine."""

    subject: str
    """A description of the download, such as "the files of attempt 2"."""
    directory: Path
    """The directory to which the files were written."""
    files: tuple[Path, ...]
    """The files that were written. Their paths begin with `directory`."""
    size_bytes: int
    """The total size of the files in bytes."""


def download_results(cluster: Cluster, location: RunLocation, attempt: int | None, target: Target) -> Download:
    """Download the export of the built-in trainer, or else a script's files. Raises ClientError or OSError."""
    job = location.job
    if job is not None and "training" in job["spec"]:
        created = datetime.fromisoformat(job["metadata"]["creationTimestamp"]).timestamp()
        unfinished_since = None if read_status(job).state is State.COMPLETE else created
        return _download_export(cluster, location, job["spec"], attempt, target, unfinished_since)
    if job is not None and attempt is None and read_status(job).state not in INACTIVE_STATES and not cluster.is_local:
        download = _download_from_pods(cluster, location, job["spec"], target)
        if download is not None:
            return download
    with open_run_store(cluster, location) as store:
        # Only the archive knows whether a deleted job has used the built-in trainer.
        summary = RunArchive(store, location.prefix).read_summary() if job is None else None
        if summary is not None and location.found is None and not cluster.is_local:
            report_hint(f"Using {describe_run(location, summary)}.")
        if summary is None or "training" not in summary.spec:
            return _download_version(store, location, attempt, target)
    unfinished_since = None if summary.state == State.COMPLETE else summary.created
    return _download_export(cluster, location, summary.spec, attempt, target, unfinished_since)


def _download_export(
    cluster: Cluster,
    location: RunLocation,
    spec: Json,
    attempt: int | None,
    target: Target,
    unfinished_since: float | None,
) -> Download:
    """Download the model that the built-in trainer has exported or, if only `logs` is selected, the files of its
    trackers.

    `unfinished_since` is the Unix time at which the job was created, or None if it has completed.
    """
    if attempt is not None:
        raise ClientError("--attempt selects the files of a command, but this job uses the built-in trainer; remove it")
    if target.include and all(pattern.partition("/")[0] == "logs" for pattern in target.include):
        with open_run_store(cluster, location) as store:
            files = [file._replace(name=f"logs/{file.name}") for file in _list_files(store, f"{location.prefix}/logs/")]
            return _download("the files of the trackers", files, target)
    export = _locate_export(location, spec, is_local=cluster.is_local)
    with open_run_store(cluster, export) as store:
        files = _list_files(store, f"{export.prefix}/")
        if not any(file.name in LAST_EXPORT_FILES for file in files):
            raise ClientError(
                f"{export.uri} has no complete model. It is exported after the last step of a fine-tune, or with"
                " training.export; `kubectl deepseek checkpoints export` converts a checkpoint at any time"
            )
        if unfinished_since is not None:  # A job replaces the export of an earlier one only when it completes.
            exported = max(entry.modified for entry in store.list(f"{export.prefix}/")).timestamp()
            if exported < unfinished_since:
                report_warning(
                    f"the job has not completed, and {export.uri} has the model that an earlier job exported on"
                    f" {format_date(exported)}"
                )
        return _download("the exported model", files, target)


def _locate_export(location: RunLocation, spec: Json, *, is_local: bool = False) -> RunLocation:
    """Return the directory of `training.export` as if it were a run.

    An archived spec may have a hash in place of any field.
    """
    from ciuic_api.training.spec import EXPORT_DIRECTORY  # Only a download needs this large module.

    match spec:
        case {"training": {"export": {"path": str(path)}}}:
            pass
        case _:
            return replace(location, run=f"{location.run}/{EXPORT_DIRECTORY}")
    if path.startswith("s3://"):
        bucket, _, key = path.removeprefix("s3://").partition("/")
        return replace(location, path=f"s3://{bucket}", run=key.strip("/"))
    if is_local:
        return replace(location, path=str(Path(path).parent), run=Path(path).name)
    if path.startswith(f"{STORE_VOLUME_PATH}/"):
        return replace(location, path=location.root_uri, run=path.removeprefix(STORE_VOLUME_PATH).strip("/"))
    template = {}
    if location.job is not None:
        template = build_effective_template(spec)
    claims = {
        volume["name"]: volume.get("persistentVolumeClaim") for volume in template.get("spec", {}).get("volumes", ())
    }
    mounts = [mount for mount in find_trainer_container(template).get("volumeMounts", ()) if claims.get(mount["name"])]
    for mount in sorted(mounts, key=lambda mount: -len(mount["mountPath"])):
        if PurePosixPath(path).is_relative_to(mount["mountPath"]):
            directory = mount.get("subPath", "") / PurePosixPath(path).relative_to(mount["mountPath"])
            return replace(location, path=f"pvc://{claims[mount['name']]['claimName']}", run=str(directory))
    raise ClientError(
        f"the model was exported to {path:.200}, which is not on a claim of an existing job; copy it from that volume"
    )


def _download_from_pods(cluster: Cluster, location: RunLocation, spec: Json, target: Target) -> Download | None:
    """Download from pod 0, or from the pods that the patterns name. Returns None if none of them is running."""
    roots = []
    if "code" in spec:
        roots.append(names.WORKSPACE_PATH)
    directory = (spec.get("checkpoint") or {}).get("directory")
    if directory and not any(map(PurePosixPath(directory).is_relative_to, roots)):
        roots.append(directory)
    if not roots:
        return None
    patterns = _group_patterns_by_slot(target.include)
    pods = index_by_slot(list_running_pods(cluster, location))
    if pods.keys().isdisjoint(patterns):
        return None
    files = []
    command = (*LIVE_COMMAND, *roots)
    try:
        with ExitStack() as stack:
            for slot in patterns.keys() & pods.keys():
                name = pods[slot]
                connect = partial(cluster.open_stream, name, command, SERVER_RESPONSE_SECONDS, StoreUnreachableError)
                store = stack.enter_context(closing(RemoteStore(connect, f"pod {name}")))
                for entry in store.list("\n".join(patterns[slot])):
                    if is_selected(entry.key, patterns[slot]):
                        path = f"pod-{slot}/{entry.key}" if slot else entry.key
                        files.append(StoredFile(path, entry.size_bytes, partial(_read, store, entry)))
            return _download_live_files(files, target)
    except StoreError as error:
        raise ClientError(f"the running job's files cannot be read: {error}; run the command again") from error
    except ExportError as error:
        raise ClientError(str(error)) from error


def _group_patterns_by_slot(include: Sequence[str]) -> dict[int, list[str]]:
    """Assign a pattern such as `pod-2/*.csv` to that pod, and any other to pod 0. An empty list selects all files."""
    patterns: dict[int, list[str]] = {}
    for pattern in include:
        if match := re.fullmatch(r"pod-([1-9]\d{0,5})(?:/(.*))?", pattern):
            patterns.setdefault(int(match[1]), []).append(match[2] or "*")
        else:
            patterns.setdefault(0, []).append(pattern)
    return patterns or {0: []}


def _download_live_files(files: list[StoredFile], target: Target) -> Download:
    large = [file for file in files if file.size_bytes > MAX_LIVE_FILE_BYTES]
    if large and not target.include:
        report_hint(
            f"The job is running, so files above {format_bytes(MAX_LIVE_FILE_BYTES)} are left out, such as"
            f" {large[0].name!r:.200}. Name them with --include, or use --checkpoint latest."
        )
        files = [file for file in files if file.size_bytes <= MAX_LIVE_FILE_BYTES]
    if not files:
        selection = "that --include matches" if target.include else "to download"
        raise ClientError(
            f"the running job has not written a file {selection} yet, below its working directory or its checkpoint"
            " directory"
        )
    return _download("the files of the running job", files, replace(target, include=()), are_changing=True)


def _download_version(store: Store, location: RunLocation, attempt: int | None, target: Target) -> Download:
    """Download the newest version of the current run, or of the one that has `attempt`.

    Raises ClientError, DamagedCheckpointError, ExportError, OSError or StoreError.
    """
    run = CheckpointRepository(store, location.prefix, compatibility_key="")
    version = open_newest_version(run, attempt)
    for problem in version.problems:
        report_warning(f"some files may be outdated or missing, because {problem}")
    for omission in version.omitted.list_all():
        text = describe_omission(omission, MAX_OMITTED_NAMES)
        if omission.is_expected:
            report_hint(f"The job has not stored {text}.")
        else:
            report_warning(f"the job has not stored {text}")
    files = [file.as_stored_file() for file in merge_parts(version)]
    run_start = run.archive.read_run_start()
    if not files and attempt is None and run_start:
        raise ClientError(
            f"the current run has stored no files; for those of the run before it, add --attempt {run_start - 1}"
        )
    if not files:
        raise ClientError(
            f"{location.uri} has no files of a script. They are stored from the checkpoint directory, the"
            " command's working directory and the paths in its arguments"
        )
    if attempt is not None and attempt > version.attempt >= run_start:
        report_warning(f"attempt {attempt} has stored no files")
    elif attempt is not None and attempt < version.attempt:
        report_warning(f"the store has only the newest files of a run, and attempt {version.attempt} has stored those")
    return _download(f"the files of attempt {version.attempt}", files, target)


def _list_files(store: Store, prefix: str) -> list[StoredFile]:
    entries = [entry for entry in store.list(prefix) if not entry.key.endswith("/")]  # Some tools mark folders so.
    return [
        StoredFile(item.key.removeprefix(prefix), item.size_bytes, partial(_read, store, item), etag=item.etag)
        for item in entries
    ]


def _read(store: Store, entry: ObjectInfo, offset: int) -> Iterator[bytes]:
    size = entry.size_bytes
    parts = [(entry.key, range(start, min(start + PART_BYTES, size))) for start in range(offset, size, PART_BYTES)]
    return store.read_ranges(parts, lambda: True)


def download_checkpoint(
    run: CheckpointRepository, location: RunLocation, requested: CheckpointSelector, target: Target
) -> Download:
    """Download and verify a checkpoint.

    Raises ClientError, DamagedCheckpointError, ExportError, OSError or StoreError.
    """
    if not run.catalog.list_checkpoints():
        raise ClientError(f"{location.uri} has no checkpoint; without --checkpoint, its files are downloaded")
    with hold_checkpoint(run, requested, "download") as manifest:
        reader = run.reader.open_reader(manifest)
        subject = f"the checkpoint of step {manifest.checkpoint.step}"
        if manifest.has_files:
            return _download(subject, list_saved_files(reader), target)
        download = _download(subject, _list_shards(reader, run.catalog.find_writer(manifest.checkpoint)), target)
    report_hint("These are the shards of all ranks. `kubectl deepseek checkpoints export` writes a Hugging Face model.")
    return download


def _list_shards(reader: ShardReader, writer: str) -> list[StoredFile]:
    """Return a checkpoint in the layout of a run, so that the destination can be read as a store."""
    manifest = reader.manifest

    def encode(name: str, record: object) -> StoredFile:
        data = msgspec.json.encode(record)
        return StoredFile(name, len(data), lambda _: [data])

    files = [encode(f"manifests/{manifest.checkpoint}.{writer}.json", manifest)]
    for shard in manifest.shards:
        name = f"steps/{manifest.checkpoint}.{writer}/rank-{shard.rank:05d}"
        read = reader.read_original(shard.rank).read
        files += [StoredFile(name, shard.size_bytes, read, etag=str(shard.crc32s)), encode(f"{name}.json", shard)]
    return files


def _download(subject: str, files: Sequence[StoredFile], target: Target, *, are_changing: bool = False) -> Download:
    if target.include:
        available = files
        files = [file for file in files if is_selected(file.name, target.include)]
        if not files:
            examples = ", ".join(repr(file.name) for file in available[:5]) or "nothing yet"
            raise ClientError(f"--include matches no file of {subject}; these include {examples}")
    done_bytes = 0
    total_bytes = sum(file.size_bytes for file in files)

    def report_bytes(size_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += size_bytes
        target.on_progress(done_bytes, total_bytes)

    written = write_files(
        files, target.directory, force=target.force, are_changing=are_changing, report_bytes=report_bytes
    )
    paths = tuple(target.directory / file.name for file in written)
    return Download(subject, target.directory, paths, sum(file.size_bytes for file in written))
