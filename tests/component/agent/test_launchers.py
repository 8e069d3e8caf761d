"""Tests that the agent supervises the workers below a launcher as its ranks."""

import os
import re
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE, AgentState, Launch, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, quiesce
from tests.support import WORKLOADS
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.agent_process import AgentProcess

WORKER = """
import os, pathlib, signal, sys, time
from ciuic import progress

rank, signals = int(os.environ["RANK"]), []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
progress.step(10 + rank)
print(f"attempt {os.environ['CIUIC_ATTEMPT']} pid {os.getpid()}")
order = pathlib.Path(f"order-{os.environ['CIUIC_ATTEMPT']}-{rank}")
while not (order.exists() and order.read_text()):
    time.sleep(0.01)
exec(order.read_text())
"""
EXIT_AFTER_SIGTERM = "while not signals: time.sleep(0.01)\nsys.exit(40 + len(signals))"
STEP = "import os, sys; from ciuic import progress; progress.step(1)"
TORCHRUN = f"{sys.executable} torchrun"


@dataclass
class Pod:
    """The second pod of a job, with ranks 2 and 3. Each attempt can run another shell script."""

    server: FakeAgentServer
    agent: AgentProcess
    attempt: int = 0
    slot: int = 1

    async def start(self, script: str, per_node: bool = True, **fields: Any) -> None:
        self.attempt += 1
        await quiesce(self.server, self.agent, self.attempt, slot=self.slot)
        assert not self.agent.children(), "the workers of the last attempt are gone"
        (self.agent.directory / "run.sh").write_text(script)
        await self.direct(per_node=per_node, **fields)

    async def direct(self, **fields: Any) -> None:
        await self.server.send_directive(0, start_directive(self.attempt, "127.0.0.1:1", slot=self.slot, **fields))

    async def wait_for(self, condition: Callable[[Report], object]) -> Report:
        return await self.server.wait_for_report(0, f"the expected report of attempt {self.attempt}", condition)

    async def find_pid(self, rank: int) -> int:
        prefix = f"[rank {rank}] attempt {self.attempt} pid "
        await self.agent.wait_for_log(prefix)
        return int(re.findall(re.escape(prefix) + r"(\d+)", self.agent.log)[0])

    def run_in_worker(self, rank: int, code: str) -> None:
        (self.agent.directory / f"order-{self.attempt}-{rank}").write_text(code)


@pytest.fixture
def pod(agent_server: FakeAgentServer, new_agent: NewAgent) -> Pod:
    agent = new_agent(command=("bash", "run.sh"), nodes=2, ranks_per_node=2)
    Path(agent.directory, "torchrun").write_text((WORKLOADS / "launcher.py").read_text())
    Path(agent.directory, "worker.py").write_text(WORKER)
    return Pod(agent_server, agent)


def list_exit_codes(report: Report) -> list[int | None]:
    return [rank.exit_code for rank in report.ranks]


def has_both_steps(report: Report) -> bool:
    return [rank.step for rank in report.ranks] == [12, 13]


async def test_worker_failures_are_reported_while_the_launcher_still_waits(pod: Pod) -> None:
    await pod.start(f"{TORCHRUN} worker.py")
    await pod.wait_for(lambda r: has_both_steps(r) and r.launch == Launch(launcher="torchrun", world_size=4))
    os.kill(await pod.find_pid(3), signal.SIGKILL)
    assert list_exit_codes(await pod.wait_for(lambda r: r.failure)) == [None, -signal.SIGKILL]

    await pod.start(f"{TORCHRUN} worker.py > train.log 2>&1")
    await pod.wait_for(has_both_steps)
    pod.run_in_worker(3, "raise ValueError('column text is missing')")
    failure = (await pod.wait_for(lambda r: r.failure)).failure
    assert failure is not None and (failure.rank, failure.cause) == (3, "ValueError: column text is missing")


