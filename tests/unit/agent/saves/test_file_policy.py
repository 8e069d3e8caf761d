"""The table of the cases in which a restart touches a user's file, and the evidence that it needs for each.

`test_ownership.py` plays whole jobs. This module checks each rule and each boundary alone.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves.disk import Disk, FileRecord, find_state_dir
from ciuic_agent.saves.evidence import (
    LAST_WRITES_NS,
    MAX_POINTER_BYTES,
    find_evidence,
    find_unfinished_files,
    settle_records,
)
from ciuic_agent.saves.file_policy import (
    Action,
    Evidence,
    File,
    Restart,
    decide,
    follows_deletion,
    list_expired_moves,
)
from ciuic_agent.saves.patterns import Declarations
from ciuic_agent.saves.restore.preparer import Leftovers, Preparer, describe_leftovers
from ciuic_agent.saves.watch.records import record_files
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, PinOrders, RetentionPolicy
from ciuic_store.parts import FileRole, FileVersion, SaveKind, SaveRecord, read_version
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree

NONE, SAVED, WRITTEN = Evidence.NONE, Evidence.SAVED, Evidence.WRITTEN
MOVE, REPLACE, DELETE = Action.MOVE, Action.REPLACE, Action.DELETE
PLAIN = Restart()
BACK = Restart(goes_back=True, undoes_finished_save=True)
LOST = Restart(has_lost_other_disk=True, undoes_finished_save=True)
TORN = Restart(undoes_unfinished_save=True)
NEW = Restart(is_new_disk=True)
JOURNAL_NS = 1000 * 10**9
SMALL = FileVersion(MAX_POINTER_BYTES, 1)
LARGE = FileVersion(MAX_POINTER_BYTES + 1, 1)


@pytest.mark.parametrize(
    ("facts", "restart", "action", "on_lasting_disk", "on_own_disk"),
    [
        ({"is_in_unfinished_save": True}, TORN, MOVE, SAVED, SAVED),
        ({"is_in_later_save": True}, BACK, MOVE, SAVED, SAVED),
        ({"role": FileRole.SAVE}, BACK, REPLACE, SAVED, SAVED),
        ({"role": FileRole.OLDER_SAVE}, BACK, REPLACE, SAVED, SAVED),
        ({"is_in_later_save": True}, LOST, MOVE, WRITTEN, WRITTEN),
        ({"role": FileRole.SAVE}, LOST, REPLACE, WRITTEN, WRITTEN),
        ({"is_pointer": True}, TORN, MOVE, SAVED, SAVED),
        ({"is_pointer": True, "role": FileRole.OTHER}, BACK, REPLACE, SAVED, SAVED),
        ({"role": FileRole.AUXILIARY}, BACK, REPLACE, None, WRITTEN),
        ({"is_in_unused_directory": True}, PLAIN, MOVE, None, WRITTEN),
        ({"is_copy": True}, PLAIN, DELETE, NONE, NONE),
        ({"is_of_other_pod": True, "role": FileRole.SAVE}, PLAIN, REPLACE, WRITTEN, NONE),
        ({"is_of_other_pod": True, "role": FileRole.AUXILIARY}, PLAIN, REPLACE, WRITTEN, NONE),
        ({"is_of_other_pod": True, "role": FileRole.OTHER, "is_pointer": True}, PLAIN, REPLACE, WRITTEN, NONE),
        ({"role": FileRole.OTHER}, NEW, REPLACE, WRITTEN, NONE),
        ({"is_deleted_input": True}, NEW, DELETE, WRITTEN, NONE),
    ],
)
def test_rule_applies_only_with_enough_evidence(
    facts: dict[str, Any],
    restart: Restart,
    action: Action,
    on_lasting_disk: Evidence | None,
    on_own_disk: Evidence | None,
) -> None:
    """The last two parameters are the weakest evidence that is enough, or None if no evidence is."""
    for is_lasting, needed in ((True, on_lasting_disk), (False, on_own_disk)):
        for evidence in Evidence:
            file = File(evidence=evidence, is_on_lasting_disk=is_lasting, **facts)
            decision = decide(file, restart)
            if needed is not None and evidence >= needed:
                assert decision is not None and decision.action is action, file
            else:
                assert decision is None, file
            assert decide(replace(file, is_as_stored=True), restart) is None


@pytest.mark.parametrize(
    ("facts", "restarts"),
    [
        ({}, [PLAIN, BACK, LOST, TORN, NEW]),
        ({"role": FileRole.LOG}, [PLAIN, BACK, LOST, TORN]),
        ({"role": FileRole.OTHER}, [PLAIN, BACK, LOST, TORN]),
        ({"role": FileRole.AUXILIARY}, [PLAIN, TORN]),
        ({"role": FileRole.SAVE}, [PLAIN, TORN]),
        ({"is_in_later_save": True}, [PLAIN, TORN, NEW]),
        ({"is_pointer": True}, [PLAIN, NEW]),
        ({"is_of_other_pod": True, "role": FileRole.LOG}, [PLAIN, BACK]),
        ({"is_deleted_input": True}, [PLAIN, BACK]),
    ],
)
def test_other_files_stay_although_the_job_has_written_them(facts: dict[str, Any], restarts: list[Restart]) -> None:
    for restart in restarts:
        for is_lasting in (False, True):
            assert decide(File(evidence=WRITTEN, is_on_lasting_disk=is_lasting, **facts), restart) is None, restart


def test_deletion_is_followed_only_for_an_unchanged_file_of_the_job() -> None:
    assert [each for each in Evidence if follows_deletion(each, has_changed_since_save=False)] == [WRITTEN]
    assert not any(follows_deletion(each, has_changed_since_save=True) for each in Evidence)


@pytest.mark.parametrize(
    ("highest_steps", "restored_step", "expired"),
    [
        ({}, 0, []),
        ({2: 10, 3: 10}, 10, []),
        ({5: 10, 4: 10, 3: 10, 2: 10}, 5, [2, 3]),
        ({2: 90, 3: 20, 4: 20, 5: 20}, 89, [3]),
        ({2: 90, 3: 20, 4: 20, 5: 20}, 90, [2, 3]),
        ({2: 90, 3: 90, 4: 20, 5: 20}, 10, [2]),
    ],
)
def test_newest_moves_and_the_furthest_one_are_kept(
    highest_steps: dict[int, int], restored_step: int, expired: list[int]
) -> None:
    assert list_expired_moves(highest_steps, restored_step) == expired


def open_disk(tmp_path: Path, *, is_lasting: bool = True, **fields: Any) -> Disk:
    mounts = (str(tmp_path),) if is_lasting else ()
    disk = Disk(
        agent_config(checkpoint_directory=f"{tmp_path}/out", persistent_paths=mounts, **fields), 0, {}, tmp_path
    )
    disk.open(f"{tmp_path}/out")
    disk.journal_ns = JOURNAL_NS
    return disk


def write_file(path: Path, offset_ns: int = 0) -> FileVersion:
    """Write a file whose time is this long after that of the journal."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("data")
    os.utime(path, ns=(JOURNAL_NS + offset_ns,) * 2)
    version = read_version(path)
    assert version is not None
    return version


