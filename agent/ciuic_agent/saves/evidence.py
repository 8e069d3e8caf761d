"""Keeps the evidence that the job has written a file, from one attempt to the next. `file_policy.py` acts on it.

While the script runs, the watcher records each file that a restart might undo, with its version and its `Evidence`. At
the restart, a record counts only if the file still has that version. Whatever a person or another program has changed
since the job's processes ended therefore stays.

An agent that was lost has not seen the last writes of its script. A file that the script was writing may have grown
until shortly after the journal's own time, which is from the same file system's clock.
"""

from collections.abc import Iterable, Set

from ciuic_agent.saves.disk import Disk, FileRecord
from ciuic_agent.saves.patterns import find_container, is_pointer
from ciuic_agent.saves.restore.file_policy import Evidence
from ciuic_agent.saves.watch.tracker import Tracker
from ciuic_store.parts import FileRole, FileVersion, read_version

LAST_WRITES_NS = 2 * 10**9
MAX_POINTER_BYTES = 256

# --- While the script runs ---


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


# --- At a restart ---


def settle_records(disk: Disk, restored: Iterable[str]) -> None:
    """Bring the records up to date once the directories are prepared. The restore has written the `restored` paths."""
    records = {}
    for path in disk.journal.files:
        if (version := read_version(path)) and (evidence := find_evidence(disk, path, version)):
            records[path] = FileRecord(version, evidence)
    for path in filter(disk.is_persistent, restored):
        if version := read_version(path):
            records[path] = FileRecord(version, Evidence.WRITTEN)
    disk.journal.files = records
    disk.journal.has_ended = True


def find_evidence(disk: Disk, path: str, version: FileVersion) -> Evidence:
    """Return what is known about the version that a file has now. No rank may be running."""
    if not disk.is_persistent(path):
        return Evidence.WRITTEN if path in disk.owned else Evidence.NONE
    record = disk.journal.files.get(path)
    if record is None or _has_changed_since(disk, path, record, version):
        return Evidence.NONE
    return record.evidence


def find_unfinished_files(disk: Disk, saves: Iterable[str]) -> dict[str, Evidence] | None:
    """Return the job's files in the unfinished saves, or None if a person has changed one since.

    A directory stands for all of its files if they have the same evidence, because all pods get the result.
    """
    found: dict[str, Evidence] = {}
    for save in saves:
        files = {}
        for path, version in disk.list_below(save).items():
            record = disk.journal.files.get(path)
            if record is None and _is_last_write(disk, path, version):
                files[path] = Evidence.WRITTEN if save in disk.journal.torn else Evidence.SAVED
            elif record is None and version.modified_ns <= disk.journal_ns:
                files[path] = Evidence.NONE
            elif record is None or (record.evidence and _has_changed_since(disk, path, record, version)):
                return None
            else:
                files[path] = record.evidence
        levels = set(files.values())
        if len(levels) <= 1:
            files = {save: max(levels, default=Evidence.WRITTEN)}
        found |= {path: evidence for path, evidence in files.items() if evidence is not Evidence.NONE}
    return found


def _has_changed_since(disk: Disk, path: str, record: FileRecord, version: FileVersion) -> bool:
    if version == record.version:
        return False
    may_have_grown = record.evidence is not Evidence.NONE and version.modified_ns >= record.version.modified_ns
    return not may_have_grown or not _may_precede_loss(disk, path, version)


def _is_last_write(disk: Disk, path: str, version: FileVersion) -> bool:
    """Return whether a file of an unfinished save has appeared between the last scan and the loss of the agent."""
    return version.modified_ns >= disk.journal_ns - LAST_WRITES_NS and _may_precede_loss(disk, path, version)


def _may_precede_loss(disk: Disk, path: str, version: FileVersion) -> bool:
    if disk.journal.has_ended:
        return False
    return not disk.is_persistent(path) or version.modified_ns <= disk.journal_ns + LAST_WRITES_NS
