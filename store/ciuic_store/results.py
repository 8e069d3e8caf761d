"""Publishes the last version of a successful script as plain objects, which any S3 client or program can read.

results/<name>               a file, with the name that `download` gives it
results/.ciuic-results.json  the listing; it is deleted first and written last, so it always describes complete files
archive/results.json         the names that a job may have written; it is written before them

The run's prefix may be a folder with other files, so only the objects that the record names are replaced or deleted.
The files are copies. The chunks stay, so nothing is lost if publishing fails.
"""

import itertools
import posixpath
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from ciuic_store.backends.base import CopySource, ObjectNotFoundError, Store, call_with_retries
from ciuic_store.backends.transfers import RangeReader, count_copy_threads, run_concurrently
from ciuic_store.local_files import is_safe_name
from ciuic_store.locations import Block
from ciuic_store.manifest import list_blocks
from ciuic_store.parts import CheckpointPart, FileRole, SaveKind
from ciuic_store.repository import RESULTS_DIRECTORY, RESULTS_LISTING, CheckpointRepository
from ciuic_store.selection import ExportError
from ciuic_store.versions import Version, VersionFile, merge_parts, open_newest_version

RESULTS_RECORD = "archive/results.json"
MAX_SAVE_BYTES = 20 * 1024**3
"""A larger save is mostly optimizer state, which is not worth the time of the job's GPUs and a second copy."""
MAX_OBJECTS = 10_000
"""Each file costs a request, during which the job still has its GPUs."""
MAX_INDEXED_FILES = 500_000
"""The indexes of all pods must fit into the memory of one."""
SMALL_FILE_BYTES = 1024**2
"""Such a file shares its chunk with others, so it is read and written instead of being copied."""
SMALL_BATCH_FILES = 32


class ResultsRecord(msgspec.Struct, frozen=True):
    job_uid: str = ""
    names: tuple[str, ...] = ()


class Selection(NamedTuple):
    files: list[VersionFile]
    omitted_save_bytes: int = 0
    """The size of the newest save if it is too large to be published."""
    omitted_files: Sequence[str] = ()
    """The files beyond the limit, and those whose names are unsafe or belong to another object."""


def read_results_record(store: Store, prefix: str) -> ResultsRecord:
    """Return which job has published which names. The names are not trusted."""
    try:
        return msgspec.json.decode(store.get(f"{prefix}/{RESULTS_RECORD}")[0], type=ResultsRecord)
    except (ObjectNotFoundError, ValueError, msgspec.DecodeError):
        return ResultsRecord()


def select_results(files: Sequence[VersionFile], taken: Collection[str] = ()) -> Selection:
    """Select what to publish: everything but older declared saves, within the limits, and under no `taken` name.

    A link to a selected file gets that file's content, because object stores have no links.
    """
    saves = {location: _list_saves(location.part) for location in {file.location for file in files}}
    selected = []
    newest_save = []
    for file in files:
        is_newest = _find_save(file, saves[file.location])
        if is_newest is None:
            selected.append(file)
        elif is_newest:
            newest_save.append(file)
    omitted_save_bytes = sum(file.size_bytes for file in newest_save)
    if omitted_save_bytes <= MAX_SAVE_BYTES:
        selected += newest_save
        omitted_save_bytes = 0

    regular = {file.name: file for file in selected if not file.link}
    selected = list(regular.values()) + [
        target._replace(name=file.name)
        for file in selected
        if file.link and (target := regular.get(_resolve_link(file)))
    ]
    # A model and its configuration come before a directory with thousands of samples.
    neighbors = Counter(posixpath.dirname(file.name) for file in selected)
    selected.sort(key=lambda file: (neighbors[posixpath.dirname(file.name)], -file.size_bytes))
    published: list[VersionFile] = []
    omitted = []
    for file in selected:
        is_free = file.name not in taken and file.name != RESULTS_LISTING
        if len(published) < MAX_OBJECTS and is_free and is_safe_name(file.name):
            published.append(file)
        else:
            omitted.append(file.name)
    return Selection(published, omitted_save_bytes, omitted)


def _resolve_link(file: VersionFile) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(file.name), file.link))


def _list_saves(part: CheckpointPart) -> dict[str, bool]:
    """Return for each declared save whether it is the newest one."""
    declared = {name: save for name, save in part.saves.items() if save.kind >= SaveKind.DECLARED}
    newest = part.name or max(declared, key=lambda name: declared[name].modified_ns, default="")
    return {name: name == newest for name in (*declared, newest) if name}


def _find_save(file: VersionFile, saves: dict[str, bool]) -> bool | None:
    """Return whether the declared save that has a file is the newest one, or None if there is no such save."""
    if file.location.part.name and file.entry.role is FileRole.SAVE:
        return True
    name = file.stored_name
    while name and name not in saves:
        name = name.rpartition("/")[0]
    return saves.get(name)