@pytest.mark.parametrize("recorded", list(Evidence))
@pytest.mark.parametrize(
    ("has_ended", "size_bytes", "offset_ns", "is_kept"),
    [
        (True, 4, 0, True),
        (True, 5, 0, False),
        (True, 4, 1, False),
        (False, 5, 0, True),
        (False, 5, LAST_WRITES_NS, True),
        (False, 5, LAST_WRITES_NS + 1, False),
        (False, 5, -1, False),
    ],
)
def test_evidence_ends_with_a_change_unless_the_lost_agent_has_just_missed_it(
    tmp_path: Path, recorded: Evidence, has_ended: bool, size_bytes: int, offset_ns: int, is_kept: bool
) -> None:
    disk = open_disk(tmp_path)
    path = f"{tmp_path}/out/last.pt"
    disk.journal.files[path] = FileRecord(FileVersion(4, JOURNAL_NS), recorded)
    disk.journal.has_ended = has_ended
    evidence = find_evidence(disk, path, FileVersion(size_bytes, JOURNAL_NS + offset_ns))
    assert evidence is (recorded if is_kept else NONE)


@pytest.mark.parametrize("is_lasting", [False, True])
def test_change_during_the_job_is_evidence_only_on_the_disk_of_the_pod(tmp_path: Path, is_lasting: bool) -> None:
    disk = open_disk(tmp_path, is_lasting=is_lasting)
    disk.owned.add(f"{tmp_path}/out/changed")
    found = [find_evidence(disk, f"{tmp_path}/out/{name}", FileVersion(1, 1)) for name in ("changed", "old")]
    assert found == [NONE if is_lasting else WRITTEN, NONE]


