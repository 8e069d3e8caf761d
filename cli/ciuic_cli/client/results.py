"""Copies a run's outputs or one of its checkpoints to this machine.

Everything that can write to the store chooses the names, so they are not trusted:

- Files are written only below the destination, and never through a symbolic link.
- Conflicts are found before the first byte is written. An existing file is replaced only with `--force`.
- A file gets its name only when it is complete, so an interrupted download leaves no truncated file.
"""

import os
import re
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path, PurePath

import msgspec
from rich import progress

from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_cli.client.store import RunLocation
from ciuic_cli.common.console import err, out, print_hint, print_warning
from ciuic_cli.common.errors import CliError
from ciuic_store.archive import FileTree, FileVersion, StoredFile, is_archive, list_saved_files
from ciuic_store.backends.base import PART_BYTES, ObjectInfo, Store
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_options import hold_checkpoint
from ciuic_store.selection import CheckpointSelector
from ciuic_store.shards import ShardReader

CONCURRENT_FILES = 4


def download_outputs(
    store: Store, location: RunLocation, attempt: int | None, destination: Path, *, force: bool
) -> None:
    """Download the outputs of an attempt, by default the last one that has any. Raises CliError, OSError or StoreError."""
    prefix = f"{location.prefix}/outputs/"
    matches = (re.fullmatch(r"a(\d{1,18})(?:\.(.+))?", name) for name in store.list_directories(prefix))
    directories = {int(match[1]): match for match in matches if match}
    if not directories:
        raise CliError(
            f"{location.uri} has no outputs. They are stored when the command ends or the job is stopped, from the"
            " checkpoint directory and, if `run` has created the job, from the working directory;"
            " `--checkpoint latest` downloads the newest checkpoint"
        )
    attempt, available = attempt or max(directories), ", ".join(map(str, sorted(directories)))
    if attempt not in directories:
        raise CliError(f"attempt {attempt} has no outputs; set --attempt to one of {available}")
    if location.job is not None and directories[attempt][2] not in (None, location.job["metadata"]["uid"]):
        print_warning("these outputs are from an earlier job of the same run, not from the current job")
    if len(directories) > 1:
        print_hint(f"Attempts {available} have outputs; --attempt selects one.")
    prefix += f"{directories[attempt][0]}/"
    entries = [entry for entry in store.list(prefix) if not entry.key.endswith("/")]  # Some tools mark folders so.
    files = [
        StoredFile(item.key.removeprefix(prefix), item.size_bytes, partial(_read, store, item)) for item in entries
    ]
    _download(f"the outputs of attempt {attempt}", files, destination, force=force)


def _read(store: Store, entry: ObjectInfo) -> Iterator[bytes]:
    size = entry.size_bytes
    parts = [(entry.key, range(start, min(start + PART_BYTES, size))) for start in range(0, size, PART_BYTES)]
    return store.read_ranges(parts, lambda: True)


def download_checkpoint(
    store: Store, location: RunLocation, requested: CheckpointSelector, destination: Path, *, force: bool
) -> None:
    """Download and verify a checkpoint. Raises CliError, OSError or StoreError."""
    repository = CheckpointRepository(store, location.prefix, compatibility_key="")
    if not repository.list_checkpoints():
        raise CliError(f"{location.uri} has no checkpoint; without --checkpoint, the outputs are downloaded")
    try:
        with hold_checkpoint(repository, requested, "download") as manifest:
            reader, subject = repository.open_reader(manifest), f"the checkpoint of step {manifest.checkpoint.step}"
            is_directory = is_archive(reader)
            files = list_saved_files(reader) if is_directory else _list_shards(reader)
            _download(subject, files, destination, force=force)
    except ExportError as error:
        raise CliError(str(error)) from error
    except DamagedCheckpointError as error:
        raise CliError(f"the checkpoint is damaged: {error}; choose another with --checkpoint") from error
    if not is_directory:
        print_hint(
            "These are the shards of all ranks. `kubectl deepseek checkpoints export` writes a Hugging Face model."
        )


