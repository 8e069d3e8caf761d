"""Tests that downloads, forks and published results all have the newest version of a script's directories."""

import io
import json
import os
import pickle
import string
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store import results
from ciuic_store.__main__ import main
from ciuic_store.backends.base import StoreFullError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.omissions import MAX_NAMES, Cause, Omission
from ciuic_store.parts import NO_CHECKPOINT, SaveKind, SaveRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.layout import RESULTS_LISTING
from ciuic_store.results import Publisher, Selection
from ciuic_store.selection import ExportError, list_current_checkpoints
from ciuic_store.versions import open_newest_version
from tests.support.checkpoint_files import read_tree
from tests.support.processes.runs import owner
from tests.support.stored_versions import Files, read_newest_files, store_checkpoint, store_results, store_update


def open_store(base: Path) -> DirectoryStore:
    return DirectoryStore(StoreConfig(bucket="store", prefix="run", directory=str(base), concurrency=1))


def open_run(base: Path, name: str = "run", uid: str = "job") -> CheckpointRepository:
    return CheckpointRepository(open_store(base), name, compatibility_key="", job_uid=uid)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CheckpointRepository:
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    return open_run(tmp_path)


def test_results_get_the_names_that_the_directories_leave_free(run: CheckpointRepository) -> None:
    store_update(run, {"score": b"own", "logs/a": b"a"})
    files = {"/work/score": b"1", "/work/logs": b"2", "/work/run/final": b"3", "/out/beside": b"4", "/else/x": b"5"}
    store_results(run, files | {"/work/best": "/work/run/final"})
    assert read_newest_files(run) == {
        "score": b"own",
        "logs/a": b"a",
        "work/score": b"1",
        "work/logs": b"2",
        "run/final": b"3",
        "beside": b"4",
        "else/x": b"5",
        "best": "run/final",
    }
    assert run.updates.open_update(0, NO_CHECKPOINT, 0, lambda: True).part.files.keys() == {"score", "logs/a"}


def test_results_of_several_pods_with_one_path_are_all_kept_except_outdated_models(run: CheckpointRepository) -> None:
    store_results(run, {"/work/m.pt": b"old", "/work/early": b"early", "/work/log": b"0"}, attempt=1, slot=0)
    store_results(run, {"/work/m.pt": b"new", "/work/same": b"=", "/work/log": b"1"}, attempt=2, slot=1)
    store_results(run, {"/work/same": b"=", "/work/log": b"2"}, attempt=2, slot=2)
    store_results(run, {"/work/early": b"3", "/work/log": b"3"}, attempt=1, slot=3)
    expected = {"m.pt": b"new", "early": b"early", "same": b"=", "log": b"1", "pod-2/log": b"2"}
    expected |= {"attempt-1/log": b"0", "pod-3/attempt-1/log": b"3", "pod-3/early": b"3"}
    assert read_newest_files(run) == expected
    run.archive.put_run_start(3)
    assert read_newest_files(run) == {}
    assert read_newest_files(run, attempt=2) == expected


def test_each_pod_gives_what_is_newest(run: CheckpointRepository) -> None:
    assert read_newest_files(run) == {}
    store_update(run, {"early": b"0"}, slot=2, nodes=4, is_final=False)
    assert read_newest_files(run) == {"early": b"0"}
    store_checkpoint(run, 10, *({f"rank-{slot}": b"10", "deleted": b""} for slot in range(4)))
    store_checkpoint(run, 15, {"automatic": b""}, is_automatic=True)
    store_update(run, {"rank-0": b"update"}, step=10, nodes=4, is_final=False)
    store_update(run, {"rank-1": b"update"}, slot=1, step=10, nodes=4, is_final=False)
    store_update(run, {"rank-1": b"final, not committed"}, slot=1, step=20, nodes=4)
    store_update(run, {"rank-3": b"not committed"}, slot=3, step=20, nodes=4, is_final=False)
    expected = {"rank-0": b"update", "rank-1": b"final, not committed", "rank-2": b"10", "rank-3": b"10"}
    assert read_newest_files(run) == {**expected, "deleted": b""}
    store_checkpoint(run, 30, {"rank-0": b"30"}, {"rank-1": b"30"}, attempt=2)
    assert read_newest_files(run) == {"rank-0": b"30", "rank-1": b"30"}
    store_update(run, {"alone": b""}, attempt=3, step=40)
    assert read_newest_files(run) == {"alone": b""}