@pytest.mark.parametrize(
    ("has_ended", "is_torn", "offset_ns", "expected"),
    [
        (False, True, -LAST_WRITES_NS, WRITTEN),
        (False, True, LAST_WRITES_NS, WRITTEN),
        (False, False, 0, SAVED),
        (False, True, -LAST_WRITES_NS - 1, NONE),
        (True, True, 0, NONE),
        (True, True, 1, None),
        (False, True, LAST_WRITES_NS + 1, None),
    ],
)
def test_unrecorded_file_in_an_unfinished_save_is_judged_by_its_time(
    tmp_path: Path, has_ended: bool, is_torn: bool, offset_ns: int, expected: Evidence | None
) -> None:
    """With None, a person has changed the save, so all of it stays."""
    disk = open_disk(tmp_path)
    save = tmp_path / "out/step-1"
    write_file(save / "model", offset_ns)
    disk.journal.has_ended = has_ended
    disk.journal.torn = {str(save)} if is_torn else set()
    found = find_unfinished_files(disk, [str(save)])
    if expected is None:
        assert found is None
    else:
        assert found == ({str(save): expected} if expected else {})


@pytest.mark.parametrize("edited", ["ours", "theirs"])
def test_unfinished_save_stays_if_a_person_has_edited_a_file_of_the_job(tmp_path: Path, edited: str) -> None:
    disk = open_disk(tmp_path)
    save = tmp_path / "out/step-1"
    disk.journal.has_ended = True
    for name, evidence in (("ours", WRITTEN), ("theirs", NONE)):
        disk.journal.files[str(save / name)] = FileRecord(write_file(save / name), evidence)
    write_file(save / edited, 1)
    expected = None if edited == "ours" else {str(save / "ours"): WRITTEN}
    assert find_unfinished_files(disk, [str(save)]) == expected


def record(
    disk: Disk,
    name: str,
    version: FileVersion = LARGE,
    role: FileRole | None = None,
    decides_for_volume: bool = True,
    **facts: bool,
) -> Evidence | None:
    """Return the evidence that a scan records for one file. `role` is that of its `LARGE` version in a checkpoint."""
    path = f"{disk.root}/{name}"
    file = Mock(entry=Mock(version=version), is_proven=False, is_log=False, is_volatile=False)
    file.configure_mock(**facts)
    tracker = Mock(files={path: file}, known={} if role is None else {path: Mock(role=role, version=LARGE)})
    record_files(disk, tracker, set(), decides_for_volume=decides_for_volume)
    return disk.journal.files[path].evidence if disk.journal.files else None