def _list_shards(reader: ShardReader) -> list[StoredFile]:
    """Return a checkpoint in the layout of a run, so that the destination can be read as a store."""
    manifest = reader.manifest

    def encode(name: str, record: object) -> StoredFile:
        data = msgspec.json.encode(record)
        return StoredFile(name, len(data), lambda: [data])

    files = [encode(f"manifests/{manifest.checkpoint}.json", manifest)]
    for shard in manifest.shards:
        name = f"steps/{manifest.checkpoint}/rank-{shard.rank:05d}"
        read = partial(reader.read_range, shard.rank, 0, shard.size_bytes)
        files += [StoredFile(name, shard.size_bytes, read), encode(f"{name}.json", shard)]
    return files


def _download(subject: str, files: Sequence[StoredFile], destination: Path, *, force: bool) -> None:
    columns = (progress.BarColumn(), progress.DownloadColumn(binary_units=True), progress.TransferSpeedColumn())
    with progress.Progress(
        *columns, progress.TimeRemainingColumn(), console=err, transient=True, disable=not err.is_terminal
    ) as bar:
        task = bar.add_task(subject, total=sum(file.size_bytes for file in files))
        written = write_files(files, destination, force=force, report_bytes=partial(bar.advance, task))
    size = format_bytes(sum(file.size_bytes for file in written))
    out.print(f"Downloaded {subject} to {destination}: {format_count(len(written), 'file')}, {size}.", soft_wrap=True)


def write_files(
    files: Sequence[StoredFile], destination: Path, *, force: bool, report_bytes: Callable[[int], None]
) -> list[StoredFile]:
    """Write files below `destination` and return those that were written. Raises CliError, OSError or StoreError."""
    safe = _select_safe_files(files)
    for file in safe:
        _check_path(destination, file.name, force=force)
    is_canceled = threading.Event()

    def write(file: StoredFile) -> None:
        path = destination / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f".{uuid.uuid4().hex}.partial")
        try:
            with temporary.open("xb") as output:
                for chunk in file.read():
                    if is_canceled.is_set():
                        return
                    report_bytes(output.write(chunk))
                if output.tell() != file.size_bytes:
                    raise CliError(f"{file.name!r} changed in the store during the download; run the command again")
            _check_path(destination, file.name, force=force)  # Two names may differ only in case.
            temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)

    with ThreadPoolExecutor(CONCURRENT_FILES) as pool:
        try:
            list(pool.map(write, [file for file in safe if not file.link]))
        finally:
            is_canceled.set()
    for link in (file for file in safe if file.link):
        _check_path(destination, link.name, force=force)
        path = destination / link.name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(link.link)
    return safe


def _select_safe_files(files: Sequence[StoredFile]) -> list[StoredFile]:
    """Leave out, with a warning, the names and links that do not stay below the destination."""
    root = f"/{uuid.uuid4().hex}"  # No link can name this directory, so one that leaves it never returns.
    named = [file for file in files if _is_plain_path(file.name)]
    tree = FileTree({f"{root}/{file.name}": FileVersion(file.size_bytes, 0, file.link) for file in named})
    safe = []
    for file in files:
        path = f"{root}/{file.name}"
        if not _is_plain_path(file.name) or tree.is_directory(path):
            print_warning(f"{file.name!r} is left out, because it is not a valid name for a file in the destination")
        elif file.link and not tree.is_inner_link(path, [root]):
            print_warning(f"the link {file.name!r} is left out, because {file.link!r} is not a downloaded file")
        else:
            safe.append(file)
    return safe


def _is_plain_path(name: str) -> bool:
    """Return whether this system splits a name only at its slashes, into components that each lead one level down."""
    parts = name.split("/")
    return "\0" not in name and not {"", ".", ".."} & set(parts) and all(PurePath(part).name == part for part in parts)


def _check_path(destination: Path, name: str, *, force: bool) -> None:
    path = destination / name
    for parent in (destination / parent for parent in PurePath(name).parents[:-1]):
        if parent.is_symlink() or (parent.exists() and not parent.is_dir()):
            raise CliError(f"{str(parent)!r} is a link or a file, but must be a directory; choose another destination")
    if path.is_dir() and not path.is_symlink():
        raise CliError(f"{str(path)!r} is a directory, but must be a file; choose another destination")
    if os.path.lexists(path) and not force:
        raise CliError(f"{str(path)!r} already exists; choose another destination, or add --force to replace files")