@pytest.mark.parametrize("prefork", [True])
@pytest.mark.parametrize("count", [1, 3])
async def test_single_pod_has_a_rank_for_each_worker(
    agent_server: FakeAgentServer, new_agent: NewAgent, count: int
) -> None:
    pod = Pod(agent_server, new_agent(command=("bash", "run.sh"), nodes=1, ranks_per_node=2), slot=0)
    (pod.agent.directory / "torchrun").write_text((WORKLOADS / "launcher.py").read_text())
    (pod.agent.directory / "worker.py").write_text(WORKER)
    await pod.start(f"PET_NPROC_PER_NODE={count} {TORCHRUN} worker.py")
    report = await pod.wait_for(lambda r: [rank.step for rank in r.ranks] == [10, 11, 12][:count])
    assert report.launch == Launch(launcher="torchrun", world_size=count)
    os.kill(await pod.find_pid(count - 1), signal.SIGKILL)
    failure = (await pod.wait_for(lambda r: r.failure)).failure
    assert failure is not None and (failure.rank, failure.exit_code) == (count - 1, -signal.SIGKILL)

    await pod.start(f"PET_NPROC_PER_NODE={count} {TORCHRUN} -c '{STEP}'")
    assert list_exit_codes(await pod.wait_for(has_exited)) == [0] * count


SPAWNING_SCRIPT = """
import os, signal, torch.distributed as dist, torch.multiprocessing as mp

def work(rank):
    dist.init_process_group("gloo", rank=rank, world_size=2)
    print("an ordinary line")
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL) if rank else signal.pause()

mp.start_processes(work, nprocs=2, start_method="fork")
"""


@pytest.mark.suite("components")
async def test_killed_worker_of_spawn_is_reported_with_its_signal(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=("python", "train.py"))
    (agent.directory / "train.py").write_text(SPAWNING_SCRIPT)
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous, per_node=True))
    failure = (await agent_server.wait_for_report(0, "the failure", lambda r: r.failure)).failure
    assert failure is not None and (failure.rank, failure.exit_code, failure.cause) == (1, -signal.SIGKILL, "")


def run_python(code: str) -> str:
    return f"{sys.executable} -c '{code}'"


@pytest.mark.parametrize("per_node", [False, True])
async def test_shell_cannot_hide_a_failed_worker(pod: Pod, per_node: bool) -> None:
    python = TORCHRUN if per_node else sys.executable
    await pod.start(f"{python} -c '{STEP}; raise ValueError(7)' > log 2>&1; {python} -c '{STEP}'", per_node)
    failure = (await pod.wait_for(lambda r: r.failure)).failure
    assert failure is not None and failure.cause == "ValueError: 7"

    await pod.start(f"{python} -c '{STEP}; os.kill(os.getpid(), 9)' | tee log; sleep 3600", per_node)
    failure = (await pod.wait_for(lambda r: r.failure)).failure
    # Without a launcher's record, the signal is known only if the agent sees the zombie before the shell reaps it.
    exit_codes = {-signal.SIGKILL} if per_node else {-signal.SIGKILL, UNKNOWN_SIGNAL_EXIT_CODE}
    assert failure is not None and failure.exit_code in exit_codes

    (pod.agent.directory / "broken.py").write_text("import missing_package")
    await pod.start(f"{sys.executable} broken.py 2>&1 | tee log", per_node)
    failure = (await pod.wait_for(has_exited)).failure
    assert failure is not None and "missing_package" in failure.cause

    optional = f"{sys.executable} broken.py || true"
    await pod.start(f"{optional}; {python} -c '{STEP}; os._exit(0)' | tee log; {optional}", per_node)
    assert list_exit_codes(await pod.wait_for(has_exited)) == [0, 0]


@pytest.mark.parametrize("prefork", [True])
@pytest.mark.parametrize("per_node", [False, True])
async def test_failure_that_the_shell_tolerates_does_not_end_the_attempt(pod: Pod, per_node: bool) -> None:
    python = TORCHRUN if per_node else sys.executable
    failing = f"{python} -c '{STEP}; raise ValueError(7)'"
    await pod.start(f"{failing} || echo skipped; {python} worker.py | tee log", per_node)
    assert (await pod.wait_for(lambda r: r.failure or has_both_steps(r))).failure is None
    pod.run_in_worker(3, "raise ValueError(8)")
    failure = (await pod.wait_for(lambda r: r.failure)).failure
    assert failure is not None and failure.cause == "ValueError: 8"