@pytest.mark.parametrize(
    ("name", "facts", "expected"),
    [
        ("theirs", {}, None),
        ("result", {"is_proven": True}, None),
        ("latest", {}, SAVED),
        ("latest", {"is_proven": True}, WRITTEN),
        ("latest", {"decides_for_volume": False}, None),
        ("current", {"version": FileVersion(0, 0, "step-10")}, SAVED),
        ("step-10/model", {}, SAVED),
        ("step-10/log", {"is_log": True}, None),
        ("step-30/model", {}, NONE),
        ("step-30/model", {"is_proven": True}, WRITTEN),
        ("step-40/model", {"decides_for_volume": False}, NONE),
        ("step-40/model", {"decides_for_volume": False, "is_proven": True}, WRITTEN),
        ("last.pt", {"role": FileRole.SAVE}, SAVED),
        ("last.pt", {"role": FileRole.SAVE, "version": SMALL}, None),
        ("last.pt", {"role": FileRole.SAVE, "version": SMALL, "is_proven": True}, WRITTEN),
        ("result", {"role": FileRole.OTHER}, None),
        ("step.txt", {"role": FileRole.AUXILIARY, "version": SMALL}, SAVED),
        ("step.txt", {"role": FileRole.AUXILIARY, "version": SMALL, "is_volatile": True}, None),
        ("log", {"role": FileRole.LOG, "version": SMALL}, None),
    ],
)
def test_scan_records_only_what_a_restart_might_undo(
    tmp_path: Path, name: str, facts: dict[str, Any], expected: Evidence | None
) -> None:
    disk = record_saves(open_disk(tmp_path))
    disk.journal.unfinished = {f"{disk.root}/step-40"}
    assert record(disk, name, **facts) is expected


def test_new_container_owns_only_what_has_changed_since_the_job_began(tmp_path: Path) -> None:
    disk = open_disk(tmp_path, is_lasting=False)
    disk.journal.started_ns = JOURNAL_NS
    disk.store_journal()
    write_file(tmp_path / "out/of-the-image", -1)
    write_file(tmp_path / "out/of-the-job")
    assert open_disk(tmp_path, is_lasting=False).owned == {f"{disk.root}/of-the-job"}


def test_restart_keeps_the_evidence_of_unchanged_and_restored_files(tmp_path: Path) -> None:
    disk = open_disk(tmp_path)
    root = tmp_path / "out"
    for name in ("unchanged", "edited", "deleted"):
        disk.journal.files[str(root / name)] = FileRecord(write_file(root / name), SAVED)
    write_file(root / "edited", LAST_WRITES_NS + 1)
    write_file(root / "restored")
    (root / "deleted").unlink()
    settle_records(disk, [str(root / "restored"), str(root / "missing")])
    evidence = {Path(path).name: record.evidence for path, record in disk.journal.files.items()}
    assert evidence == {"unchanged": SAVED, "restored": WRITTEN}
    assert find_evidence(disk, str(root / "restored"), write_file(root / "restored", 1)) is NONE


@pytest.mark.parametrize("project", ["/original", "/copy"])
def test_journal_of_another_project_is_no_evidence(tmp_path: Path, project: str) -> None:
    disk = open_disk(tmp_path, project="/original")
    path = tmp_path / "out/last.pt"
    version = write_file(path)
    disk.journal.files[str(path)] = FileRecord(version, WRITTEN)
    disk.store_journal()
    evidence = find_evidence(open_disk(tmp_path, project=project), str(path), version)
    assert evidence is (WRITTEN if project == "/original" else NONE)


def test_success_deletes_neither_kept_files_nor_those_of_another_job(tmp_path: Path) -> None:
    disk = open_disk(tmp_path)
    state = find_state_dir(disk.root, agent_config().job_uid)
    for name in ("0/held/copy", "12/journal.json", "moved/2/torn", "kept/2/theirs", "../other/moved/2/other"):
        state.mkdir(parents=True, exist_ok=True)
        write_file(state / name)
    write_file(tmp_path / "out/0/model")
    disk.remove_state()
    assert {Path(name).name for name in read_tree(tmp_path)} == {"theirs", "other", "model"}


# --- The facts that a restart collects, and how it carries out the decisions ---


def describe(disk: Disk, checkpoint: CheckpointId | None, **fields: Any) -> Leftovers:
    lineage = (Attempt(attempt=1), Attempt(attempt=2, parent=1, restored=checkpoint))
    directive = Directive(attempt=2, run=True, slot=0, parent=1, lineage=lineage, **fields)
    return describe_leftovers(disk, Declarations(None, "step-*/DONE", disk.journal.roots), directive, checkpoint)


