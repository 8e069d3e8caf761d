"""Opens the newest version of a script's directories, and merges the parts of all pods into one directory.

Anything that can write to the store chooses the indexes, so the names in a merged directory are not trusted.
"""

import itertools
import posixpath
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import filter_by_lineage
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.locations import Location, StoredFile
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.omissions import Omissions
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, Places
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.chunks import CHUNK_NAME
from ciuic_store.repository.updates import UpdateKey
from ciuic_store.selection import ExportError

_MODEL_FILE = re.compile(
    r"\.(safetensors|pt|pth|ckpt|bin|distcp|gguf|onnx|pkl|joblib|h5|keras|msgpack|pdparams|model)$"
)


@dataclass
class Version:
    parts: dict[int, Location] = field(default_factory=dict)
    """The newest index of each pod, by slot. It is empty if the script has stored nothing."""
    results: dict[int, Location] = field(default_factory=dict)
    """Each slot's index of results, if the run has such indexes. Its `workspace` is the command's."""
    earlier: list[tuple[int, Location]] = field(default_factory=list)
    """The slot and the last update of each pod whose found files no later pod has got back, the newest first."""
    omitted: Omissions = field(default_factory=Omissions)
    """The files that the pods have not stored."""
    attempt: int = 0
    """The last attempt that has contributed an index."""
    chunks: Mapping[str, int] = field(default_factory=dict)
    """The size in bytes of each chunk in the store."""
    problems: list[str] = field(default_factory=list)
    """Names each newer index that is damaged, so that an older one has taken its place."""


class VersionFile(NamedTuple):
    """A file or symbolic link of a merged directory."""

    name: str
    location: Location
    stored_name: str
    """The file has this name in the index of `location`."""
    link: str = ""

    @property
    def entry(self) -> FileEntry:
        return self.location.part.files[self.stored_name]

    @property
    def size_bytes(self) -> int:
        return self.entry.version.size_bytes

    def as_stored_file(self) -> StoredFile:
        read = partial(self.location.read_file, self.stored_name)
        return StoredFile(self.name, self.size_bytes, read, self.link, self.entry.crc32s)


def open_newest_version(
    run: CheckpointRepository,
    attempt: int | None = None,
    is_needed: Callable[[], bool] = lambda: True,
    max_files: int = sys.maxsize,
) -> Version:
    """Open the newest version of the current run, or of the run to which `attempt` belongs.

    Each pod contributes its update if that is newer than the script's newest own checkpoint, and else its part of that
    checkpoint. Raises DamagedCheckpointError, StoreError, or ExportError if the indexes list more than `max_files`.
    """
    attempts = _find_run_attempts(run.archive.list_run_starts(), attempt)
    version = Version()
    manifest = find_own_checkpoint(run, _list_lineage(run, attempts), version.problems)
    updates: dict[int, list[UpdateKey]] = {}
    for update in run.updates.list_updates():
        if update.attempt in attempts:
            updates.setdefault(update.slot, []).append(update)
    version.chunks = run.chunks.list_chunks()
    reader = run.reader.open_reader(manifest, is_needed) if manifest else None

    writers = {}
    file_count = 0
    for slot in sorted({*updates, *range(manifest.world_size if manifest else 0)}):
        if found := _open_newer_update(run, updates.get(slot, ()), manifest, version, is_needed):
            writers[slot], version.parts[slot] = found
        elif reader is not None and slot < reader.manifest.world_size:
            writers[slot] = reader.manifest.checkpoint.attempt
            version.parts[slot] = Location(reader, slot)
        else:
            continue
        file_count += len(version.parts[slot].part.files)
        _check_file_count(file_count, max_files)
    if writers:  # After a change of the job's size, the parts of the earlier size are outdated.
        newest = max(writers, key=writers.__getitem__)
        nodes = version.parts[newest].part.nodes
        version.attempt = writers[newest]
        version.parts = {slot: location for slot, location in version.parts.items() if location.part.nodes == nodes}
    for slot, location in version.parts.items():
        version.omitted.extend(location.part.places.omitted if location.part.places else ())
        for earlier in _open_earlier_pods(run, updates.get(slot, ()), location.part, version, is_needed):
            version.earlier.append((slot, earlier))
            file_count += len(earlier.part.files)
            _check_file_count(file_count, max_files)
    for slot, key in sorted(run.updates.find_results(attempts).items()):
        try:
            location = run.updates.read_update(key, is_needed)
            _check_chunks(location.part, version)
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            version.problems.append(f"the results of pod {slot} are damaged: {error}")
            continue
        version.results[slot] = location
        version.attempt = max(version.attempt, key.attempt)
        file_count += len(version.results[slot].part.files)
        _check_file_count(file_count, max_files)
        try:
            omitted = run.updates.read_omissions(key)
            version.omitted.extend((*omitted.own, *omitted.inherited))
        except DamagedCheckpointError as error:
            version.problems.append(f"the results of pod {slot} are damaged: {error}")
    return version


