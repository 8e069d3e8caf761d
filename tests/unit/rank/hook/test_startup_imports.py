"""Tests what the startup hook imports and compiles, since every Python process of a command waits for that."""

import os
import shutil

import pytest

from ciuic.hook import activity, frameworks, installer, libraries, ray_support, trackers
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import BYTECODE_DIR, SITE_DIR
from ciuic.ipc.exits import read_own_code
from tests.support.processes.hooked import HookedAttempt

SLOW_MODULES = {
    "ast", "dataclasses", "datetime", "hashlib", "inspect", "pickle", "random", "shutil", "socket", "subprocess",
    "traceback", "ciuic.hook.adapters", "ciuic.hook.checkpoints", "ciuic.hook.forks", "ciuic.hook.heartbeats",
    "ciuic.hook.libraries",
}  # fmt: skip
LIST_MODULES = "import atexit, sys; atexit.register(lambda: print(*sys.modules)); sys.exit(3)"


@pytest.mark.parametrize("variables", [{}, {"LOCAL_RANK": "0"}], ids=["program", "worker"])
def test_process_without_a_framework_is_recorded_and_imports_no_slow_module(tmp_path, variables):
    attempt = HookedAttempt(tmp_path)
    without_hook = set(attempt.run(LIST_MODULES, exit_code=3, PYTHONPATH="").split())
    added = set(attempt.run(LIST_MODULES, exit_code=3, **variables).split()) - without_hook
    assert "ciuic.hook.startup" in added and not added & SLOW_MODULES
    (record,) = processes.read_records(tmp_path)
    assert record.program.role and read_own_code(tmp_path, record.pid) == 3
    assert bool(record.worker.evidence) == bool(variables)


def test_every_wrapped_library_makes_the_hook_import_its_adapters(monkeypatch):
    callbacks = {}
    for module in (activity, installer, ray_support, trackers):
        monkeypatch.setattr(module, "after_import", callbacks.setdefault)
    libraries.install({}, is_in_ray=False)
    assert {name.partition(".")[0] for name in callbacks} == set(frameworks.PACKAGES)


def test_adapter_is_in_time_for_the_first_module_of_a_namespace_package(tmp_path):
    attempt = HookedAttempt(tmp_path)
    attempt.add_module("safetensors/torch.py", "def save_file(*args): ...\n")
    attempt.add_module("safetensors/other.py", "from .torch import save_file\n")
    code = "import sys; sys.path[:] = [path for path in sys.path if 'site-packages' not in path]\n"
    code += "from safetensors.other import save_file; print(hasattr(save_file, '__wrapped__'))"
    assert attempt.run(code) == "True\n"


def test_hook_without_bytecode_is_compiled_once_and_the_program_is_not(tmp_path):
    package = tmp_path / "packages/ciuic"
    shutil.copytree(SITE_DIR.parents[1], package, ignore=shutil.ignore_patterns("__pycache__"))
    attempt = HookedAttempt(tmp_path)
    attempt.add_module("own.py", "")
    variables = {
        "PYTHONPATH": os.pathsep.join((str(package / "hook/site"), str(tmp_path / "lib"))),
        "PYTHONDONTWRITEBYTECODE": "1",
        BYTECODE_DIR: str(tmp_path / "bytecode"),
    }
    code = "import sys, own, ciuic.hook.trackers; print(sys.dont_write_bytecode, sys.pycache_prefix)"
    assert attempt.run(code, **variables) == "True None\n"
    names = {path.name.partition(".")[0] for path in tmp_path.rglob("*.pyc")}
    assert {"startup", "trackers"} <= names and "own" not in names and not list(package.rglob("*.pyc"))
    assert f"matches {package}/hook/startup.py" in attempt.run(code, PYTHONVERBOSE="1", **variables)