@pytest.mark.parametrize("prefork", [True])
async def test_program_that_runs_the_worker_decides_about_its_failure(pod: Pod) -> None:
    (pod.agent.directory / "trial.py").write_text(f"{STEP}; raise ValueError(7)")
    sweep = "import subprocess, sys; subprocess.run([sys.executable, 'trial.py'], check=len(sys.argv) > 1)"
    (pod.agent.directory / "sweep.py").write_text(sweep)
    await pod.start(f"{sys.executable} sweep.py | tee log", False)
    assert list_exit_codes(await pod.wait_for(has_exited)) == [0, 0]

    await pod.start(f"{sys.executable} sweep.py --check | tee log", False)
    assert (await pod.wait_for(has_exited)).failure is not None


async def test_smoke_test_may_precede_the_launcher(pod: Pod) -> None:
    for smoke_test in (run_python(STEP), f"PET_NNODES=1 {TORCHRUN} -c '{STEP}'"):
        await pod.start(f"{smoke_test} && {TORCHRUN} -c '{STEP}'")
        report = await pod.wait_for(has_exited)
        assert (list_exit_codes(report), report.launch) == ([0, 0], Launch(launcher="torchrun", world_size=4))

    await pod.start(f"{run_python(STEP)} && PET_NNODES=1 {TORCHRUN} -c '{STEP}'")
    await pod.wait_for(lambda r: r.launch and r.launch.world_size == 2)

    await pod.start(f"{run_python(STEP)} && echo make train", keeps_mode=True)
    assert (await pod.wait_for(has_exited)).launch == Launch(other_world_size=1)


async def test_shell_cannot_hide_a_failed_launcher(pod: Pod) -> None:
    await pod.start(f"{TORCHRUN} -c '{STEP}'; PET_NNODES=many {TORCHRUN} -c pass 2>&1 | tee log")
    failure = (await pod.wait_for(has_exited)).failure
    assert failure is not None and "many" in failure.cause


async def test_worker_without_a_launcher_is_reported_before_its_first_step(pod: Pod) -> None:
    await pod.start(f"echo node $RANK of $WORLD_SIZE; {run_python(STEP)}; touch trained")
    assert (await pod.wait_for(lambda r: r.launch)).launch == Launch(world_size=1)
    await pod.agent.wait_for_log("node 1 of 2")
    await pod.agent.wait_for_log("this worker waits for the operator")

    await pod.start(run_python('import os; os.environ["LOCAL_RANK"]'))
    assert (await pod.wait_for(has_exited)).launch == Launch(needs_rank=True)

    await pod.start(f"PMI_RANK=0 PMI_SIZE=4 {run_python('pass')}; touch trained")
    await pod.wait_for(lambda r: r.launch and r.launch.launcher == "mpirun")

    await pod.start(f"{TORCHRUN} -c '{STEP}' && {run_python(STEP)}")
    assert (await pod.wait_for(has_exited)).launch == Launch(launcher="torchrun", world_size=4, other_world_size=1)
    assert not (pod.agent.directory / "trained").exists()


async def test_graceful_stop_sends_each_worker_one_sigterm(pod: Pod) -> None:
    await pod.start(f"{TORCHRUN} worker.py")
    await pod.wait_for(has_both_steps)
    pod.run_in_worker(2, EXIT_AFTER_SIGTERM)
    await pod.direct(stop=True, grace_seconds=3600)
    first = await pod.wait_for(lambda r: list_exit_codes(r) == [41, None])
    await pod.wait_for(lambda r: r.sequence > first.sequence)
    pod.run_in_worker(3, EXIT_AFTER_SIGTERM)
    assert list_exit_codes(await pod.wait_for(has_exited)) == [41, 41]


