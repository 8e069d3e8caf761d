"""Tests which files outside a job's directories count as its results."""

import os
import pickle
import string

import pytest

from ciuic_agent.saves import result_filter, result_search
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.periods import Period
from ciuic_agent.saves.result_search import Place, is_result_time, search_places, select_files
from ciuic_store.credential_files import MAX_SEARCH_BYTES
from tests.support.checkpoint_files import write_file

TOKEN = f"hf_{string.ascii_letters[:34]}"


def select(directory, excluded=()):
    found = search_places([Place(str(directory))], [Period(1, 0)], lambda path: path.endswith("covered"), excluded)
    selected = select_files(found)
    return [os.path.relpath(path, directory) for path in selected.files], selected.omitted


def test_only_files_since_the_first_step_of_their_attempt_count():
    periods = [Period(1, 10), Period(2, 20, 25), Period(3, 30, 35), Period(4, 40)]
    times = (5, 15, 22, 27, 32, 37, 42)
    assert [time for time in times if is_result_time(time, periods)] == [27, 37, 42]
    assert [time for time in times if is_result_time(time, [Period(1, 10), Period(2, 30)])] == list(times[1:])


def test_paths_are_found_in_options_variables_and_shell_text(tmp_path, monkeypatch):
    names = ("plain", "option", "shell", "with space", "variable", "kubernetes")
    for name in (*names, "other"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("BASE", str(tmp_path))
    shell = f"train --out={tmp_path}/shell; cp x '{tmp_path}/with space' >$BASE/variable"
    command = ("plain", f"--out={tmp_path}/option", shell, "$(BASE)/kubernetes", "x" * 5000, "absent")
    named = set(filter(os.path.exists, list_named_paths(command, str(tmp_path))))
    assert named == {str(tmp_path / name) for name in names}


def test_credentials_caches_and_environments_are_left_out(tmp_path):
    skipped = (".cache/a", "venv/pyvenv.cfg", "conda/conda-meta/x", "pkg/__pycache__/a", "covered/a", "data/a")
    for name in (*skipped, "run/test.json", ".netrc"):
        write_file(tmp_path / name, "text")
    write_file(tmp_path / "args.json", TOKEN)
    write_file(tmp_path / "long.log", " " * (2 * MAX_SEARCH_BYTES - 10) + TOKEN)
    (tmp_path / "latest").symlink_to("run")
    (tmp_path / "outside").symlink_to("/etc/passwd")
    os.mkfifo(tmp_path / "pipe")
    files, omitted = select(tmp_path, excluded=["data"])
    assert files == ["run/test.json", "latest"]
    assert omitted == {str(tmp_path / name): "it holds a credential" for name in (".netrc", "args.json", "long.log")}


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("token", [TOKEN, f"sk-{string.ascii_letters[:48]}", "a-key-of-this-pod"])
def test_pickled_arguments_with_a_token_are_left_out(tmp_path, monkeypatch, protocol, token):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a-key-of-this-pod")
    monkeypatch.setenv("PAD_TOKEN", "<|endoftext|>")
    for name, value in ("secret.bin", token), ("plain.bin", "<|endoftext|>"):
        (tmp_path / name).write_bytes(pickle.dumps({"hub_token": value, "steps": 0}, protocol))
    assert select(tmp_path) == (["plain.bin"], {str(tmp_path / "secret.bin"): "it holds a credential"})


def test_a_named_path_counts_unless_it_is_in_a_cache_or_an_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    write_file(tmp_path / "venv/pyvenv.cfg", "text")
    names = (".cache/data", "hf", "hf/hub", "venv/bin", ".out", "out")
    assert [name for name in names if not result_filter.is_within_tool_directory(f"{tmp_path}/{name}")] == [
        ".out",
        "out",
    ]


@pytest.mark.parametrize(("limit", "value"), [("MAX_FILES", 3), ("MAX_BYTES", 12)])
def test_a_model_and_its_settings_come_first_within_the_limits(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(result_search, limit, value)
    monkeypatch.setattr(result_search, "MAX_CROWD", 2)
    samples = [f"samples/{number}.png" for number in range(3)]
    for name in ("final/config.json", "final/model.safetensors", "score.json", *samples):
        write_file(tmp_path / name, "text")
    files, omitted = select(tmp_path)
    assert files == ["final/model.safetensors", "final/config.json", "score.json"]
    assert omitted.keys() == {str(tmp_path / name) for name in samples}