def record_saves(disk: Disk) -> Disk:
    """Record the checkpoints 10 and 20, and a finished save of step 30 that has not become one."""
    journal = disk.journal
    for step in (10, 20):
        journal.newest = CheckpointId(step, 1)
        journal.saves[f"{disk.root}/step-{step}"] = SaveRecord(SaveKind.DECLARED, journal.newest, 0)
    journal.untaken = {f"{disk.root}/step-30"}
    journal.attempt = 1
    return disk


@pytest.mark.parametrize(
    ("checkpoint", "is_refilled", "passed_over", "has_survived"),
    [
        (CheckpointId(20, 1), False, (), True),
        (CheckpointId(10, 1), False, ("step-20", "step-30"), True),
        (CheckpointId(25, 1), False, (), False),
        (None, False, (), True),
        (None, True, ("step-10", "step-20", "step-30"), True),
    ],
)
def test_only_saves_after_the_chosen_checkpoint_are_passed_over(
    tmp_path: Path, checkpoint: CheckpointId | None, is_refilled: bool, passed_over: tuple[str, ...], has_survived: bool
) -> None:
    disk = record_saves(open_disk(tmp_path))
    disk.journal.is_refilled = is_refilled
    found = describe(disk, checkpoint)
    assert (found.passed_over, found.goes_back, found.has_survived) == (passed_over, bool(passed_over), has_survived)


def test_saves_stay_for_a_script_that_has_failed_to_load_them(tmp_path: Path) -> None:
    disk = record_saves(open_disk(tmp_path))
    assert set(describe(disk, None).later) == {"step-10", "step-20", "step-30"}
    assert not describe(disk, None, keep=RetentionPolicy(pins=PinOrders(abandoned=(CheckpointId(20, 1),)))).later


@pytest.mark.parametrize(
    ("checkpoint", "has_save", "is_unused"),
    [(None, False, True), (None, True, False), (CheckpointId(5, 1), False, False)],
)
def test_directory_is_unused_only_without_any_save(
    tmp_path: Path, checkpoint: CheckpointId | None, has_save: bool, is_unused: bool
) -> None:
    disk = open_disk(tmp_path, is_lasting=False)
    disk.journal.unused = {disk.root}
    disk.journal.untaken = {f"{disk.root}/step-5"} if has_save else set()
    assert bool(describe(disk, checkpoint).unused) is is_unused


@pytest.mark.parametrize(
    ("has_ended", "marker_ns", "is_unfinished"), [(False, 1, False), (False, -1, True), (True, 0, True)]
)
def test_save_that_has_ended_after_the_last_scan_is_not_undone(
    tmp_path: Path, has_ended: bool, marker_ns: int, is_unfinished: bool
) -> None:
    disk = open_disk(tmp_path)
    for name, offset_ns in (("model", 0), ("DONE", marker_ns)):
        path = tmp_path / "out/step-1" / name
        disk.journal.files[str(path)] = FileRecord(write_file(path, offset_ns), WRITTEN)
    disk.journal.unfinished = {f"{disk.root}/step-1"}
    disk.journal.has_unfinished_save = True
    disk.journal.has_ended = has_ended
    found = describe(disk, None)
    assert bool(found.unfinished) is found.has_unfinished_save is is_unfinished


def undo(disk: Disk, *, has_lost_other_disk: bool = False, **facts: Any) -> None:
    leftovers = Leftovers(has_survived=True, **facts)
    Preparer(disk, Mock(), 2, None).undo([leftovers], has_lost_other_disk=has_lost_other_disk, has_first_pod=True)


def list_moved(disk: Disk) -> list[str]:
    return sorted(read_tree(find_state_dir(disk.root, agent_config().job_uid)))


@pytest.mark.parametrize(
    ("evidence", "is_torn", "free_bytes", "expected"),
    [
        (WRITTEN, True, 7, []),
        (WRITTEN, True, 8, ["moved/2/last.pt"]),
        (WRITTEN, False, 0, ["moved/2/last.pt"]),
        (SAVED, True, 0, ["kept/2/last.pt"]),
    ],
)
def test_only_a_torn_file_of_the_job_is_deleted_for_lack_of_space(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    evidence: Evidence,
    is_torn: bool,
    free_bytes: int,
    expected: list[str],
) -> None:
    disk = open_disk(tmp_path)
    monkeypatch.setattr(disk, "measure_free_bytes", Mock(return_value=free_bytes))
    write_file(tmp_path / "out/last.pt")
    disk.journal.torn = {f"{disk.root}/last.pt"} if is_torn else set()
    undo(disk, unfinished={"last.pt": evidence})
    assert list_moved(disk) == expected and not list((tmp_path / "out").iterdir())