def _open_earlier_pods(
    run: CheckpointRepository,
    newest_first: Sequence[UpdateKey],
    newest: CheckpointPart,
    version: Version,
    is_needed: Callable[[], bool],
) -> Iterator[Location]:
    """Yield the last update of each pod that a clean one has replaced, unless its files have proved to be inputs."""
    places = newest.places or Places()
    first_attempt = places.first_attempt
    for update in newest_first:
        if update.attempt >= first_attempt:
            continue
        try:
            location = run.updates.read_update(update, is_needed)
            _check_chunks(location.part, version)
        except (DamagedCheckpointError, ObjectNotFoundError):  # Retention deletes what followed a checkpoint.
            continue
        earlier = location.part.places or Places()
        first_attempt = min(update.attempt, earlier.first_attempt)
        if earlier.has_stepped or not places.has_stepped:
            yield location


def _check_file_count(count: int, max_files: int) -> None:
    if count > max_files:
        raise ExportError(f"the pods have stored more than {max_files:,} files")


def _find_run_attempts(starts: Sequence[int], attempt: int | None) -> range:
    if attempt is None:
        return range(max(starts, default=0), sys.maxsize)
    first = max((start for start in starts if start <= attempt), default=0)
    return range(first, min((start for start in starts if start > attempt), default=sys.maxsize))


def _list_lineage(run: CheckpointRepository, attempts: range) -> list[CheckpointId]:
    committed = [checkpoint for checkpoint in run.catalog.list_checkpoints() if checkpoint.attempt in attempts]
    links = [link for link in run.attempts.list_attempts() if link.attempt in attempts]
    writers = [checkpoint.attempt for checkpoint in committed] + [link.attempt for link in links]
    return filter_by_lineage(committed, max(writers, default=0), links)


def find_own_checkpoint(
    run: CheckpointRepository, newest_first: Iterable[CheckpointId], problems: list[str]
) -> Manifest | None:
    """Return the first checkpoint that a script has saved itself. Damaged ones before it are added to `problems`."""
    for checkpoint in newest_first:
        try:
            manifest = run.catalog.get_manifest(checkpoint)
        except ObjectNotFoundError:
            continue  # Retention has deleted it since the listing.
        except DamagedCheckpointError as error:
            problems.append(f"checkpoint {checkpoint} is damaged: {error}")
            continue
        if not manifest.has_files:
            return None
        if not manifest.is_automatic:
            return manifest
    return None


def _open_newer_update(
    run: CheckpointRepository,
    newest_first: Sequence[UpdateKey],
    manifest: Manifest | None,
    version: Version,
    is_needed: Callable[[], bool],
) -> tuple[int, Location] | None:
    """Return the attempt and the index of a pod's last update, unless the checkpoint is newer."""
    for update in newest_first:
        if update.attempt < newest_first[0].attempt:
            break  # The later attempt has deleted the chunks that it no longer needed.
        try:
            location = run.updates.read_update(update, is_needed)
            if not _follows(update, location.part, manifest):
                continue
            _check_chunks(location.part, version)
            return update.attempt, location
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            version.problems.append(f"the last version of pod {update.slot} is damaged: {error}")
    return None


