"""Command lines that tests run: the type of the fixtures for kubectl, helm and `kubectl deepseek`, and `deploy/localcluster`."""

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
    """`cache`: the cache folder of another cluster than this machine's."""
    command = [sys.executable, str(ROOT / "deploy/localcluster"), *arguments]
    environment = os.environ | ({} if cache is None else {"DEEPSEEKJOB_CACHE": str(cache)})
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result
