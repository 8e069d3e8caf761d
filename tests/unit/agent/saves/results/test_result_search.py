"""Tests which files outside a job's directories count as its results."""

import os
import string
import sys

import pytest

from ciuic_agent.saves import exclusions
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.periods import MAX_EARLY_BYTES, Period, PeriodLog
from ciuic_agent.saves.results import search, upload
from ciuic_agent.saves.results.search import EarlyFiles, Place, Saves, Search, select_files
from ciuic_agent.saves.results.upload import ResultUpload, inherit_files
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.omissions import Cause, Omissions
from ciuic_store.parts import Extent, FileEntry, FileVersion
from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config
from tests.support.checkpoint_files import write_file
from tests.support.stored_versions import store_results

TOKEN = f"hf_{string.ascii_letters[:34]}"
CORE_DUMP = b"\x7fELF\x02\x01" + bytes(10) + b"\x04\0"
ALL_EARLY = [Period(1, 0, sys.maxsize)]
WORK = Place("/work", is_shared=True)


def select(directory, *places, periods=(Period(1, 0),), **options):  # noqa: B008
    search = Search([Place(str(directory)), *places], periods, {f"{directory}/covered"}, **options)
    selected = select_files(search.find_files(), search.saves)
    omitted = {
        os.path.relpath(name, directory): item.reason for item in selected.omitted.list_all() for name in item.names
    }
    return [os.path.relpath(path, directory) for path in selected.files], omitted


def judge(places, later, sizes):
    early, omitted = EarlyFiles(places), Omissions()
    early.note_later_file(later)
    for path, size_bytes in sizes.items():
        early.add(path, size_bytes)
    return early.select(omitted), omitted.list_all()


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ("/work/out/final/model.pt", {"/work/out/vocab.json", "/work/out/tokenizer/merges.txt"}),
        ("/work/model.pt", {"/work/config.json"}),
        ("/named/a/model.pt", {"/named/b/labels.txt"}),
        ("/elsewhere/model.pt", set()),
    ],
)
def test_early_files_count_if_their_top_directory_gets_a_later_one(later, expected):
    names = ("config.json", "data/train.csv", "out/vocab.json", "out/tokenizer/merges.txt")
    sizes = dict.fromkeys([*(f"/work/{name}" for name in names), "/named/b/labels.txt"], 10)
    results, [omission] = judge([WORK, Place("/named"), Place("/work/out/tokenizer")], later, sizes)
    assert results == expected
    assert "/work/data/train.csv" in omission.names and omission.count == len(sizes) - len(expected)