def test_earlier_run_is_read_only_on_request(run: CheckpointRepository) -> None:
    store_checkpoint(run, 10, {"model": b"old"})
    store_update(run, {"model": b"first"}, attempt=2, step=20)
    run.archive.put_run_start(3)
    assert read_newest_files(run) == {}
    store_update(run, {"model": b"second"}, attempt=3)
    assert (read_newest_files(run), read_newest_files(run, 1)) == ({"model": b"second"}, {"model": b"first"})


@pytest.mark.parametrize("index", [b"{", b'{"files": {"../x": {}}}', None])
def test_damaged_final_update_gives_way_and_is_named(
    run: CheckpointRepository, tmp_path: Path, index: bytes | None
) -> None:
    store_update(run, {"model": b"final"})
    if index is None:
        run.chunks.delete_chunks(run.chunks.list_chunks())
    else:
        (tmp_path / "run/mirror/1.job/0.final.json").write_bytes(index)
    store_update(run, {"model": b"earlier"}, is_final=False)
    assert read_newest_files(run) == {"model": b"earlier"}
    assert "pod 0 is damaged" in open_newest_version(run).problems[0]
    with pytest.raises(ExportError, match="damaged"):
        publish(tmp_path)


def test_names_are_short_and_only_differing_files_are_apart(run: CheckpointRepository) -> None:
    common: Files = {"/workspace/config": b"same", "latest": "/out/step-5", "a/up": "../latest", "/other/x": b"x"}
    first = {"/workspace/log": b"0", "log": b"in root", "/workspace/pod-1/log": b"own", "step-5/0": b"0"}
    store_update(run, {**common, **first}, nodes=2, workspace="/workspace")
    store_update(run, {**common, "/workspace/log": b"1", "step-5/1": b"1"}, slot=1, nodes=2, workspace="/workspace")
    assert read_newest_files(run) == {
        "config": b"same",
        "latest": "step-5",
        "a/up": "../latest",
        "other/x": b"x",
        "log": b"0",
        "out/log": b"in root",
        "pod-1/log": b"own",
        "pod-1/pod-1/log": b"1",
        "step-5/0": b"0",
        "step-5/1": b"1",
    }


def test_stages_keep_their_directories(run: CheckpointRepository) -> None:
    directories = dict.fromkeys(["/out/sft", "/out/dpo"], "")
    store_update(run, {"/out/sft/model": b"1", "model": b"2"}, root="/out/dpo", signed_directories=directories)
    assert read_newest_files(run) == {"sft/model": b"1", "dpo/model": b"2"}


def test_shared_volume_has_one_file_of_each_name(run: CheckpointRepository) -> None:
    for slot in (0, 1):
        files = {"log": bytes([slot]), "/workspace/own": bytes([slot])}
        store_update(run, files, slot=slot, nodes=2, slots=(0, 1), workspace="/workspace")
    version = open_newest_version(run)
    times = [version.parts[slot].part.files["log"].version.modified_ns for slot in (0, 1)]
    newest = times.index(max(times))
    assert read_newest_files(run) == {"log": bytes([newest]), "own": b"\0", "pod-1/own": b"\1"}


