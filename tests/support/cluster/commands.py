"""Wrappers for the command-line tools that tests run."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Protocol

from tests.support import ROOT


class Command(Protocol):
    def __call__(
        self, *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]: ...


def localcluster(*arguments: str, cache: Path | None = None, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run `deploy/localcluster`. `cache` overrides its cache directory."""
    command = [sys.executable, str(ROOT / "deploy/localcluster"), *arguments]
    environment = os.environ | ({} if cache is None else {"DEEPSEEKJOB_CACHE": str(cache)})
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result