@pytest.mark.parametrize("top", ["/work", "/work/out"])
@pytest.mark.parametrize(
    "names",
    [
        ["train.json"],
        [f"shard-{number}.json" for number in range(20)],
        [f"{letter}.tar" for letter in string.ascii_letters],
        [f"data/{letter}.{letter}" for letter in string.ascii_letters],
        [f"{letter}/image.jpg" for letter in string.ascii_letters],
    ],
)
def test_a_large_download_is_data_however_it_is_split(top, names):
    sizes = {f"{top}/{name}": 2 * 10**9 // len(names) for name in names} | {f"{top}/config.json": 10}
    results, [omission] = judge([WORK], f"{top}/last.pt", sizes)
    assert results == {f"{top}/config.json"}
    assert omission.count == len(names) and omission.is_expected


def test_a_covered_later_file_makes_the_small_early_files_results(tmp_path):
    for name in ("vocab.json", ".netrc", "data/a.json", "data/b"):
        write_file(tmp_path / name, "text")
    os.truncate(tmp_path / "data/b", MAX_EARLY_BYTES)
    assert select(tmp_path, periods=ALL_EARLY)[0] == []
    files, omitted = select(tmp_path, periods=ALL_EARLY, later_files=[f"{tmp_path}/covered/last.pt"])
    assert (files, omitted) == (["vocab.json"], {"data": Cause.DATA, ".netrc": Cause.DATA})


def test_output_directories_are_searched_but_not_the_subdirectories_of_tmp(tmp_path):
    upload = ResultUpload(agent_config(working_directory="/"), None, PeriodLog(tmp_path / "periods"), ())
    places = upload._list_places({"/tmp", str(tmp_path)}, Saves())
    assert set(places) == {Place("/tmp", is_recursive=False, is_shared=True), Place(str(tmp_path))}


def test_a_file_in_several_places_counts_once(tmp_path):
    for name in ("out/.env", "out/logs/loss.csv"):
        write_file(tmp_path / name, "text")
    places = Place(str(tmp_path)), Place(f"{tmp_path}/out", is_recursive=False), Place(f"{tmp_path}/out/.env")
    found = Search(places, [Period(1, 0)]).find_files()
    assert list(found.files) == [f"{tmp_path}/out/logs/loss.csv"] and found.omitted.count_unexpected() == 1


def test_the_search_gives_way_within_a_large_directory(tmp_path):
    for number in range(300):
        (tmp_path / str(number)).touch()
    answers = iter([True, False])
    with pytest.raises(TransferCanceledError):
        select(tmp_path, is_needed=lambda: next(answers))


def test_paths_are_found_in_options_variables_and_shell_text(tmp_path, monkeypatch):
    names = ("plain", "option", "shell", "with space", "variable", "kubernetes")
    for name in (*names, "other"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("BASE", str(tmp_path))
    shell = f"train --out={tmp_path}/shell; cp x '{tmp_path}/with space' >$BASE/variable"
    command = ("plain", f"--out={tmp_path}/option", shell, "$(BASE)/kubernetes", "x" * 5000, "absent")
    named = set(filter(os.path.exists, list_named_paths(command, str(tmp_path))))
    assert named == {str(tmp_path / name) for name in names}


def test_known_names_dumps_and_caches_are_left_out_but_no_file_for_its_content(tmp_path):
    skipped = (".cache/a", "venv/pyvenv.cfg", "conda/conda-meta/x", "pkg/__pycache__/a", "covered/a", "data/a")
    for name in (*skipped, "run/test.json", ".netrc", ".hydra/config.yaml"):
        write_file(tmp_path / name, TOKEN)
    (tmp_path / "core.41").write_bytes(CORE_DUMP)
    (tmp_path / "latest").symlink_to("run")
    (tmp_path / "outside").symlink_to("/etc/passwd")
    os.mkfifo(tmp_path / "pipe")
    files, omitted = select(tmp_path, excluded=["data"])
    assert files == ["run/test.json", "latest"]
    assert omitted == {
        ".netrc": Cause.CREDENTIAL_NAME,
        "core.41": Cause.CORE_DUMP,
        ".hydra": Cause.HIDDEN,
        "outside": Cause.LINK,
    }


def test_a_core_dump_is_known_by_its_name_and_its_header(tmp_path):
    dumps = ("core", "core-python-7", "python.core")
    for name in dumps:
        (tmp_path / name).write_bytes(CORE_DUMP)
    write_file(tmp_path / "core.py", "text")
    os.mkfifo(tmp_path / "core.1")
    names = (*dumps, "core.py", "core.1", "core.absent")
    assert tuple(name for name in names if exclusions.is_secret_file(f"{tmp_path}/{name}")) == dumps


def test_a_named_path_counts_unless_it_is_in_a_cache_or_an_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    write_file(tmp_path / "venv/pyvenv.cfg", "text")
    names = (".cache/data", "hf", "hf/hub", "venv/bin", ".out", "out")
    assert [name for name in names if not exclusions.is_within_tool_directory(f"{tmp_path}/{name}")] == [
        ".out",
        "out",
    ]


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 3), ("MAX_BYTES", 12)])
def test_a_model_and_its_settings_come_first_within_the_limits(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(search, limit, value)
    monkeypatch.setattr(search, "MAX_CROWD", 2)
    samples = [f"samples/{number}.png" for number in range(3)]
    for name in ("final/config.json", "final/model.safetensors", "score.json", *samples):
        write_file(tmp_path / name, "text")
    files, omitted = select(tmp_path)
    assert files == ["final/model.safetensors", "final/config.json", "score.json"]
    assert omitted == dict.fromkeys(samples, Cause.LIMIT)


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_BYTES", "MAX_SEARCHED_ENTRIES"])
def test_no_limit_applies_to_a_reported_save_and_its_shards(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(search, limit, 0)
    saved = {"final/model-1-of-2.safetensors", "final/model-2-of-2.safetensors", "a/state/rank/0.distcp"}
    for name in (*saved, "other.bin"):
        write_file(tmp_path / name, "text")
    saves = Saves([f"{tmp_path}/final/model-1-of-2.safetensors", f"{tmp_path}/a/state"])
    files, omitted = select(tmp_path, *map(Place, saves.paths), Place(f"{tmp_path}/final", False), saves=saves)
    assert set(files) == saved and set(omitted.values()) <= {Cause.LIMIT, Cause.SEARCH_LIMIT} and omitted


def stored(attempt, size_bytes=1):
    extent = Extent(f"0/0.a{attempt}.job.result_0", 0, size_bytes)
    return FileEntry(FileVersion(size_bytes, attempt), crc32s=(attempt,), extents=(extent,))


def test_an_earlier_version_is_kept_under_its_attempt_unless_it_is_a_model_or_equal():
    earlier = {"logs/loss.csv": stored(2), "logs/attempt-1/loss.csv": stored(1), "/x/a": stored(1)}
    earlier |= {"model.pt": stored(2), "same": stored(2)}
    own = dict.fromkeys(["logs/loss.csv", "model.pt", "/x/a", "/x/attempt-1/a"], stored(3)) | {"same": stored(2)}
    files, excess = inherit_files(earlier, own)
    assert not excess
    assert {name: entry.crc32s for name, entry in files.items()} == {
        "logs/attempt-1/loss.csv": (1,),
        "logs/attempt-2/loss.csv": (2,),
        "/x/attempt-1/attempt-1/a": (1,),
    }


def test_an_earlier_file_without_its_chunk_is_named(tmp_path):
    store = DirectoryStore(StoreConfig(bucket="", prefix="run", directory=str(tmp_path)))
    run = CheckpointRepository(store, "run", compatibility_key="", job_uid="job")
    store_results(run, {"/work/log": b"1"})
    run.chunks.delete_chunks(run.chunks.list_chunks())
    upload = ResultUpload(agent_config(), run, PeriodLog(tmp_path / "periods"), ())
    files, [omission] = upload._read_earlier(run.updates.find_results(range(2))[0])
    assert not files and (omission.reason, omission.names) == (Cause.DAMAGED, ("/work/log",))


def test_the_oldest_inherited_files_exceed_the_limit_but_no_model(monkeypatch):
    monkeypatch.setattr(upload, "MAX_BYTES", 1)
    files, excess = inherit_files({"old": stored(1), "new": stored(2), "model.pt": stored(1, 100)}, {})
    assert (list(files), excess) == (["model.pt", "new"], ["old"])
