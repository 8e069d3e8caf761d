"""Tests of which commands can be forked and which imports are preloaded for them."""

import os
import sys
from pathlib import Path

import pytest

from ciuic.prefork.script_imports import find_preload
from ciuic_agent.prefork.fork_client import Program, parse_command, plan_preload

HERE = str(Path(sys.executable).parent)


@pytest.mark.parametrize(
    ("text", "modules"),
    [
        ("import torch\n", ("torch",)),
        ("import torch.nn as nn, deepspeed\n", ("torch.nn", "deepspeed", "torch._inductor.compile_fx")),
        ("from transformers.models import llama\n", ("transformers.models.llama",)),
        ("from torch import *\nfrom transformers import A, B\n", ("torch", "transformers.A", "transformers.B")),
        ("def main():\n    import numpy\n", ()),
        ("'Docstring.'\nfrom __future__ import annotations\nimport torch\n", ("torch",)),
        ("import numpy, settings, torch\n", ("numpy",)),
        ("import datasets\nimport torch\n", ("datasets", "torch")),
        ("import wandb\nimport torch\n", ()),
        ("import torchvision\nfrom . import torch\n", ()),
        ("# import torch\n'import torch'\n", ()),
        ("import torch\nthis is no Python", ()),
        ("\0", ()),
        ("import os\nos.environ['HF_HOME'] = '/data'\nimport torch\n", ()),
        ("import os\nif True:\n    os.environ.setdefault('HF_HOME', '/data')\nimport torch\n", ()),
        ("import sys\nsys.path.insert(0, 'vendor')\nimport torch\n", ()),
        ("import sys\nsys.path = ['vendor']\nimport torch\n", ()),
        ("import os, torch\nos.environ['A'] = 'b'\n", ("torch",)),
        ("from os import environ\ndef main():\n    environ['HF_HOME'] = '/data'\n    import torch\n", ()),
        ("if __name__ == '__main__':\n    load_dotenv()\n    import torch\n", ()),
        ("import torch\nprint(f\"{'\u3000'.join('ab')}\")\n", ("torch",)),
        ("import torch\nprint(" + "+".join("1" * 900) + ")\n", ("torch",)),
        ("import sys\nsys.path.append('lib')\nimport torch\n", ()),
        ("import os, torch\nrank = int(os.environ['RANK'])\ndef f():\n    os.environ['A'] = 'b'\n", ("torch",)),
    ],
)
def test_only_imports_before_user_code_are_preloaded(tmp_path: Path, text: str, modules: tuple[str, ...]) -> None:
    (tmp_path / "train.py").write_text(text)
    assert find_preload(tmp_path / "train.py", {}).names == modules


@pytest.mark.parametrize("file", ["torch.py", "secrets.py", "lib/secrets.py"])
def test_a_local_module_with_a_known_name_is_user_code(tmp_path: Path, file: str) -> None:
    (tmp_path / "lib").mkdir()
    (tmp_path / file).touch()
    (tmp_path / "train.py").write_text("import secrets, torch")
    assert find_preload(tmp_path / "train.py", {"PYTHONPATH": str(tmp_path / "lib")}).names == ()


def test_script_and_module_commands_are_parsed(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    name = Path(sys.executable).name
    run_script = Program("", str(script), ("--steps", "3"))
    assert parse_command((sys.executable, str(script), "--steps", "3"), os.defpath) == run_script
    assert parse_command((name, "-u", str(script), "--steps", "3"), HERE) == run_script
    assert parse_command((name, "-m", "pkg.train", "x"), HERE) == Program("pkg.train", "", ("x",))


@pytest.mark.parametrize(
    "command",
    [
        ("bash", "-c", "python train.py"),
        ("torchrun", "train.py"),
        ("python",),
        ("python", "-m"),
        ("python", "-c", "pass"),
        ("python", "-X", "dev", __file__),
        ("python", "missing.py"),
        ("no-such-program",),
    ],
)
def test_unsupported_commands_are_not_forked(command: tuple[str, ...]) -> None:
    assert parse_command(command, f"{HERE}:{os.defpath}") is None


def test_only_python_scripts_have_preloaded_imports(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("import torch\n")
    assert plan_preload(("python", str(script)), {"PATH": HERE}).names == ("torch",)
    assert plan_preload(("python", "-m", "train"), {"PATH": HERE}).names == ()
    assert plan_preload(("bash", str(script)), {"PATH": HERE}).names == ()


def test_a_wrapper_script_named_python_is_not_forked(tmp_path: Path) -> None:
    (tmp_path / "python").write_text(f'#!/bin/sh\nCUDA_VISIBLE_DEVICES=$LOCAL_RANK exec {sys.executable} "$@"')
    (tmp_path / "python").chmod(0o755)
    assert parse_command(("python", __file__), str(tmp_path)) is None
