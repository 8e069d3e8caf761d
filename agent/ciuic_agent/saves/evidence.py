"""Keeps the evidence that the job has written a file, from one attempt to the next. `file_policy.py` acts on it.

While the script runs, `watch/records.py` records each file that a restart might undo, with its version and its
`Evidence`. At the restart, a record counts only if the file still has that version. Whatever a person or another
program has changed since the job's processes ended therefore stays.

An agent that was lost has not seen the last writes of its script. A file that the script was writing may have grown
until shortly after the journal's own time, which is from the same file system's clock.
"""

from collections.abc import Iterable

from ciuic_agent.saves.disk import Disk, FileRecord
from ciuic_agent.saves.file_policy import Evidence
from ciuic_store.parts import FileVersion, read_version

LAST_WRITES_NS = 2 * 10**9
MAX_POINTER_BYTES = 256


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
