"""Copies a run's outputs or one of its checkpoints to this machine."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec
from rich import progress

from ciuic.protocol.units import format_bytes
from ciuic_api.plurals import format_count
from ciuic_cli.client.location import RunLocation
from ciuic_cli.common.console import err, out, print_hint, print_warning
from ciuic_cli.common.errors import CliError
from ciuic_store.archive import StoredFile, is_archive, list_saved_files
from ciuic_store.backends.base import PART_BYTES, ObjectInfo, Store
from ciuic_store.local_files import write_files
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_archive import RunArchive
from ciuic_store.selection import CheckpointSelector, hold_checkpoint
from ciuic_store.shards import ShardReader


def download_outputs(
    store: Store, location: RunLocation, attempt: int | None, destination: Path, *, force: bool
) -> None:
    """Download the outputs of an attempt, by default the last one that has any.

    Raises CliError, ExportError, OSError or StoreError.
    """
    prefix = f"{location.prefix}/outputs/"
    matches = (re.fullmatch(r"a(\d{1,18})(?:\.(.+))?", name) for name in store.list_directories(prefix))
    directories = {int(match[1]): match for match in matches if match}
    if not directories:
        raise CliError(
            f"{location.uri} has no outputs. They are stored when the command ends or the job is stopped, from the"
            " checkpoint directory and, if `run` has created the job, from the working directory;"
            " `--checkpoint latest` downloads the newest checkpoint"
        )
    available = ", ".join(map(str, sorted(directories)))
    if attempt is None and max(directories) < RunArchive(store, location.prefix).read_run_start():
        raise CliError(
            f"the current run has no outputs; for those of a completed run, set --attempt to one of {available}"
        )
    attempt = attempt or max(directories)
    if attempt not in directories:
        raise CliError(f"attempt {attempt} has no outputs; set --attempt to one of {available}")
    if location.job is not None and directories[attempt][2] not in (None, location.job["metadata"]["uid"]):
        print_warning("these outputs are from an earlier job, not from the current job")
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
    run: CheckpointRepository, location: RunLocation, requested: CheckpointSelector, destination: Path, *, force: bool
) -> None:
    """Download and verify a checkpoint. Raises CliError, DamagedCheckpointError, ExportError, OSError or StoreError."""
    if not run.list_checkpoints():
        raise CliError(f"{location.uri} has no checkpoint; without --checkpoint, the outputs are downloaded")
    with hold_checkpoint(run, requested, "download") as manifest:
        reader, subject = run.open_reader(manifest), f"the checkpoint of step {manifest.checkpoint.step}"
        is_directory = is_archive(reader)
        files = list_saved_files(reader) if is_directory else _list_shards(reader, run.find_writer(manifest.checkpoint))
        _download(subject, files, destination, force=force)
    if not is_directory:
        print_hint(
            "These are the shards of all ranks. `kubectl deepseek checkpoints export` writes a Hugging Face model."
        )


def _list_shards(reader: ShardReader, writer: str) -> list[StoredFile]:
    """Return a checkpoint in the layout of a run, so that the destination can be read as a store."""
    manifest = reader.manifest

    def encode(name: str, record: object) -> StoredFile:
        data = msgspec.json.encode(record)
        return StoredFile(name, len(data), lambda: [data])

    files = [encode(f"manifests/{manifest.checkpoint}.{writer}.json", manifest)]
    for shard in manifest.shards:
        name = f"steps/{manifest.checkpoint}.{writer}/rank-{shard.rank:05d}"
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
