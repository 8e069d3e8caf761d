"""Wrappers for the command-line tools that tests run."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Protocol

import pytest

from tests.support import ROOT
from tools.processes.api_server import run_command


class Command(Protocol):
    def __call__(
        self, *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]: ...


def bind_command(binary: str, kubeconfig: Path) -> Command:
    """Return a function that runs kubectl or Helm against one cluster."""
    environment = os.environ | {"KUBECONFIG": str(kubeconfig)}

    def run(
        *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        text = json.dumps(stdin) if isinstance(stdin, dict) else stdin
        result = run_command([binary, *args], input=text, env=environment)
        if check and result.returncode != 0:
            pytest.fail(f"{Path(binary).name} {' '.join(args)} failed:\n{result.stdout}{result.stderr}")
        return result

    return run


def localcluster(*arguments: str, cache: Path | None = None, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run `tools/localcluster`. `cache` overrides its cache directory."""
    command = [sys.executable, str(ROOT / "tools/localcluster"), *arguments]
    environment = os.environ | ({} if cache is None else {"DEEPSEEKJOB_CACHE": str(cache)})
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result