class Publisher:
    """Publishes the results of one job. All calls block."""

    def __init__(
        self, run: CheckpointRepository, store: Store, prefix: str, job_uid: str, on_progress: Callable[[], None]
    ) -> None:
        """`store` writes the results. It must not be the client of `run`, whose reads would wait for its threads."""
        self._run = run
        self._store = store
        self._prefix = prefix
        self._root = f"{prefix}/{RESULTS_DIRECTORY}/"
        self._job_uid = job_uid
        self._on_progress = on_progress

    @property
    def uri(self) -> str:
        return self._store.get_uri(self._root)

    def publish(self) -> Selection:
        """Replace the published results. The call can be repeated.

        Raises DamagedCheckpointError, ExportError or StoreError.
        """
        owner = call_with_retries(self._run.read_owner)
        if owner is not None and owner.uid != self._job_uid:
            raise ExportError(f"job {owner.namespace}/{owner.name} has taken over the run")
        version = call_with_retries(partial(open_newest_version, self._run, max_files=MAX_INDEXED_FILES))
        if version.problems:
            raise ExportError(version.problems[0])
        self._on_progress()
        listed = call_with_retries(partial(self._store.list, self._root))
        present = {entry.key.removeprefix(self._root) for entry in listed}
        record = call_with_retries(partial(read_results_record, self._store, self._prefix))
        earlier = present.intersection(record.names)
        files = merge_parts(version)
        selection = select_results(files, taken=present - earlier)
        if not selection.files and not record.names:
            return selection

        self._delete(RESULTS_LISTING)
        run_concurrently(self._delete, earlier)
        names = tuple(file.name for file in selection.files)
        self._put(f"{self._prefix}/{RESULTS_RECORD}", msgspec.json.encode(ResultsRecord(self._job_uid, names)))
        large = [file for file in selection.files if file.size_bytes > SMALL_FILE_BYTES]
        run_concurrently(partial(self._write_large_file, version), large, count_copy_threads())
        run_concurrently(self._write_small_files, _group_small_files(selection.files))
        listing = {
            "jobUid": self._job_uid,
            "attempt": version.attempt,
            "files": {file.name: file.size_bytes for file in selection.files},
            "links": {file.name: file.link for file in files if file.link},
            "omittedFiles": len(selection.omitted_files),
            "omittedSaveBytes": selection.omitted_save_bytes,
        }
        self._put(self._root + RESULTS_LISTING, msgspec.json.encode(listing))
        return selection

    def _put(self, key: str, data: bytes) -> None:
        call_with_retries(partial(self._store.put, key, data))
        self._on_progress()

    def _delete(self, name: str) -> None:
        call_with_retries(partial(self._store.delete, self._root + name))
        self._on_progress()

    def _write_small_files(self, files: Sequence[VersionFile]) -> None:
        blocks = [Block(file.stored_name, range(file.size_bytes)) for file in files if file.size_bytes]
        contents = iter(list(files[0].location.read(blocks)))
        for file in files:
            self._put(self._root + file.name, bytes(next(contents)) if file.size_bytes else b"")

    def _write_large_file(self, version: Version, file: VersionFile) -> None:
        key = self._root + file.name
        sources = []
        for chunk, offset, size_bytes in file.entry.extents:
            is_whole = offset == 0 and version.chunks.get(chunk) == size_bytes
            sources.append(CopySource(self._run.get_chunk_key(chunk), range(offset, offset + size_bytes), is_whole))
        if self._store.copy(key, sources, self._on_progress):
            return

        def read(part: range) -> bytes:
            blocks = [Block(file.stored_name, part[span.start : span.stop]) for span in list_blocks(len(part))]
            data = b"".join(file.location.read(blocks))
            self._on_progress()
            return data

        self._store.upload(key, RangeReader(file.size_bytes, read))


def _group_small_files(files: Sequence[VersionFile]) -> list[list[VersionFile]]:
    """Return batches of neighbors in one index, which one request can read."""
    small = [file for file in files if file.size_bytes <= SMALL_FILE_BYTES]
    small.sort(key=lambda file: (id(file.location), file.entry.extents))
    batches: list[list[VersionFile]] = []
    for _, of_location in itertools.groupby(small, key=lambda file: file.location):
        batch_bytes = SMALL_FILE_BYTES
        for file in of_location:
            if batch_bytes >= SMALL_FILE_BYTES or len(batches[-1]) >= SMALL_BATCH_FILES:
                batches.append([])
                batch_bytes = 0
            batches[-1].append(file)
            batch_bytes += file.size_bytes
    return batches
