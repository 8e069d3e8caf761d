"""Publishes the last version of a successful script as plain objects, which any S3 client or program can read.

results/<name>               a file, with the name that `download` gives it
results/.ciuic-results.json  the listing; it is deleted first and written last, so it always describes complete files
archive/results.json         the names that a job may have written; it is written before them

The run's prefix may be a folder with other files, so only the objects that the record names are replaced or deleted.
Earlier results are deleted only once the new ones are written, and never if there are none. Other people may read the
prefix, so it gets no repository, no Python environment and no file with a credential. This is the only filter that
looks into a script's files. The listing names all that is left out, here or by the pods. It also
has every name that is *withheld* for its content, count or size, which `result_inputs.py` gives to a later job.

The files are copies. The chunks stay, so nothing is lost if publishing fails.
"""

import itertools
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Collection, Container, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from ciuic_store import credential_files
from ciuic_store.backends.base import CopySource, ObjectNotFoundError, Store, call_with_retries
from ciuic_store.backends.transfers import RangeReader, count_copy_threads, run_concurrently
from ciuic_store.local_files import is_safe_name
from ciuic_store.locations import Block
from ciuic_store.manifest import list_blocks
from ciuic_store.omissions import Cause, Omissions
from ciuic_store.parts import CheckpointPart, FileRole, SaveKind, SaveRecord, list_older_numbered_saves
from ciuic_store.redaction import list_secrets
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.layout import RESULTS_DIRECTORY, RESULTS_LISTING, RESULTS_RECORD
from ciuic_store.result_inputs import MAX_INDEXED_FILES, resolve_link
from ciuic_store.selection import ExportError
from ciuic_store.versions import Version, VersionFile, merge_parts, open_newest_version

MAX_SAVE_BYTES = 20 * 1024**3
"""A larger save is mostly optimizer state, which is not worth the time of the job's GPUs and a second copy."""
MAX_OBJECTS = 10_000
"""Each file costs a request, during which the job still has its GPUs."""
SMALL_FILE_BYTES = 1024**2
"""Such a file shares its chunk with others, so it is read and written instead of being copied."""
SMALL_BATCH_FILES = 32
HEADER_BYTES = 4096
"""This much of a large file shows whether it is worth searching."""
MIN_SECRET_CHARACTERS = 12
"""A shorter secret also occurs by chance, as a number or a word."""
_ENVIRONMENT_FILE = re.compile(r"(?P<directory>.+)/(pyvenv\.cfg|conda-meta/history)")


class ResultsRecord(msgspec.Struct, frozen=True):
    job_uid: str = ""
    names: tuple[str, ...] = ()


class Selection(NamedTuple):
    files: list[VersionFile]
    omitted: Omissions
    """The stored files that get no plain copy."""
    omitted_save_bytes: int = 0
    """The size of the newest save, or else of the best one, if it is too large to be published."""
    withheld: tuple[str, ...] = ()
    """The omitted files that a later job gets all the same."""

    @property
    def has_results(self) -> bool:
        return bool(self.files or self.withheld)


def read_results_record(store: Store, prefix: str) -> ResultsRecord:
    """Return which job has published which names. The names are not trusted."""
    try:
        return msgspec.json.decode(store.get(f"{prefix}/{RESULTS_RECORD}")[0], type=ResultsRecord)
    except (ObjectNotFoundError, ValueError, msgspec.DecodeError):
        return ResultsRecord()