@pytest.mark.parametrize("step", [0, 10])
@pytest.mark.parametrize("has_automatic_save", [False, True])
def test_pods_of_a_fork_find_the_updates(
    run: CheckpointRepository, tmp_path: Path, step: int, has_automatic_save: bool
) -> None:
    if step:
        store_checkpoint(run, step, {"save": b"0"}, {"save": b"1"})
    if has_automatic_save:
        store_checkpoint(run, 15, {"automatic": b"0"}, {"automatic": b"1"}, is_automatic=True)
    token = "10.a1" if step else NO_CHECKPOINT
    for slot in (0, 1):
        store_update(run, {"log": b"pod %d" % slot}, attempt=7, slot=slot, step=step, nodes=2, token=token)
    main(["fork", str(tmp_path / "run"), str(tmp_path / "fork")])
    fork = open_run(tmp_path, "fork", "new")
    assert list_current_checkpoints(fork) == list_current_checkpoints(run)
    # Otherwise the job fails: CheckpointsLost.
    assert bool(fork.attempts.list_attempts()) == bool(fork.catalog.list_checkpoints())
    assert fork.claims.claim(owner(fork.catalog.highest_attempt() + 1, "new"), "") is None
    for slot in (0, 1):
        update = fork.updates.open_update(slot, token, 0, lambda: True)
        assert update is not None and b"".join(update.read_file("log")) == b"pod %d" % slot
    assert read_newest_files(fork) == read_newest_files(run)
    assert not any(".a7." in chunk for chunk in fork.chunks.list_chunks())


def test_fork_of_a_step_has_no_later_files(run: CheckpointRepository, tmp_path: Path) -> None:
    store_update(run, {"stale": b"x"})
    main(["fork", str(tmp_path / "run"), str(tmp_path / "fork")])
    store_checkpoint(run, 10, {"save": b"10"})
    store_update(run, {"later": b""}, step=10)
    main(["fork", str(tmp_path / "run"), str(tmp_path / "fork"), "--checkpoint=10"])
    fork = open_run(tmp_path, "fork")
    assert read_newest_files(fork) == {"save": b"10"} and not fork.updates.list_updates()


def publish(base: Path, on_progress: Callable[[], None] = lambda: None) -> Selection:
    return Publisher(open_run(base), open_store(base), "run", "job", on_progress).publish()


def read_results(base: Path) -> dict[str, bytes]:
    files = dict(read_tree(base / "run/results"))
    assert json.loads(files.pop(RESULTS_LISTING))["files"].items() <= {(name, len(files[name])) for name in files}
    return files


def read_listing(base: Path) -> dict:
    return json.loads((base / "run/results" / RESULTS_LISTING).read_text())


def read_omitted(base: Path) -> dict[str, set[str]]:
    return {omission["reason"]: set(omission["names"]) for omission in read_listing(base)["omitted"]}


def list_saves(*oldest_first: str) -> dict[str, SaveRecord]:
    return {name: SaveRecord(SaveKind.DECLARED, CheckpointId(step, 1), 0) for step, name in enumerate(oldest_first)}


@pytest.mark.parametrize("max_save_bytes", [2, 1])
def test_results_have_no_older_numbered_save(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_save_bytes: int
) -> None:
    monkeypatch.setattr(results, "MAX_SAVE_BYTES", max_save_bytes)
    saves = list_saves("step-1", "step-2", "step-3")
    others = {"step-20.txt": b"", "final/model": os.urandom(2**20 + 1)}
    files: Files = {
        "step-1": b"1",
        "step-2/a/b": b"2",
        "step-3/a": b"33",
        "best": "final/model",
        "out": "/etc/passwd",
    }
    store_update(run, {**files, **others}, saves=saves, name="step-3")
    selection = publish(tmp_path)
    expected = {**others, "best": others["final/model"]}
    if max_save_bytes == 2:
        expected["step-3/a"] = b"33"
    assert read_results(tmp_path) == expected
    assert selection.omitted_save_bytes == (0 if max_save_bytes == 2 else 2)
    large = {} if max_save_bytes == 2 else {Cause.LARGE_SAVE: {"step-3/a"}}
    assert read_omitted(tmp_path) == {Cause.OLDER_SAVE: {"step-1", "step-2/a/b"}, **large}
    assert read_listing(tmp_path)["omittedFiles"] == 0