def _check_chunks(part: CheckpointPart, version: Version) -> None:
    for chunk, size_bytes in part.list_chunks().items():
        if version.chunks.get(chunk, -1) < size_bytes:
            raise DamagedCheckpointError(f"its chunk {chunk!r:.100} is missing or too short")


def _follows(update: UpdateKey, part: CheckpointPart, manifest: Manifest | None) -> bool:
    """A final update is newer than all checkpoints of its attempt, even if its own was never committed."""
    if manifest is None or part.token == manifest.shards[0].token:
        return True
    return update.is_final and update.attempt >= manifest.checkpoint.attempt


def merge_parts(version: Version) -> list[VersionFile]:
    """Return the files of all pods, named relative to the working directory or else the checkpoint directory.

    The first pod that has a name keeps it. If `log.txt` differs in pod 1, that file becomes `pod-1/log.txt`. The
    results from outside the directories get the names that remain.
    """
    volumes: dict[int, dict[str, VersionFile]] = {}
    for slot, location in sorted(version.parts.items()):
        part = location.part
        bases = _list_bases(part)
        for name, entry in part.script_files.items():
            if part.is_outside(name):
                continue
            path = part.get_path(name)
            files = volumes.setdefault(min(part.slots) if _is_shared(part, path) else slot, {})
            if path not in files or entry.version.modified_ns > files[path].entry.version.modified_ns:
                files[path] = VersionFile(_shorten(path, bases), location, name)

    merged: dict[str, VersionFile] = {}
    differing = []
    for slot, files in sorted(volumes.items()):
        for file in _name_files(files):
            first = merged.setdefault(file.name, file)
            if _summarize_content(first) != _summarize_content(file):
                differing.append((slot, file))
    for slot, file in differing:
        name = file.name
        while name in merged:  # The script may have a directory with such a name, too.
            name = f"pod-{slot}/{name}"
        merged[name] = file._replace(name=name)
    _add_results(merged, version)
    return list(merged.values())


def _add_results(merged: dict[str, VersionFile], version: Version) -> None:
    """Name the results relative to the checkpoint directory, or else to the working directory, or else to `/`.

    If `/tmp/test.json` would hide the checkpoint directory's `test.json`, it becomes `tmp/test.json`.
    """
    bases = _list_bases(version.parts[min(version.parts)].part) if version.parts else ()
    first_by_path = {file.location.part.get_path(file.stored_name): file for file in reversed(merged.values())}
    directories = {parent for name in merged for parent in _list_parents(name)}
    earlier_slots: dict[str, int] = {}
    results = _order_results(version)
    paths = {*first_by_path, *(item.location.part.get_path(item.stored_name) for item in results)}
    targets = paths.union(*map(_list_parents, paths))

    def is_taken(name: str) -> bool:
        return name in merged or name in directories or any(parent in merged for parent in _list_parents(name))

    for is_earlier, slot, location, stored_name in results:
        part = location.part
        path = part.get_path(stored_name)
        working_directory = part.places.working_directory if part.places else part.workspace
        own_bases = (*bases, working_directory)
        name = _shorten(path, own_bases)
        link = part.files[stored_name].version.link
        if link and (target := posixpath.normpath(posixpath.join(posixpath.dirname(path), link))) in targets:
            link = posixpath.relpath(f"/{_shorten(target, own_bases)}", posixpath.dirname(f"/{name}"))
        file = VersionFile(name, location, stored_name, link)
        relative = path.removeprefix(f"{working_directory}/")
        if (first := first_by_path.get(path) or first_by_path.get(relative)) is not None:
            if _summarize_content(first) == _summarize_content(file):
                continue
            name = f"pod-{slot}/{first.name}"
            if is_earlier and earlier_slots.get(first.name, slot) == slot:
                kept_name = name_earlier_version(name if slot else first.name, file.entry)
                if kept_name is None:
                    continue
                name = kept_name
        elif is_taken(name):
            name = path.lstrip("/")
        free_names = (f"{'_' * length}/{name}" for length in itertools.count(1))
        name = next(itertools.filterfalse(is_taken, itertools.chain([name], free_names)))
        merged[name] = file._replace(name=name)
        first_by_path.setdefault(relative, merged[name])
        directories.update(_list_parents(name))
        if is_earlier:
            earlier_slots[name] = slot