def select_results(files: Sequence[VersionFile], taken: Collection[str] = ()) -> Selection:
    """Select what to publish: everything but older numbered saves, within the limits, and under no `taken` name.

    A link to a selected file gets that file's content, because object stores have no links.
    """
    omitted = Omissions()

    def keep(candidates: Sequence[VersionFile], kept: list[VersionFile], cause: Cause) -> list[VersionFile]:
        omitted.add(cause, *sorted({file.name for file in candidates} - {file.name for file in kept}))
        return kept

    files = keep(files, [file for file in files if not file.entry.is_input], Cause.INPUT)
    files = keep(files, _drop_tools(files), Cause.TOOL)
    files = keep(files, [f for f in files if not credential_files.has_credential_name(f.name)], Cause.CREDENTIAL)
    selected, large, omitted_save_bytes = _select_saves(files, omitted)
    selected += large
    too_large = {file.name for file in large}
    too_large |= {file.name for file in selected if file.link and resolve_link(file) in too_large}

    regular = {file.name: file for file in selected if not file.link}
    selected = list(regular.values()) + [
        target._replace(name=file.name)
        for file in selected
        if file.link and (target := regular.get(resolve_link(file)))
    ]
    # A model and its configuration come before a directory with thousands of samples.
    neighbors = Counter(posixpath.dirname(file.name) for file in selected)
    selected.sort(key=lambda file: (neighbors[posixpath.dirname(file.name)], -file.size_bytes))
    free = [file for file in selected if file.name not in taken and file.name != RESULTS_LISTING]
    selected = keep(selected, [file for file in free if is_safe_name(file.name)], Cause.UNUSABLE_NAME)
    copied = [file for file in selected if file.name not in too_large]
    copied = keep(copied, copied[:MAX_OBJECTS], Cause.OBJECT_LIMIT)
    withheld = {file.name for file in selected} - {file.name for file in copied}
    return Selection(copied, omitted, omitted_save_bytes, tuple(withheld))


def _drop_tools(files: Sequence[VersionFile]) -> list[VersionFile]:
    """Leave out git's history and Python environments. Both may hold secrets, and have thousands of files."""
    environments = set()
    for file in files:
        if match := _ENVIRONMENT_FILE.fullmatch(file.name):
            environments.add(match["directory"])
    return [file for file in files if ".git" not in file.name.split("/") and not _find_above(file.name, environments)]


def _select_saves(files: Sequence[VersionFile], omitted: Omissions) -> tuple[list[VersionFile], list[VersionFile], int]:
    """Return the files that belong to no declared save, to the newest one or to the best ones.

    Those of a save that is too large to be copied are returned apart, and with its size.

    A save may be the best one if its framework says so, if a link leads to it, or if it is the last one of its name,
    as `best.pt` is.
    """
    parts = {file.location: file.location.part for file in files}
    declared = {location: _list_declared(part) for location, part in parts.items()}
    older = {location: list_older_numbered_saves(saves, 1) for location, saves in declared.items()}
    targets = {resolve_link(file) for file in files if file.link}
    selected = []
    newest = []
    others: dict[str, list[VersionFile]] = {}
    best = set()
    for file in files:
        part = parts[file.location]
        save = _find_above(file.stored_name, declared[file.location])
        if part.name and (file.entry.role is FileRole.SAVE or _find_above(file.stored_name, [part.name])):
            newest.append(file)
        elif save is None:
            selected.append(file)
        else:
            others.setdefault(save, []).append(file)
            if save not in older[file.location] or save in part.kept or _find_above(file.name, targets):
                best.add(save)

    omitted.add(Cause.OLDER_SAVE, *(file.name for save in sorted(others.keys() - best) for file in others[save]))
    large = []
    omitted_bytes = 0
    for group in (newest, [file for save in best for file in others[save]]):
        size_bytes = sum(file.size_bytes for file in group)
        if size_bytes <= MAX_SAVE_BYTES:
            selected += group
        else:
            omitted.add(Cause.LARGE_SAVE, *(file.name for file in group))
            large += group
            omitted_bytes = omitted_bytes or size_bytes
    return selected, large, omitted_bytes


def _list_declared(part: CheckpointPart) -> dict[str, SaveRecord]:
    return {name: save for name, save in part.saves.items() if save.kind >= SaveKind.DECLARED}


