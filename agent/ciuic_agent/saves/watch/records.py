"""Records in the journal which files a restart might undo, with the evidence that `evidence.py` then reads."""

from collections.abc import Set

from ciuic_agent.saves.disk import Disk, FileRecord
from ciuic_agent.saves.evidence import MAX_POINTER_BYTES
from ciuic_agent.saves.file_policy import Evidence
from ciuic_agent.saves.patterns import find_container, is_pointer
from ciuic_agent.saves.watch.tracker import Tracker
from ciuic_store.parts import FileRole


def continue_records(disk: Disk, tracker: Tracker) -> None:
    """Give a new attempt the evidence of the earlier ones."""
    for path, record in disk.journal.files.items():
        if path in tracker.files and record == (tracker.files[path].entry.version, Evidence.WRITTEN):
            tracker.files[path].is_proven = True


def judge_tracked_file(disk: Disk, tracker: Tracker, path: str) -> Evidence:
    """Return whether the job is known to have written a file, as of the last scan."""
    file = tracker.files.get(path)
    is_written = file is not None and (file.is_proven or not disk.is_persistent(path))
    return Evidence.WRITTEN if is_written else Evidence.NONE


def record_files(disk: Disk, tracker: Tracker, unmarked: Set[str], *, decides_for_volume: bool) -> None:
    """Put the files that a restart might undo into the journal. The `unmarked` saves lack their marker.

    Each pod answers for its own unfinished saves. Only the first pod of a volume decides about the other files.
    """
    journal = disk.journal
    records_saves = decides_for_volume and any(map(disk.is_persistent, journal.roots))
    records = {}
    for path, file in tracker.files.items() if records_saves or journal.unfinished else ():
        version = file.entry.version
        is_unfinished = find_container(path, journal.unfinished) is not None
        if is_unfinished:
            is_saved = find_container(path.rpartition("/")[0], unmarked) is not None
        elif records_saves and not file.is_log:
            is_saved = _is_saved(disk, tracker, path)
        else:
            continue
        evidence = max(judge_tracked_file(disk, tracker, path), Evidence.SAVED if is_saved else Evidence.NONE)
        if is_unfinished or is_saved or find_container(path, journal.untaken) is not None:
            records[path] = FileRecord(version, evidence)
    journal.files = records


def _is_saved(disk: Disk, tracker: Tracker, path: str) -> bool:
    """Return whether a file is part of a save that has become a checkpoint, or may point to one."""
    file = tracker.files[path]
    version = file.entry.version
    if version.link or is_pointer(path) or find_container(path, disk.journal.saves) is not None:
        return True
    known = tracker.known.get(path)
    if known is None or known.role is FileRole.LOG:
        return False
    if known.role.is_saved and (known.version == version or file.is_proven):
        return True
    return version.size_bytes <= MAX_POINTER_BYTES and known.role <= FileRole.AUXILIARY and not file.is_volatile
