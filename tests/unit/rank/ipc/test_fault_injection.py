"""Tests of the safeguards of fault injection."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from ciuic.ipc import fault_injection
from ciuic.protocol.chaos import Chaos
from ciuic.system import cgroup_memory
from ciuic.system.cgroup_memory import MemoryStats


def test_memory_fault_requires_a_memory_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroup_memory, "read_memory_stats", MemoryStats)
    with pytest.raises(fault_injection.InjectionError, match=r"set limits\.memory of the trainer container"):
        fault_injection.inject_fault(tmp_path / "rank", Chaos.MEMORY)


def test_slowdown_helper_exits_quietly_when_the_rank_is_killed() -> None:
    source = (
        "import signal; from ciuic.ipc import fault_injection; fault_injection.FAULT_HANDLERS['slow'](); signal.pause()"
    )
    with subprocess.Popen([sys.executable, "-c", source], stderr=subprocess.PIPE) as rank:
        assert rank.stderr is not None
        stat = Path(f"/proc/{rank.pid}/stat")
        while stat.read_text().rpartition(")")[2].split()[0] != "T":
            time.sleep(0.0005)
        rank.kill()
        rank.wait()
        assert rank.stderr.read() == b""
