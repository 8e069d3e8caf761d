"""Tests that parents, launchers and shells survive a failed attempt, and that their ranks are still supervised."""

import os
import re
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic.system import procfs
from ciuic_api.names import SPARE
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import AgentState, ForkPoint, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, quiesce
from tests.support import WORKLOADS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.waiting import eventually

WORKER = """
import os, pathlib, signal, subprocess, sys, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
from ciuic import progress
from ciuic.hook.checkpoints import checkpoints
if "CIUIC_RESUME_FROM" in os.environ:
    checkpoints.begin_stage("Test", "output")
    checkpoints.report_first_step(0)
progress.step(10)  # The tests wait for this step, so everything that they rely on is reported before it.
helper = subprocess.Popen(
    ["sleep", "600"], start_new_session=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
)
print(f"attempt {os.environ['CIUIC_ATTEMPT']} pids {os.getpid()} {helper.pid} {os.environ['MASTER_PORT']}")
order = pathlib.Path(f"order-{os.environ['CIUIC_ATTEMPT']}-{os.environ['RANK']}")
while not (order.exists() and order.read_text()):
    time.sleep(0.01)
exec(order.read_text())
"""
TRAINER = f"""
import os, pathlib
from ciuic.hook.forks import forking
if "CIUIC_STANDBY_DIR" in os.environ:
    exec(pathlib.Path("imports.py").read_text())
    forking.stand_by(pathlib.Path(os.environ["CIUIC_STANDBY_DIR"]))
{WORKER}
"""
"""Replaces the built-in trainer, whose imports are slow."""
LAUNCH = f"{sys.executable} torchrun worker.py"
VERIFIED = {"checkpoint_directory": ""}
"""With this setting, the worker reports its stage as a framework does, so a wrong resume would be noticed."""


@dataclass
class Pod:
    server: FakeAgentServer
    agent: AgentProcess
    per_node: bool = False
    attempt: int = 0

    async def restart(self, *, may_be_warm: bool = True, may_fork: bool = True) -> str | None:
        """Start the next attempt as the operator would, and return the obstacle to a warm start."""
        self.attempt += 1
        fork_point = (await quiesce(self.server, self.agent, self.attempt)).fork_point
        assert fork_point is not None
        await self.direct(is_warm=may_be_warm and fork_point.obstacle is None, may_fork=may_fork)
        await self.wait_for(lambda report: [rank.step for rank in report.ranks] == [10, 10])
        return fork_point.obstacle

    async def direct(self, **fields: Any) -> None:
        directive = start_directive(self.attempt, f"127.0.0.1:{self.attempt}", per_node=self.per_node, **fields)
        await self.server.send_directive(0, directive)

    async def wait_for(self, condition: Callable[[Report], object]) -> Report:
        return await self.server.wait_for_report(0, "a report", lambda r: r.attempt == self.attempt and condition(r))

    async def find_pids(self, rank: int) -> list[int]:
        """Return the PIDs of a worker and of its helper."""
        pattern = re.compile(rf"\[rank {rank}\] attempt {self.attempt} pids (\d+) (\d+) {self.attempt}$", re.MULTILINE)
        await eventually("the worker has the attempt's port", lambda: bool(pattern.search(self.agent.log)))
        return [int(pid) for pid in pattern.findall(self.agent.log)[0]]

    def run_in_worker(self, rank: int, code: str) -> None:
        (self.agent.directory / f"order-{self.attempt}-{rank}").write_text(code)


NewPod = Callable[..., Pod]


@pytest.fixture
def new_pod(agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path) -> NewPod:
    def make(script: str | tuple[str, ...] | None, *, per_node: bool = False, imports: str = "", **config: Any) -> Pod:
        """Create a pod that runs a shell script, a command, or else the trainer."""
        command = ("bash", "run.sh") if isinstance(script, str) else script
        files = {"worker.py": WORKER, "torchrun": (WORKLOADS / "launcher.py").read_text(), "run.sh": str(script)}
        for name, text in (files | {"ciuic_trainer.py": TRAINER, "imports.py": imports}).items():
            (tmp_path / "pod-0").mkdir(exist_ok=True)
            (tmp_path / "pod-0" / name).write_text(text)
        work: dict[str, Any] = {"command": command} if command else {"command": (), "training": {}}
        return Pod(agent_server, new_agent(ranks_per_node=2, prefork=True, **work, **config), per_node)

    return make


