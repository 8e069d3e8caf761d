"""Launch modes and results of custom commands, with the real operator, two real agents and PyTorch's launchers."""

from pathlib import Path

import pytest

from tests.component.operator.launches import Launch
from tests.component.operator.launches import launch as launch
from tests.support.justified_warnings import list_own_warnings

pytestmark = pytest.mark.suite("components")

ONE_WORLD = ["0 0 4", "1 1 4", "2 0 4", "3 1 4"]


async def test_script_prepares_once_per_pod_and_counts_nodes_like_a_pytorch_job(launch: Launch) -> None:
    torchrun = f"torchrun --nnodes=$WORLD_SIZE --node_rank=$RANK {launch.worker}"
    status = await launch.run("bash", "-c", f"python -c 'print(\"prepared data\")' && eval '{torchrun}' | tee log")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Complete", "PerNode", 1)
    assert launch.list_output("prepared") == ["data", "data"] and launch.list_output("worker") == ONE_WORLD


async def test_worker_without_a_launcher_runs_per_rank_and_cannot_hide_an_abort(launch: Launch) -> None:
    status = await launch.run("bash", "-c", f"ulimit -c 0; python {launch.worker} abort 2>&1 | tee -a log")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Failed", "PerRank", 2)
    assert status["failureHistory"][-1]["reason"] == "RankKilled"
    assert launch.list_output("worker") == ONE_WORLD


async def test_program_that_spawns_its_workers_runs_per_pod(launch: Launch) -> None:
    status = await launch.run("python", launch.worker, "spawn")
    assert (status["state"], status["launchMode"], status["attempt"]) == ("Complete", "PerNode", 2)
    assert launch.list_output("worker") == ONE_WORLD


async def test_smoke_test_and_tolerated_failure_precede_the_training(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "smoke.py").write_text("from ciuic import progress\nprogress.step(3)")
    smoke_test = f"python {tmp_path}/smoke.py"
    torchrun = f"torchrun {launch.worker}"
    script = f"ulimit -c 0; {smoke_test} && {torchrun} abort || echo skipped; {torchrun}"
    status = await launch.run("bash", "-c", script, nodes=1)
    assert (status["state"], status["attempt"], list_own_warnings(status)) == ("Complete", 1, [])


async def test_shell_cannot_hide_a_worker_that_is_not_python(launch: Launch) -> None:
    status = await launch.run("bash", "-c", "torchrun --no-python false; true", nodes=1)
    assert status["state"] == "Failed"