def test_results_have_the_best_save(run: CheckpointRepository, tmp_path: Path) -> None:
    saves = list_saves("best.pt", "step-1", "step-2", "step-3", "step-4", "step-5")
    models = {f"step-{step}/model": b"m" for step in (2, 3, 4, 5)}
    files: Files = {"best.pt": b"0", "step-1": b"1", "linked": "step-1", "folder": "step-2", **models}
    store_update(run, files, saves=saves, name="step-5", kept=("step-3",))
    publish(tmp_path)
    assert read_results(tmp_path).keys() == files.keys() - {"folder", "step-4/model"}


def test_results_have_no_repository_environment_or_credential(run: CheckpointRepository, tmp_path: Path) -> None:
    token = b"hf_" + string.ascii_letters[:34].encode()
    secrets = {".env": b"A=1", "home/.ssh/config": b"", "train.log": token, "long.log": token.ljust(2**21)}
    tools = {"lib/.git/config": b"", "env/pyvenv.cfg": b"", "env/bin/pip": b"", "c/conda-meta/history": b"", "c/a": b""}
    safe = {"lib/model.py": b"code", "model.bin": (b"\0" + token).ljust(2**21)}
    store_update(run, {**secrets, **tools, **safe, "alias": ".env", "other-alias": "train.log"})
    publish(tmp_path)
    assert read_omitted(tmp_path) == {Cause.CREDENTIAL: {*secrets, "other-alias"}, Cause.TOOL: set(tools)}
    assert read_results(tmp_path) == safe


@pytest.mark.parametrize("weight_bytes", [10, 2**21])
def test_results_have_no_core_dump_and_no_pickle_or_text_with_a_secret(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, weight_bytes: int
) -> None:
    monkeypatch.setattr(results, "list_secrets", lambda: {"a-key-of-this-pod", "123456"})

    def serialize(stem: str, value: str) -> dict[str, bytes]:
        state = {"hub_token": value, "weights": bytes(weight_bytes)}
        archive = io.BytesIO()
        with zipfile.ZipFile(archive, "w") as file:
            file.writestr("archive/data.pkl", pickle.dumps(state, 2))
        text = f"key: {value}".ljust(weight_bytes).encode()
        return {f"{stem}.bin": archive.getvalue(), f"{stem}.pkl": pickle.dumps(state, 4), f"{stem}.yaml": text}

    def build_elf(kind: bytes) -> bytes:
        return b"\x7fELF\x02\x01" + bytes(10) + kind + bytes(weight_bytes)

    private = serialize("token", f"hf_{string.ascii_letters[:34]}") | serialize("value", "a-key-of-this-pod")
    private |= serialize("url", "postgresql://app:Made4Up9@db:5432/runs") | serialize("no-user", "redis://:word@cache")
    private["any-name"] = build_elf(b"\x04\0")
    safe = serialize("short", "123456") | {"kernel.so": build_elf(b"\x03\0")}
    for number, url in enumerate(("s://app:${KEY}@db", "s://app:***@db", "://host:80,a@b.org", "://git@host:22/a")):
        safe |= serialize(f"plain-{number}", f"http{url}")
    store_update(run, private | safe)
    publish(tmp_path)
    assert read_results(tmp_path) == safe
    assert read_omitted(tmp_path) == {Cause.CREDENTIAL: set(private)}
    assert read_newest_files(run) == private | safe


def test_listing_counts_and_names_what_the_pods_have_left_out(run: CheckpointRepository, tmp_path: Path) -> None:
    for slot in (0, 1):
        names = tuple(f"/work/{slot}-{number}" for number in range(MAX_NAMES))
        omitted = Omission(Cause.CROWDED, 500, names), Omission(Cause.DATA, 7, ("/work/data",), is_expected=True)
        store_results(run, {"/work/model": b"m", "/work/.env": b""}, slot=slot, omitted=omitted)
    publish(tmp_path)
    listing = read_listing(tmp_path)
    assert listing["omittedFiles"] == 1001
    summary = [(item["reason"], item["count"], len(item["names"]), item["isExpected"]) for item in listing["omitted"]]
    assert summary == [
        (Cause.CROWDED, 1000, MAX_NAMES, False),
        (Cause.DATA, 14, 1, True),
        (Cause.CREDENTIAL, 1, 1, False),
    ]