def _find_above(name: str, candidates: Container[str]) -> str | None:
    """Return the candidate that is a name itself, or the innermost directory above it."""
    while name and name not in candidates:
        name = name.rpartition("/")[0]
    return name or None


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
        owner = call_with_retries(partial(self._run.claims.read_owner, self._job_uid))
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
        selection = self._drop_credentials(select_results(files, taken=present - earlier))
        if not selection.has_results:
            return selection

        names = {file.name for file in selection.files}
        outdated = earlier - names
        self._record(names | earlier)
        self._delete(RESULTS_LISTING)
        # On a volume, a name cannot be both a file and a directory.
        blocking = {name for name in outdated if _find_above(name, names)} | {_find_above(n, outdated) for n in names}
        run_concurrently(self._delete, list(filter(None, blocking)))
        large = [file for file in selection.files if file.size_bytes > SMALL_FILE_BYTES]
        run_concurrently(partial(self._write_large_file, version), large, count_copy_threads())
        run_concurrently(self._write_small_files, _group_small_files(selection.files))
        omitted = Omissions((*version.omitted.list_all(), *selection.omitted.list_all()))
        listing = {
            "jobUid": self._job_uid,
            "attempt": version.attempt,
            "files": {file.name: file.size_bytes for file in selection.files},
            "links": {file.name: file.link for file in _drop_tools(files) if file.link},
            "omittedFiles": omitted.count_unexpected(),
            "omittedSaveBytes": selection.omitted_save_bytes,
            "omitted": omitted.list_all(),
            "withheld": sorted(selection.withheld),
        }
        if outdated:
            run_concurrently(self._delete, outdated - blocking)
            self._record(names)
        self._put(self._root + RESULTS_LISTING, msgspec.json.encode(listing))
        return selection

    def _record(self, names: Collection[str]) -> None:
        record = ResultsRecord(self._job_uid, tuple(sorted(names)))
        self._put(f"{self._prefix}/{RESULTS_RECORD}", msgspec.json.encode(record))

    def _drop_credentials(self, selection: Selection) -> Selection:
        """Leave out core dumps, and the files with a known kind of token or with a value that the logs mask."""
        values = (secret for secret in list_secrets() if len(secret) >= MIN_SECRET_CHARACTERS)
        find = partial(self._find_credentials, [value.encode(errors="surrogateescape") for value in values])
        large = [[file] for file in selection.files if file.size_bytes > SMALL_FILE_BYTES]
        found = run_concurrently(find, [*large, *_group_small_files(selection.files)])
        refused = {name for names in found for name in names}
        selection.omitted.add(Cause.CREDENTIAL, *sorted(refused))
        files = [file for file in selection.files if file.name not in refused]
        return selection._replace(files=files, withheld=(*selection.withheld, *refused))

    def _find_credentials(self, secrets: Sequence[bytes], files: Sequence[VersionFile]) -> list[str]:
        first = files[0]
        if first.size_bytes <= SMALL_FILE_BYTES:
            starts = _read_small_files(files)
        else:
            starts = [first.location.read_start(first.stored_name, HEADER_BYTES)]
            if credential_files.is_text_or_pickle(starts[0]):
                starts = [first.location.read_start(first.stored_name, credential_files.MAX_SEARCH_BYTES)]
        self._on_progress()
        pairs = zip(files, starts, strict=True)
        return [file.name for file, start in pairs if credential_files.is_private(file.name, start, secrets)]

    def _put(self, key: str, data: bytes) -> None:
        call_with_retries(partial(self._store.put, key, data))
        self._on_progress()

    def _delete(self, name: str) -> None:
        call_with_retries(partial(self._store.delete, self._root + name))
        self._on_progress()

    def _write_small_files(self, files: Sequence[VersionFile]) -> None:
        for file, content in zip(files, _read_small_files(files), strict=True):
            self._put(self._root + file.name, content)

    def _write_large_file(self, version: Version, file: VersionFile) -> None:
        key = self._root + file.name
        sources = []
        for chunk, offset, size_bytes in file.entry.extents:
            is_whole = offset == 0 and version.chunks.get(chunk) == size_bytes
            sources.append(
                CopySource(self._run.chunks.get_chunk_key(chunk), range(offset, offset + size_bytes), is_whole)
            )
        if self._store.copy(key, sources, self._on_progress):
            return

        def read(part: range) -> bytes:
            blocks = [Block(file.stored_name, part[span.start : span.stop]) for span in list_blocks(len(part))]
            data = b"".join(file.location.read(blocks))
            self._on_progress()
            return data

        self._store.upload(key, RangeReader(file.size_bytes, read))


def _read_small_files(files: Sequence[VersionFile]) -> list[bytes]:
    blocks = [Block(file.stored_name, range(file.size_bytes)) for file in files if file.size_bytes]
    contents = iter(list(files[0].location.read(blocks)))
    return [bytes(next(contents)) if file.size_bytes else b"" for file in files]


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
