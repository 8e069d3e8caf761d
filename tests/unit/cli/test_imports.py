"""Imports take most of a command's time, so each one loads only what it needs."""

import subprocess
import sys

import pytest

import deepseekjob

TRAINING = ("torch", "numpy", "ciuic_trainer", "ciuic_agent", "ciuic_operator")
SERVERS = ("boto3", "botocore", "aiohttp", "asyncio")
SUBMISSION = ("deepseekjob.project.launch", "ciuic_api.spec.job", "ciuic_api.training.spec", "pathspec", "plotext")
LIGHT = (*TRAINING, *SERVERS, *SUBMISSION)
BARE = (*LIGHT, "ciuic_store", "kubernetes", "msgspec", "pydantic", "urllib3", "yaml")
REPORT = "import atexit, sys; atexit.register(lambda: print(*sys.modules))"


def list_imports(code, directory, *arguments):
    command = [sys.executable, "-c", f"{REPORT}; {code}", *arguments]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return set(result.stdout.splitlines()[-1].split())


@pytest.mark.parametrize(
    ("entry_point", "arguments", "unwanted"),
    [
        ("run_in_cluster", "--help", BARE),
        ("run_on_machine", "--help", BARE),
        ("run_on_machine", "list", (*LIGHT, "ciuic_store", "kubernetes")),
        ("run_in_cluster", "-n team status --help", (*LIGHT, "ciuic_store")),
        ("run_in_cluster", "logs --help", LIGHT),
        ("run_in_cluster", "checkpoints list --help", (*TRAINING, *SERVERS)),
        ("print_completions", "status --w", (*LIGHT, "ciuic_store")),
    ],
)
def test_light_command_imports_nothing_heavy(entry_point, arguments, unwanted, tmp_path):
    code = f"from ciuic_cli.__main__ import {entry_point}; {entry_point}()"
    assert list_imports(code, tmp_path, *arguments.split()) & set(unwanted) == set()


@pytest.mark.parametrize(
    ("code", "unwanted"),
    [("import deepseekjob", BARE), ("from deepseekjob import Client; Client(local=True).list_jobs()", LIGHT)],
)
def test_python_client_imports_nothing_heavy_before_a_start(code, unwanted, tmp_path):
    assert list_imports(code, tmp_path) & set(unwanted) == set()


def test_each_public_name_can_be_imported():
    assert [getattr(deepseekjob, name).__name__ for name in deepseekjob.__all__] == deepseekjob.__all__
    assert not hasattr(deepseekjob, "Clients")
