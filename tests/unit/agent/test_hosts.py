"""What an agent does differently in a pod, which it owns, and on a machine that it shares with a person."""

import signal
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import CheckpointId
from ciuic.system import cgroup_memory
from ciuic_agent.automatic_saves.space import Gauge, Medium
from ciuic_agent.health import resource_pressure
from ciuic_agent.host import get_host
from ciuic_agent.preflight import runner
from ciuic_agent.ranks import group
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.interfaces import AUTO
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE, Directive
from ciuic_api.wire.preflight import PreflightMode
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tests.support.saving_job import SavingJob, save_state

COMMAND: dict[str, Any] = {"training": None, "command": ("train",)}
TRAINER: dict[str, Any] = {"training": {}}
START = Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:1")
BOTH_HOSTS = pytest.mark.parametrize("host", ["Pod", "Machine"])


def create_launcher(directory: Path, config: AgentConfig) -> Launcher:
    environ = {"CIUIC_DISK_PATH": str(directory / "disk"), "CIUIC_POD_IP": "127.0.0.1"}
    return Launcher(config, environ, directory / "memory", directory / "scratch")


@pytest.mark.parametrize(("host", "address"), [("Pod", "0.0.0.0"), ("Machine", "127.0.0.1")])
def test_only_a_pod_can_be_reached_from_other_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, address: str
) -> None:
    monkeypatch.setattr(runner, "start_probe_server", start_probe_server := Mock())
    config = agent_config(host=host, interface=AUTO)
    launcher = create_launcher(tmp_path, config)
    with launcher.listen_on_free_port() as listener:
        assert listener.getsockname()[0] == address
    runner.PreflightRunner(config, {}, launcher, boot="boot", threads=Mock(), on_change=Mock())
    assert start_probe_server.called is (host == "Pod")
    assert launcher.build_environ().get("NCCL_SOCKET_IFNAME") == (None if host == "Pod" else "lo")


@BOTH_HOSTS
@pytest.mark.parametrize("kind", [COMMAND, TRAINER], ids=["command", "trainer"])
def test_gpus_that_may_be_those_of_others_are_not_probed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, kind: dict[str, Any]
) -> None:
    started = []

    def spawn(coroutine: Any, *_arguments: object, **_options: object) -> Mock:
        started.append(coroutine.__name__)
        coroutine.close()
        return Mock()

    monkeypatch.setattr(runner, "spawn", spawn)
    config = agent_config(host=host, accelerator="nvidia", interface="lo", **kind)
    preflight = runner.PreflightRunner(config, {}, Mock(), boot="boot", threads=Mock(), on_change=Mock())
    preflight.begin_attempt(PreflightMode.REQUIRE, lambda: True, after_device_error=True)
    assert any("gpus" in name for name in started) is (host == "Pod" or kind is TRAINER)


@BOTH_HOSTS
@pytest.mark.parametrize("kind", [COMMAND, TRAINER], ids=["command", "trainer"])
def test_command_of_a_person_keeps_its_own_threads_and_device(tmp_path: Path, host: str, kind: dict[str, Any]) -> None:
    environ = create_launcher(tmp_path, agent_config(host=host, **kind)).build_environ()
    assert ("OMP_NUM_THREADS" in environ) is ("DS_ACCELERATOR" in environ) is (host == "Pod" or kind is TRAINER)


@BOTH_HOSTS
def test_command_of_a_person_is_never_forked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    monkeypatch.setattr(group, "CommandParents", Mock())
    config = agent_config(host=host, prefork=True, startup_hook=True, **COMMAND)
    ranks = group.RankGroup(config, create_launcher(tmp_path, config), Mock(), None, Mock())
    assert (ranks.parents is None) is (host == "Machine")


def test_ranks_on_a_machine_see_none_of_our_dependencies(tmp_path: Path) -> None:
    launcher = create_launcher(tmp_path, agent_config(host="Machine", **COMMAND))
    assert [path.name for path in launcher.packages_dir.iterdir()] == ["ciuic"]
    assert (launcher.packages_dir / "ciuic/__init__.py").is_file()


def test_trainer_on_a_machine_ignores_the_modules_of_the_project_and_keeps_its_data_on_disk(tmp_path: Path) -> None:
    (start,) = create_launcher(tmp_path, agent_config(host="Machine", **TRAINER)).prepare_ranks(START)
    assert start.command[0] == sys.executable and "P" in start.command[1]
    env = RankEnv.from_environ(start.environ)
    assert env.is_local and str(env.dataset_dir).startswith(f"{tmp_path}/disk/")


@BOTH_HOSTS
@pytest.mark.parametrize("code", [1, -signal.SIGSEGV, -signal.SIGKILL, UNKNOWN_SIGNAL_EXIT_CODE])
def test_oom_kill_on_a_machine_explains_only_a_killed_rank(host: str, code: int) -> None:
    may_be_of_other_program = host == "Machine" and code in (1, -signal.SIGSEGV)
    assert get_host(agent_config(host=host)).is_oom_victim([None, code]) is not may_be_of_other_program


@BOTH_HOSTS
def test_automatic_saves_on_a_machine_stay_within_their_share_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    monkeypatch.setattr("psutil.virtual_memory", lambda: Mock(total=2**40, available=2**40))
    monkeypatch.setattr(cgroup_memory, "read_memory_stats", cgroup_memory.MemoryStats)
    config = agent_config(host=host, memory_tier_bytes=1000)
    gauge = Gauge(config, dict.fromkeys(Medium, tmp_path), is_restart_ordered=False)
    assert (gauge.measure(Medium.MEMORY).size_bytes == 1000) is (host == "Machine")


def test_machine_watches_only_the_volumes_that_the_run_uses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    directories = get_host(agent_config(host="Machine")).list_used_directories(tmp_path / "run/disk")
    assert directories is not None
    assert {volume.path for volume in resource_pressure.list_guest_volumes(directories)} - {"/dev/shm"} == {
        str(tmp_path)
    }


@BOTH_HOSTS
def test_command_on_a_machine_creates_its_directory_itself(tmp_path: Path, host: str) -> None:
    assert SavingJob(tmp_path, is_lasting=True, host=host, store=None).script.root.exists() is (host == "Pod")


def count_hidden_saves(job: SavingJob) -> int:
    return sum("/held/" in name for name in read_tree(job.base / "disk-0"))


@pytest.mark.parametrize(("host", "expected"), [("Pod", 2), ("Machine", 1)])
def test_machine_holds_only_the_newest_save(tmp_path: Path, host: str, expected: int) -> None:
    job = SavingJob(tmp_path, is_lasting=True, host=host, store=None)
    save_state(job, 10)
    save_state(job, 20)
    assert count_hidden_saves(job) == expected


def test_machine_frees_its_copy_at_a_stop_and_protects_the_save_again_at_the_next_start(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True, host="Machine", store=None)
    save_state(job, 10)
    job.end()
    job.pods[0].saves.free_hidden_files(is_complete=False)
    assert count_hidden_saves(job) == 0
    job.replace_pod(keeps_disk=True)
    job.start()
    job.step(20)
    job.script.begin_save("last.pt")
    job.script.write("last.pt", "torn")
    job.end()
    assert job.start() == CheckpointId(10, 1) and job.pods[0].read_files() == {"last.pt": "10"}