def test_move_never_overwrites_an_earlier_one(tmp_path: Path) -> None:
    disk = open_disk(tmp_path)
    for _ in range(2):
        write_file(tmp_path / "out/last.pt")
        undo(disk, unfinished={"last.pt": SAVED})
    assert len(list_moved(disk)) == 2


def test_undoing_a_save_does_not_follow_a_link(tmp_path: Path) -> None:
    disk = open_disk(tmp_path)
    write_file(tmp_path / "elsewhere/model")
    (tmp_path / "elsewhere/empty").mkdir()
    (tmp_path / "out/step-1").symlink_to(tmp_path / "elsewhere")
    undo(disk, passed_over=("step-1",), goes_back=True)
    assert {path.name for path in (tmp_path / "out/step-1").iterdir()} == {"model", "empty"}


@pytest.mark.parametrize(
    ("name", "text", "evidence", "is_moved"),
    [
        ("latest", "", SAVED, True),
        ("latest", "anything", WRITTEN, True),
        ("latest", "step-20", SAVED, True),
        ("latest", "step-20", NONE, False),
        ("latest", "step-7", SAVED, False),
        ("other/latest", "", WRITTEN, False),
        ("other/latest", "step-20", SAVED, False),
        ("other/latest", "../step-20", SAVED, True),
        ("notes", "step-20", WRITTEN, False),
    ],
)
def test_pointer_is_moved_only_with_the_save_that_it_belongs_to(
    tmp_path: Path, name: str, text: str, evidence: Evidence, is_moved: bool
) -> None:
    disk = open_disk(tmp_path)
    write_file(tmp_path / "out/step-20/model")
    path = tmp_path / "out" / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    disk.owned.add(str(path))
    disk.journal.files[str(path)] = FileRecord(FileVersion(len(text), path.stat().st_mtime_ns), evidence)
    undo(disk, unfinished={"step-20": WRITTEN}, has_unfinished_save=True)
    assert path.exists() is not is_moved and not (tmp_path / "out/step-20").exists()


def test_older_save_of_an_abandoned_attempt_is_not_passed_over(tmp_path: Path) -> None:
    disk = record_saves(open_disk(tmp_path))
    disk.journal.saves[f"{disk.root}/step-5"] = SaveRecord(SaveKind.DECLARED, CheckpointId(5, 0), 0)
    assert not describe(disk, CheckpointId(20, 1)).goes_back


def test_disk_without_a_journal_is_new(tmp_path: Path) -> None:
    assert not describe(open_disk(tmp_path), None).has_survived


@pytest.mark.parametrize("has_lost_other_disk", [False, True])
def test_finished_save_is_undone_only_if_another_part_of_it_is_lost(tmp_path: Path, has_lost_other_disk: bool) -> None:
    disk = open_disk(tmp_path)
    for name in ("step-10", "step-20", "latest"):
        path = tmp_path / "out" / name
        disk.journal.files[str(path)] = FileRecord(write_file(path), WRITTEN)
        disk.owned.add(str(path))
    undo(disk, later=("step-20",), has_lost_other_disk=has_lost_other_disk)
    assert list_moved(disk) == (["moved/2/latest", "moved/2/step-20"] if has_lost_other_disk else [])


def test_emptying_an_unused_directory_leaves_its_older_files(tmp_path: Path) -> None:
    disk = open_disk(tmp_path, is_lasting=False)
    for name in ("run/logs/events", "run/README", "result"):
        write_file(tmp_path / "out" / name)
    disk.owned = {f"{disk.root}/run/logs/events", f"{disk.root}/result"}
    undo(disk, unused=("run",))
    assert {path.name for path in (tmp_path / "out").rglob("*")} == {"run", "README", "result"}