@pytest.mark.parametrize("per_node", [True, False], ids=["launcher", "per-rank"])
async def test_command_survives_failures_and_then_runs_its_next_stage(new_pod: NewPod, per_node: bool) -> None:
    work = LAUNCH if per_node else f"{sys.executable} worker.py"
    evaluation = work.replace("worker.py", "-c 'from ciuic import progress; progress.step(20)'")
    script = f"echo . >> starts; {work}{'' if per_node else ' 2>&1 | cat'}; {evaluation}; echo finished"
    pod = new_pod(script, per_node=per_node, **VERIFIED)
    await pod.restart()
    for failure, exit_code in (("raise ValueError('bad batch')", 1), ("os.kill(os.getpid(), 9)", -9), ("", None)):
        pids = [*await pod.find_pids(0), *await pod.find_pids(1)]
        if failure:
            pod.run_in_worker(1, failure)
            report = await pod.wait_for(lambda report: report.failure)
            assert report.failure is not None and (report.failure.rank, report.failure.exit_code) == (1, exit_code)
            assert exit_code != 1 or report.failure.cause == "ValueError: bad batch"
        assert await pod.restart() is None
        assert not any(map(procfs.is_running, pids))
    for rank in (0, 1):
        pod.run_in_worker(rank, "pass")
    report = await pod.wait_for(has_exited)
    assert [(rank.exit_code, rank.step) for rank in report.ranks] == [(0, 20), (0, 20)]
    assert (pod.agent.directory / "starts").read_text().count(".") == (1 if per_node else 2)
    await pod.agent.wait_for_log("finished")


@pytest.mark.parametrize("per_node", [True, False], ids=["launcher", "per-rank"])
async def test_warm_workers_get_one_sigterm_and_keep_their_exit_codes(new_pod: NewPod, per_node: bool) -> None:
    pod = new_pod(LAUNCH if per_node else f"{sys.executable} worker.py", per_node=per_node, **VERIFIED)
    await pod.restart()
    assert await pod.restart() is None
    for rank in (0, 1):
        await pod.find_pids(rank)
        pod.run_in_worker(
            rank, f"while not signals: time.sleep(0.01)\ntime.sleep({rank / 4})\nsys.exit(40 + len(signals))"
        )
    await pod.direct(stop=True)
    assert [rank.exit_code for rank in (await pod.wait_for(has_exited)).ranks] == [41, 41]


async def test_command_runs_again_if_a_warm_restart_is_refused_or_unsafe(new_pod: NewPod) -> None:
    pod = new_pod(f"echo . >> starts; sleep 600 & {LAUNCH}", per_node=True, **VERIFIED)
    await pod.restart()
    earlier = pod.agent.children()
    assert await pod.restart(may_be_warm=False) is None
    assert not any(map(procfs.is_running, earlier))
    (pod.agent.directory / "run.sh").write_text(f"echo . >> starts; {LAUNCH}; {LAUNCH}")
    assert "The code has changed" in str(await pod.restart())
    os.kill(pod.agent.parents()[0], signal.SIGKILL)
    await pod.wait_for(lambda report: report.failure)
    assert "has ended" in str(await pod.restart())
    for rank in (0, 1):
        pod.run_in_worker(rank, "order.unlink()")
    await eventually("the second stage", lambda: pod.agent.log.count(f"attempt {pod.attempt} pids") == 4)
    assert "later stage" in str(await pod.restart())
    assert (pod.agent.directory / "starts").read_text().count(".") == 5


async def test_shell_script_restarts_cold_if_its_resume_cannot_be_verified(new_pod: NewPod) -> None:
    pod = new_pod(LAUNCH, per_node=True)
    await pod.restart()
    assert "the resume cannot be verified" in str(await pod.restart())


async def test_shell_script_restarts_cold_if_it_reads_the_clock(new_pod: NewPod) -> None:
    pod = new_pod(f"{LAUNCH} --output $(date +%s)", per_node=True, **VERIFIED)
    await pod.restart()
    assert "begins with $(date" in str(await pod.restart())


async def test_workers_see_their_launcher_and_have_no_parents_if_forbidden(new_pod: NewPod) -> None:
    pod = new_pod(LAUNCH, per_node=True, **VERIFIED)
    await pod.restart()
    (launcher,) = {procfs.list_ancestors(parent)[0] for parent in pod.agent.parents()}
    pod.run_in_worker(1, "print('launcher', os.getppid()); signal.pause()")
    await pod.agent.wait_for_log(f"launcher {launcher}")
    await pod.restart(may_be_warm=False, may_fork=False)
    assert not pod.agent.parents()
    assert await pod.restart() == "The previous attempt ran without parents."


def get_direct_command(per_node: bool) -> tuple[str, ...]:
    return (sys.executable, "torchrun", "worker.py") if per_node else (sys.executable, "worker.py")


async def warm_up(pod: Pod) -> Report:
    """Make the pod a spare, and wait until its warm-up has ended."""
    pod.attempt += 1
    await quiesce(pod.server, pod.agent, pod.attempt, slot=SPARE, per_node=pod.per_node, keeps_warm=True)
    return await pod.wait_for(lambda report: report.preflight and not report.importing)