def test_results_open_with_a_damaged_or_missing_list_of_omissions(run: CheckpointRepository, tmp_path: Path) -> None:
    store_results(run, {"/work/model": b"m"})
    record = tmp_path / "run/mirror/1.job/0.omitted.json"
    record.write_text('{"own": 1}')
    assert "omitted files cannot be read" in open_newest_version(run).problems[0]
    assert read_newest_files(run) == {"model": b"m"}
    record.unlink()
    assert not open_newest_version(run).problems


def test_results_are_written_before_old_ones_are_deleted_and_never_replaced_with_nothing(
    run: CheckpointRepository, tmp_path: Path
) -> None:
    store_update(run, {"old": b"1"})
    publish(tmp_path)
    store_update(run, {".env": b""}, attempt=2)
    publish(tmp_path)
    assert read_results(tmp_path) == {"old": b"1"}

    def check_results() -> None:
        assert read_tree(tmp_path / "run/results").keys() & {"old", "new"}

    store_update(run, {"new": b"2"}, attempt=3)
    publish(tmp_path, check_results)
    assert read_results(tmp_path) == {"new": b"2"}


def test_later_success_replaces_only_what_was_published_even_after_interruptions(
    run: CheckpointRepository, tmp_path: Path
) -> None:
    run.files.put_file("results/notes", b"mine")
    store_update(run, {"notes": b"script", "model": b"1", "old": b"1"})
    publish(tmp_path)
    assert read_omitted(tmp_path) == {Cause.UNUSABLE_NAME: {"notes"}}
    store_update(run, {"model": b"2", "old/new": b"2"}, attempt=2)
    for writes in range(2, 8):
        remaining = iter(range(writes - 1))

        def fail_later() -> None:
            if next(remaining, None) is None:  # noqa: B023
                raise StoreFullError("full")

        with pytest.raises(StoreFullError):
            publish(tmp_path, fail_later)
        if run.files.find_results():
            assert read_results(tmp_path).keys() in ({"notes", "model", "old"}, {"notes", "model", "old/new"})
        publish(tmp_path)
        assert read_results(tmp_path) == {"notes": b"mine", "model": b"2", "old/new": b"2"}


def test_many_files_take_a_bounded_number_of_requests(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results, "MAX_OBJECTS", 66)
    store_update(run, {f"a/{number:03d}": b"x" for number in range(300)} | {"z/model": b"m", "z/config": b"c"})
    reads = []
    read = DirectoryStore._read_range
    monkeypatch.setattr(DirectoryStore, "_read_range", lambda *arguments: reads.append(1) or read(*arguments))  # type: ignore[func-returns-value]
    assert publish(tmp_path).omitted.count_unexpected() == 236
    assert {"z/model", "z/config"} < read_results(tmp_path).keys() and len(reads) <= 2 * 3


def test_hostile_names_stay_below_the_prefix(run: CheckpointRepository, tmp_path: Path) -> None:
    victim = Path(run.files.put_file("victim", b"kept").replace("pvc://store", str(tmp_path)))
    run.files.put_file(results.RESULTS_RECORD, b'{"names": ["../victim"]}')
    store_update(run, {"a//b": b"", "\x1b": b"", RESULTS_LISTING: b"", "model": b"m"})
    assert publish(tmp_path).omitted.count_unexpected() == 3
    assert read_results(tmp_path) == {"model": b"m"} and victim.exists()


def test_job_that_has_lost_its_run_publishes_nothing(run: CheckpointRepository, tmp_path: Path) -> None:
    store_update(run, {"model": b"m"})
    open_run(tmp_path, uid="other").claims.claim(owner(2, "other"), "")
    with pytest.raises(ExportError, match="taken over"):
        publish(tmp_path)
