"""Tests which paths a command names, and which are secrets or caches."""

import os

from ciuic_agent.saves import exclusions
from ciuic_agent.saves.named_paths import list_named_paths
from tests.support.checkpoint_files import write_file

CORE_DUMP = b"\x7fELF\x02\x01" + bytes(10) + b"\x04\0"


def test_paths_are_found_in_options_variables_and_shell_text(tmp_path, monkeypatch):
    names = ("plain", "option", "shell", "with space", "variable", "kubernetes")
    for name in (*names, "other"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("BASE", str(tmp_path))
    shell = f"train --out={tmp_path}/shell; cp x '{tmp_path}/with space' >$BASE/variable"
    command = ("plain", f"--out={tmp_path}/option", shell, "$(BASE)/kubernetes", "x" * 5000, "absent")
    named = set(filter(os.path.exists, list_named_paths(command, str(tmp_path))))
    assert named == {str(tmp_path / name) for name in names}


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