@pytest.mark.parametrize("per_node", [True, False], ids=["launcher", "per-rank"])
async def test_spare_runs_no_own_code_until_it_has_a_slot_and_stays_warm_in_a_drain(
    new_pod: NewPod, per_node: bool
) -> None:
    pod = new_pod(get_direct_command(per_node), per_node=per_node, nodes=2)
    worker = pod.agent.directory / "worker.py"
    worker.write_text(f"open('ran', 'w').close()\n{WORKER}")
    for _ in range(2):  # The parents also wait through the restarts of other pods.
        assert (await warm_up(pod)).fork_point == ForkPoint()
    parents = pod.agent.parents()
    assert len(parents) == 2 and not (pod.agent.directory / "ran").exists()
    assert pod.agent.log.count("in advance") == 1

    assert await pod.restart() is None  # The spare has assumed slot 1, and gets slot 0.
    for rank in (0, 1):
        await pod.find_pids(rank)
        pod.run_in_worker(rank, f"while not signals: time.sleep(0.01)\nsys.exit({rank} * len(signals))")
    await pod.direct(stop=True, keeps_warm=True)
    assert [rank.exit_code for rank in (await pod.wait_for(has_exited)).ranks] == [0, 1]
    assert await pod.restart() is None
    assert pod.agent.parents() == parents


@pytest.mark.parametrize(
    ("imports", "obstacle"),
    [("import opens_socket", "a socket or a pipe was already open"), ("import missing_module", "has ended")],
    ids=["no fork point", "failed import"],
)
async def test_spare_without_a_fork_point_runs_no_own_code_and_starts_cold(
    new_pod: NewPod, imports: str, obstacle: str
) -> None:
    pod = new_pod(get_direct_command(per_node=True), per_node=True)
    packages = pod.agent.directory / "site-packages"
    packages.mkdir()
    (packages / "opens_socket.py").write_text("import socket\nlistener = socket.socket()")
    worker = pod.agent.directory / "worker.py"
    worker.write_text(f"import sys\nsys.path.append({str(packages)!r})\n{imports}\nopen('ran', 'w').close()")
    fork_point = (await warm_up(pod)).fork_point
    assert fork_point is not None and obstacle in str(fork_point.obstacle)
    await eventually("the command is killed", lambda: not pod.agent.children())
    assert not (pod.agent.directory / "ran").exists()
    worker.write_text(WORKER)
    await pod.restart(may_be_warm=False)


async def test_spare_with_the_hash_seed_of_another_run_starts_cold(new_pod: NewPod) -> None:
    pod = new_pod(get_direct_command(per_node=False))
    assert (await warm_up(pod)).fork_point == ForkPoint()
    await quiesce(pod.server, pod.agent, pod.attempt, lineage=(Attempt(attempt=0, run_id="inherited"),))
    await pod.wait_for(lambda report: report.fork_point and "PYTHONHASHSEED" in str(report.fork_point.obstacle))
    await eventually("the command is killed", lambda: not pod.agent.children())


async def test_spare_forks_before_a_package_reads_the_rank(new_pod: NewPod) -> None:
    pod = new_pod(get_direct_command(per_node=True), per_node=True, nodes=2)
    packages = pod.agent.directory / "site-packages"
    packages.mkdir()
    (packages / "reads_rank.py").write_text("import os\nRANK = os.environ['RANK']")
    header = f"import sys\nsys.path.append({str(packages)!r})\nimport reads_rank\nprint('imported as', reads_rank.RANK)"
    (pod.agent.directory / "worker.py").write_text(header + WORKER)
    await warm_up(pod)
    assert await pod.restart() is None
    await pod.agent.wait_for_log("[rank 1] imported as 1")


async def test_trainer_ranks_share_a_parent_that_is_replaced_when_it_dies(new_pod: NewPod) -> None:
    pod = new_pod(None)
    await pod.restart()
    (parent,) = pod.agent.parents()
    pod.run_in_worker(0, "sys.exit(3)")
    await pod.wait_for(lambda report: report.ranks[0].exit_code == 3)
    await pod.restart()
    worker, _ = await pod.find_pids(1)
    assert procfs.list_ancestors(worker)[0] == parent
    os.kill(parent, signal.SIGKILL)
    await eventually("the parent is reaped", lambda: procfs.read_stat(parent) is None)
    pod.run_in_worker(1, "sys.exit(4)")
    report = await pod.wait_for(lambda report: report.ranks[1].exit_code == 4)
    assert (report.state, report.ranks[0].exit_code) == (AgentState.RUNNING, None)
    await pod.restart()
    assert procfs.list_ancestors((await pod.find_pids(0))[0])[0] in pod.agent.parents()


async def test_trainer_starts_by_exec_if_its_imports_cannot_be_forked(new_pod: NewPod) -> None:
    pod = new_pod(None, imports="import threading; threading.Thread(target=threading.Event().wait, name='x').start()")
    await pod.restart()
    assert "the thread x was already running" in str(await pod.restart())
    assert not pod.agent.parents()
