"""Lets the saves of a local run follow its project to another directory.

The journal and the indexes have absolute paths, and each names the project directory in which it was written. The
indexes in the store never change, so they are translated whenever they are read. The hidden records on the disk are
rewritten once, before an agent starts in the new place. Signatures and the identities of stages need no translation,
because they are computed from paths relative to the project.
"""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ciuic.ipc.atomic_files import write_atomically
from ciuic_agent.saves.disk import JOURNAL, Journal, copy_file, find_state_dir, read_record
from ciuic_agent.saves.staging import identify_file
from ciuic_api.moved_paths import move_path, move_paths
from ciuic_store.locations import Location
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, decode_part, read_sample, read_version


def relocate_stored(location: Location, project: str) -> Location:
    """Return a stored part with the paths that it has in `project`. They must still pass `confine_plan`."""
    if not project or location.part.project in ("", project):
        return location
    return location.with_index(decode_part(_translate(location.part, location.part.project, project)))


def relocate_records(
    job_uid: str, old_home: str, home: str, old_project: str, project: str, *, keeps_store: bool
) -> None:
    """Put the records of the directory `old_home` beside `home`, with the paths that they have in `project`.

    This only reads from `old_project`, and can be repeated after an interruption. Raises OSError.
    """
    source = find_state_dir(move_path(old_home, {old_project: project}), job_uid) / "0"
    if not source.is_dir():  # The records of a script that saves in the project directory itself are outside of it.
        source = find_state_dir(old_home, job_uid) / "0"
    journal = read_record(source / JOURNAL, Journal)
    if journal is None:
        return
    journal = msgspec.json.decode(_translate(journal, journal.run, project), type=Journal)
    held = [path for root in journal.roots for path in find_state_dir(root, job_uid).glob("0/held/*")]
    records = {}
    state_names: set[str] = set()
    for path in source.glob("*.*.json" if keeps_store else "*.part.json"):
        if part := read_record(path, CheckpointPart):
            records[path.name] = msgspec.json.encode(_relocate_part(part, project, held, keeps_store=keeps_store))
            entries = (item for item in part.files.items() if item[1].role is FileRole.STATE)
            state_names.update(f"{identify_file(*item)}.copy" for item in entries)
    records[JOURNAL] = msgspec.json.encode(journal)

    target = find_state_dir(home, job_uid) / "0"
    target.mkdir(parents=True, exist_ok=True)
    for name in state_names if source != target else ():  # Unlike other held files, they have no original.
        if (source / "held" / name).is_file():
            (target / "held").mkdir(exist_ok=True)
            copy_file(source / "held" / name, target / "held" / name)
    for name, data in records.items():
        write_atomically(target / name, data)
    for path in target.glob("*.json"):
        if path.name not in records:
            path.unlink()


def _translate(record: Journal | CheckpointPart, old_project: str, project: str) -> bytes:
    document = msgspec.json.decode(msgspec.json.encode(record))
    return msgspec.json.encode(move_paths(document, {old_project: project}))


def _relocate_part(old: CheckpointPart, project: str, held: list[Path], *, keeps_store: bool) -> CheckpointPart:
    """Translate an index, and rename the links and copies of its files, whose names depend on the paths."""
    part = decode_part(_translate(old, old.project, project))
    held_by_key = {path.stem: path for path in held}
    files = {}
    for old_name, old_entry in old.files.items():
        name = move_path(old_name, {old.project: project})
        entry = part.files[name]
        if old.project != project:
            entry = _adopt_time(part.get_path(name), entry)
        files[name] = entry if keeps_store else replace(entry, crc32s=(), extents=())
        if copy := held_by_key.get(identify_file(old.get_path(old_name), old_entry)):
            with suppress(FileNotFoundError):  # Several indexes list the same file.
                copy.rename(copy.with_stem(identify_file(part.get_path(name), entry)))
    return replace(part, files=files)


def _adopt_time(path: str, entry: FileEntry) -> FileEntry:
    """Recognize a file by its size and sample, because `cp -r`, scp and tar do not keep its exact time."""
    present = read_version(path)
    if present is None or present.link or present.size_bytes != entry.version.size_bytes:
        return entry
    if read_sample(path, present.size_bytes) != entry.sample:
        return entry
    return replace(entry, version=present)
