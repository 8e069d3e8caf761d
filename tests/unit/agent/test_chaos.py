"""What chaos does within a process, and what it does not do."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from ciuic_api.chaos import Chaos
from ciuic_trainer.ipc import fault_injection
from ciuic_trainer.system import cgroup_memory
from ciuic_trainer.system.cgroup_memory import MemoryStats


def test_no_node_runs_out_of_memory_for_want_of_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroup_memory, "read_memory_stats", MemoryStats)
    with pytest.raises(fault_injection.InjectionError, match=r"set limits\.memory of the trainer container"):
        fault_injection.inject_fault(tmp_path / "rank", Chaos.MEMORY)


def test_who_slows_a_rank_down_says_nothing_when_it_is_killed() -> None:
    source = "import signal; from ciuic_trainer.ipc import fault_injection as chaos; chaos.FAULT_HANDLERS['slow'](); signal.pause()"
    with subprocess.Popen([sys.executable, "-c", source], stderr=subprocess.PIPE) as rank:
        assert rank.stderr is not None
        stat = Path(f"/proc/{rank.pid}/stat")
        while stat.read_text().rpartition(")")[2].split()[0] != "T":
            time.sleep(0.0005)
        rank.kill()
        rank.wait()
        assert rank.stderr.read() == b""