async def test_attempt_succeeds_only_if_the_command_and_all_workers_do(pod: Pod) -> None:
    await pod.start(f"{TORCHRUN} -c pass; {TORCHRUN} -c pass")
    assert list_exit_codes(await pod.wait_for(has_exited)) == [0, 0]

    await pod.start(f"{TORCHRUN} -c 'exit(3)'; echo done")
    assert 3 in list_exit_codes(await pod.wait_for(has_exited))

    await pod.start(f"{TORCHRUN} -c pass; until [ -e merge ]; do sleep 0.05; done; echo merge failed; exit 4")
    assert (await pod.wait_for(lambda r: list_exit_codes(r) == [0, 0])).state is AgentState.RUNNING
    await pod.wait_for(lambda r: r.command_idle_seconds is not None)
    (pod.agent.directory / "merge").touch()
    failure = (await pod.wait_for(has_exited)).failure
    assert failure is not None and (failure.exit_code, failure.cause) == (4, "merge failed")


async def test_launcher_and_world_size_are_detected_with_and_without_the_hook(pod: Pod) -> None:
    await pod.start(f"{TORCHRUN} worker.py", per_node=False)
    assert (await pod.wait_for(has_exited)).launch == Launch(launcher="torchrun")

    await pod.start(f"PYTHONPATH=. PET_NNODES=1 {TORCHRUN} -c 'import time; time.sleep(3600)'")
    await pod.wait_for(lambda r: r.launch == Launch(launcher="torchrun", world_size=2))

    (pod.agent.directory / "evaluate.py").write_text(
        f"import os\nos.system('{TORCHRUN} -c \"import signal; signal.pause()\"')"
    )
    await pod.start(f"PYTHONPATH=. {sys.executable} evaluate.py")
    assert (await pod.wait_for(lambda r: r.launch)).launch == Launch(world_size=4), "a script's own launcher is ignored"


async def test_pytorch_worker_without_the_hook_is_reported(pod: Pod) -> None:
    (pod.agent.directory / "libtorch_python.so").write_text("library")
    code = "import mmap, os, signal; library = mmap.mmap(os.open('libtorch_python.so', os.O_RDWR), 0); signal.pause()"
    await pod.start(f'PYTHONPATH=. {sys.executable} -c "{code}"', per_node=False)
    await pod.wait_for(lambda r: r.hook_missing)
    await pod.start(f"{TORCHRUN} worker.py")
    assert not (await pod.wait_for(has_both_steps)).hook_missing


@pytest.mark.parametrize(
    ("prefix", "per_node"),
    [(f"exec {sys.executable}", False), (sys.executable, False), (TORCHRUN, True), (sys.executable, True)],
)
async def test_error_type_is_that_of_the_uncaught_exception(pod: Pod, prefix: str, per_node: bool) -> None:
    logged = "import traceback\ntry: len(1)\nexcept TypeError: traceback.print_exc(); text = traceback.format_exc()\n"
    for arguments, code, error_type, cause in (
        ("a.py", f"{logged}class Stop(Exception): pass\nraise Stop('a\\n' + text)", "Stop", "Stop: a TypeError"),
        (
            "a.py > log 2>&1",
            "raise OSError('a\\nb') from KeyError(1)",
            "OSError",
            "OSError: a b. Caused by: KeyError: 1",
        ),
        ("a.py", f"{logged}exit(1)", "", "TypeError"),
        ("a.py", "(", "SyntaxError", "never closed"),
        ("a.py --x", "import argparse; argparse.ArgumentParser().parse_args()", "UsageError", "--x"),
        ("missing.py", "", "UsageError", "missing.py"),
        ("-m missing", "", "ModuleNotFoundError", "missing"),
        ("a.py", "import os; os.execlp('sh', 'sh', '-c', 'missing')", "CommandNotFound", "missing"),
    ):
        (pod.agent.directory / "a.py").write_text(code)
        await pod.start(f"{prefix} {arguments}", per_node)
        failure = (await pod.wait_for(lambda r: r.failure)).failure
        assert failure is not None and failure.error_type == error_type and cause in failure.cause, failure
