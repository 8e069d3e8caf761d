"""Tests of the choice of what the pods install."""

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from deepseekjob import Task
from deepseekjob.errors import ClientError
from deepseekjob.project.packages import apply_packages, remove_uv_run
from deepseekjob.project.snapshot import select_files
from tests.support.projects import write_files

PROJECT = {
    "pyproject.toml": '[project]\nname = "lab"\ndependencies = ["tabulate", "torch==2.1"]\n'
    '[project.optional-dependencies]\ncpu = ["rich"]\ngpu = []\n[dependency-groups]\ndev = []'
}
LIST = {"requirements.txt": "six"}
SCRIPTS = {"a.sh": "# uv sync --extra gpu\nsh ./b.sh", "b.sh": "uv run \\\n --extra cpu --group=dev x.py --extra 7"}


def choose(root: Path, files: dict[str, str], command: str = "python x.py", **options: Any) -> Any:
    write_files(root, files)
    spec: dict[str, Any] = {"command": command.split(), "code": {}}
    apply_packages(spec, Task(**options), select_files(root), None)
    return spec["code"].get("requirements")


@pytest.mark.parametrize(
    ("files", "command", "options", "expected"),
    [
        (PROJECT, "python x.py", {}, "pyproject.toml"),
        (PROJECT | LIST, "python x.py", {}, "requirements.txt"),
        (PROJECT | LIST | {"uv.lock": ""}, "python x.py", {}, "pyproject.toml"),
        (PROJECT | LIST, "uv run --all-extras x.py", {}, "pyproject.toml[cpu,gpu]"),
        (PROJECT | SCRIPTS, "sh a.sh", {}, "pyproject.toml[cpu,dev]"),
        (PROJECT | SCRIPTS, "sh a.sh", {"extras": ["gpu"]}, "pyproject.toml[gpu]"),
        (PROJECT, "python x.py", {"requirements": "./pyproject.toml[CPU]"}, "pyproject.toml[cpu]"),
        (PROJECT, "python x.py", {"no_requirements": True}, None),
        ({"pyproject.toml": "[tool.ruff]"}, "python x.py", {}, None),
        ({"pyproject.toml": "[tool.ruff]", "setup.py": ""}, "python x.py", {"extras": ["any"]}, "setup.py[any]"),
    ],
)
def test_choice(
    tmp_path: Path, files: dict[str, str], command: str, options: dict[str, Any], expected: str | None
) -> None:
    assert choose(tmp_path, files, command, **options) == expected


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (PROJECT, "no extra or group train; it has cpu, gpu, dev"),
        (LIST, "--extra train needs pyproject.toml"),
        ({"pyproject.toml": "[project"}, "pyproject.toml is not valid"),
    ],
)
def test_mistake_is_refused(tmp_path: Path, files: dict[str, str], message: str) -> None:
    with pytest.raises(ClientError, match=message):
        choose(tmp_path, files, extras=["train"])


def test_what_is_installed_and_left_out_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, logger="deepseekjob"):
        choose(tmp_path, PROJECT | LIST | {"uv.lock": 'name = "torch"\nname = "rich"'}, extras=["cpu"])
    assert "uv.lock lacks tabulate," in caplog.text
    assert "pyproject.toml with cpu, in the versions of uv.lock: tabulate, torch, rich." in caplog.text
    for text in ("Not installed: the extras and groups gpu, dev", "Not installed: requirements.txt", "version is kept"):
        assert text in caplog.text


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("uv run --frozen --extra cpu --group=dev -- torchrun x.py --extra 1", "torchrun x.py --extra 1"),
        ("uv run x.py", "python x.py"),
        ("uv run -m lab", "python -m lab"),
        ("uv run --env-file settings x.py", "uv run --env-file settings x.py"),
    ],
)
def test_uv_run_is_removed_if_it_only_installs(command: str, expected: str) -> None:
    assert remove_uv_run(command.split()) == expected.split()


@pytest.mark.parametrize(
    ("files", "command", "error"),
    [
        ({}, "uv run --with cowsay x.py", "list them in requirements.txt, and remove --with"),
        (PROJECT, "uv run --extra cpu --with=cowsay x.py", "add them with `uv add`"),
        ({"a.sh": "uv sync && uv run -w cowsay x.py"}, "sh a.sh", "remove -w"),
        ({}, "uv run --script ./inline.py", "write `uv run python ./inline.py`"),
        (LIST, "uv run python inline.py --with 1", None),
        (LIST, "uv run x.py --with 1", None),
    ],
)
def test_packages_of_uv_alone_are_refused(
    tmp_path: Path, files: dict[str, str], command: str, error: str | None
) -> None:
    header = '# /// script\n# requires-python = ">=3.9"\n# dependencies = [{}]\n# ///\n'
    write_files(tmp_path, {"inline.py": header.format('\n#   "cowsay",\n# '), "x.py": header.format("")})
    with pytest.raises(ClientError, match=error) if error else nullcontext():
        choose(tmp_path, files, command)
