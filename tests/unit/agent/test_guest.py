"""What an agent on a shared machine gets, who can read it, and what is removed after it. No agent is started."""

import os
import shutil
import signal
import stat
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.system import procfs
from ciuic_agent import guest
from ciuic_agent.command_state import FORWARDED_SIGNALS, CommandState, write_state
from ciuic_agent.guest import GuestAgent, remove_leftovers
from ciuic_agent.host import get_host
from ciuic_agent.reaper import Assignment, Reaper
from ciuic_api.wire import agent_config
from ciuic_api.wire.agent_config import AgentConfig, Attachment
from tests.support import builders

GIB = 1024**3
TOKEN = "the-token-of-the-agent"
LOCK_FD = 99


@dataclass
class Started:
    agent: GuestAgent
    reaper: Mock
    assignment: Assignment

    @property
    def config(self) -> AgentConfig:
        return agent_config.decode(self.assignment.environ[agent_config.ENV])

    @property
    def directories(self) -> list[Path]:
        return [Path(self.assignment.environ[f"CIUIC_{name}_PATH"]) for name in ("SCRATCH", "MEMORY", "DISK")]


Start = Callable[..., Started]
Spawn = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Yield a function that creates a `GuestAgent` for the run in `tmp_path / name`, under a permissive umask."""
    (tmp_path / "shm").mkdir()
    monkeypatch.setattr(guest, "SHM_DIR", tmp_path / "shm")
    scratch_dirs = []

    def start_agent(name: str = "run", free_bytes: int = 8 * GIB, **fields: Any) -> Started:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free_bytes))
        (tmp_path / name).mkdir(exist_ok=True)
        reaper = Mock(Reaper, process=Mock())
        environ = {"MINE": "1", "CIUIC_TOKEN_PATH": "/of/an/outer/job"}
        agent = GuestAgent(reaper, tmp_path / name, builders.agent_config(**fields), environ, TOKEN, LOCK_FD)
        scratch_dirs.append(agent.scratch_dir)
        return Started(agent, reaper, reaper.start_agent.call_args.args[0])

    umask = os.umask(0)
    yield start_agent
    os.umask(umask)
    for directory in scratch_dirs:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(autouse=True)
def spawn(monkeypatch: pytest.MonkeyPatch) -> Iterator[Spawn]:
    """Yield a function that starts an idle process. A faulty cleanup cannot see any other process of this host."""
    children: list[subprocess.Popen[bytes]] = []
    scan = procfs.scan_processes

    def scan_children() -> object:
        running = {child.pid for child in children if child.poll() is None}
        return {pid: entry for pid, entry in scan().items() if pid in running} if running else {}

    def start_process(**variables: object) -> subprocess.Popen[bytes]:
        environ = {"PATH": os.environ["PATH"]} | {name: str(value) for name, value in variables.items()}
        children.append(subprocess.Popen(["cat"], env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert is_answering(children[-1])
        return children[-1]

    monkeypatch.setattr(procfs, "scan_processes", scan_children)
    yield start_process
    for child in children:
        child.kill()
        child.communicate()


def is_answering(process: subprocess.Popen[bytes]) -> bool:
    assert process.stdin is not None and process.stdout is not None
    if process.poll() is not None:
        return False
    os.write(process.stdin.fileno(), b"x")
    return os.read(process.stdout.fileno(), 1) == b"x"


@pytest.mark.parametrize("free_bytes", [0, 8 * GIB])
def test_only_the_user_can_enter_the_directories(start: Start, free_bytes: int) -> None:
    assert [stat.S_IMODE(path.stat().st_mode) for path in start(free_bytes=free_bytes).directories] == [0o700] * 3


def test_token_is_only_in_the_private_directory(start: Start, tmp_path: Path) -> None:
    started = start()
    token_file = Path(started.assignment.environ["CIUIC_TOKEN_PATH"])
    assert token_file.read_text() == TOKEN and token_file.parent == started.agent.scratch_dir
    assert TOKEN not in str(started.assignment)
    assert not any(TOKEN in path.read_text() for path in tmp_path.rglob("*") if path.is_file())


def test_names_of_the_directories_cannot_be_predicted(start: Start) -> None:
    assert set(start().directories).isdisjoint(start().directories)


def test_directory_that_someone_else_has_created_is_not_used(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("secrets.token_hex", lambda: "guessed")
    monkeypatch.setattr(guest, "remove_leftovers", Mock())
    scratch_dir = start().agent.scratch_dir
    (scratch_dir / "token").unlink()
    with pytest.raises(FileExistsError):
        start()
    assert not (scratch_dir / "token").exists()


def test_agent_treats_every_path_as_lasting_and_has_no_limits_of_a_pod(start: Start) -> None:
    started = start(disk_limit_bytes=1, memory_limit_bytes=1, volume_limits={"/out": 1}, has_cache_disk=True)
    config = started.config
    assert (config.host, config.persistent_paths) == ("Machine", ("/",))
    assert not any((config.disk_limit_bytes, config.memory_limit_bytes, config.volume_limits, config.has_cache_disk))
    assert started.assignment.environ.items() >= {"MINE": "1", "CIUIC_POD_IP": "127.0.0.1"}.items()


@pytest.mark.parametrize("streams", [(), (7, 8, 9)])
def test_reaper_gets_the_lock_and_all_directories(start: Start, streams: tuple[int, int, int]) -> None:
    started = start(attachment=Attachment(streams=streams, descriptors=(), process_group=1) if streams else None)
    assert started.reaper.start_agent.call_args.args[1:] == (LOCK_FD, streams)
    assert list(map(Path, started.assignment.directories)) == started.directories


@pytest.mark.parametrize(
    ("free_bytes", "wanted_bytes", "expected_bytes"),
    [
        (8 * GIB, 0, 4 * GIB),
        (8 * GIB, GIB, GIB),
        (8 * GIB, 6 * GIB, 4 * GIB),
        (GIB + 5, 0, 5),
        (GIB, 0, 1),
        (0, GIB, 1),
    ],
)
def test_snapshots_leave_shared_memory_to_other_programs(
    start: Start, free_bytes: int, wanted_bytes: int, expected_bytes: int
) -> None:
    started = start(free_bytes=free_bytes, memory_tier_bytes=wanted_bytes)
    assert started.config.memory_tier_bytes == expected_bytes
    assert any(guest.SHM_DIR.iterdir()) is (free_bytes > GIB)


def test_agent_is_stopped_with_a_signal_that_is_not_for_the_command(start: Start) -> None:
    started = start()
    started.agent.terminate()
    (number,) = started.reaper.signal_agent.call_args.args
    assert number == get_host(started.config).termination_signal and number not in FORWARDED_SIGNALS


@pytest.mark.parametrize("ending", ["close", "next start", "deletion"])
def test_only_the_leftovers_of_this_run_are_removed(start: Start, spawn: Spawn, tmp_path: Path, ending: str) -> None:
    own = start()
    other = start("other")
    (tmp_path / "run/job.json").touch()
    scratch_dir = own.agent.scratch_dir
    leftovers = [spawn(CIUIC_SCRATCH_PATH=scratch_dir), spawn(**{ATTEMPT_DIR: scratch_dir / "attempt-1"})]
    bystanders = [spawn(CIUIC_SCRATCH_PATH=other.agent.scratch_dir), spawn(OLDPWD=scratch_dir), spawn()]
    if ending == "close":
        own.agent.close()
        own.agent.close()
        assert own.reaper.close.called
    elif ending == "next start":
        start()
    else:
        remove_leftovers(tmp_path / "run")
    assert [process.wait(60) for process in leftovers] == [-signal.SIGKILL] * 2
    assert not any(path.exists() for path in own.directories)
    assert all(map(is_answering, bystanders))
    assert all(path.exists() for path in (*other.directories, tmp_path / "run/job.json"))


def test_copy_of_a_run_has_no_claim_to_what_the_original_uses(start: Start, spawn: Spawn, tmp_path: Path) -> None:
    original = start()
    process = spawn(CIUIC_SCRATCH_PATH=original.agent.scratch_dir)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    start("copy").agent.close()
    assert is_answering(process) and all(path.exists() for path in original.directories)


def test_link_to_a_run_names_the_same_leftovers(start: Start, tmp_path: Path) -> None:
    started = start()
    (tmp_path / "link").symlink_to("run")
    remove_leftovers(tmp_path / "link")
    assert not any(path.exists() for path in started.directories)


@pytest.mark.parametrize("has_reaper_finished", [False, True])
def test_process_that_a_finished_command_has_left_keeps_running(
    start: Start, spawn: Spawn, has_reaper_finished: bool
) -> None:
    agent = start().agent
    daemon = spawn(**{ATTEMPT_DIR: agent.scratch_dir / "attempt-1"})
    write_state(agent.scratch_dir, CommandState(1, str(agent.scratch_dir / "attempt-1"), has_ended_by_itself=True))
    if has_reaper_finished:
        shutil.rmtree(agent.scratch_dir)
    agent.close()
    assert is_answering(daemon)