def is_model_file(name: str) -> bool:
    """Return whether a file has an extension that is usual for weights."""
    return _MODEL_FILE.search(name) is not None


def name_earlier_version(name: str, entry: FileEntry) -> str | None:
    """Return the name that an earlier pod's file gets if a later pod has one of its name, or None if it is replaced.

    `logs/loss.csv` becomes `logs/attempt-1/loss.csv`, after the attempt that has stored it. A model, a link and an
    empty file are replaced.
    """
    chunks = filter(None, (CHUNK_NAME.fullmatch(extent.chunk) for extent in entry.extents))
    attempt = max((int(chunk["attempt"]) for chunk in chunks), default=None)
    if attempt is None or is_model_file(name):
        return None
    directory, base = posixpath.split(name)
    return posixpath.join(directory, f"attempt-{attempt}", base)


class _Result(NamedTuple):
    is_earlier: bool
    """Whether it is from a pod that another one has replaced."""
    slot: int
    location: Location
    stored_name: str


def _order_results(version: Version) -> list[_Result]:
    """Return the files outside the directories, and the found files of earlier pods, in order of precedence.

    What an earlier pod has written keeps its name only if no present one has that path.
    """
    results: list[_Result] = []
    for slot, location in version.parts.items():
        results += (
            _Result(False, slot, location, name) for name in filter(location.part.is_outside, location.part.files)
        )
    for slot, location in version.earlier:
        results += (
            _Result(True, slot, location, name) for name, entry in location.part.files.items() if entry.is_found
        )
    for slot, location in version.results.items():
        is_outdated = location.part.checkpoint.attempt < version.attempt
        for name, entry in sorted(location.part.files.items()):
            results.append(_Result(is_outdated or entry.role is FileRole.OLDER_SAVE, slot, location, name))
    return sorted(results, key=lambda result: result[:2])


def _list_parents(name: str) -> list[str]:
    return [name[:position] for position, character in enumerate(name) if character == "/"]


def _name_files(files: Mapping[str, VersionFile]) -> list[VersionFile]:
    """Give the files of one volume, which are indexed by their paths, distinct names and matching link targets."""
    named: dict[str, VersionFile] = {}
    for path, file in sorted(files.items(), key=lambda item: not _is_within(item[0], item[1].location.part.workspace)):
        name = file.name
        if name in named:  # A file of the working directory keeps the short name.
            name = path.lstrip("/")
        while name in named:
            name = f"_/{name}"
        named[name] = file._replace(name=name, link=_relocate_link(file, name))
    return list(named.values())


def _relocate_link(file: VersionFile, name: str) -> str:
    """Return a link's target. An absolute one, such as `/out/step-5`, becomes relative if it is in the version."""
    link = file.entry.version.link
    if not link.startswith("/"):
        return link
    bases = _list_bases(file.location.part)
    if not any(_is_within(link, base) for base in bases):
        return link
    return posixpath.relpath(f"/{_shorten(link, bases)}", posixpath.dirname(f"/{name}"))


def _summarize_content(file: VersionFile) -> tuple[object, ...]:
    return file.size_bytes, file.entry.crc32s, file.link


def _is_shared(part: CheckpointPart, path: str) -> bool:
    is_in_own_workspace = _is_within(path, part.workspace) and not _is_within(path, part.root)
    return len(part.slots) > 1 and not is_in_own_workspace


def _list_bases(part: CheckpointPart) -> tuple[str, str]:
    """Return the directories to which names are relative. The stages `/out/sft` and `/out/dpo` have `/out`."""
    directories = {part.root, *part.signed_directories, *(stage.directory or "" for stage in part.stages)}
    outside = [path for path in directories if path.startswith("/") and not _is_within(f"{path}/", part.workspace)]
    return part.workspace, posixpath.commonpath(outside) if outside else ""


def _shorten(path: str, bases: Sequence[str]) -> str:
    for directory in bases:
        if _is_within(path, directory):
            return path.removeprefix(f"{directory}/")
    return path.lstrip("/")


def _is_within(path: str, directory: str) -> bool:
    return bool(directory) and path.startswith(f"{directory}/")
