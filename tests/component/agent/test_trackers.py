"""A restarted job is one run in the real clients of Weights & Biases, MLflow and SwanLab, with local or offline
backends."""

import json
import os
import subprocess
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import AgentState
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support import environments
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.api_server import free_ports

pytestmark = pytest.mark.suite("frameworks")

# The name and one setting differ at each start, as they do in many real scripts.
SCRIPT = """
import os, signal, time
import mlflow, swanlab, wandb

attempt, name = int(os.environ["CIUIC_ATTEMPT"]), time.strftime("tiny-%Y-%m-%d_%H-%M-%S")
wandb.init(project="test", name=name)
wandb.config.update({"resume_from": attempt})
swanlab.init(project="test", name=name, mode="offline")
mlflow.start_run(run_name=name)
mlflow.log_params({"resume_from": attempt, "rate": 0.1})
assert mlflow.log_param("started", attempt) == attempt
mlflow.log_metric("loss", attempt, step=attempt)
wandb.log({"loss": attempt})
swanlab.log({"loss": attempt})
print(f"logged attempt {attempt}, resumed: {wandb.run.resumed}")
if attempt == 1:
    os.kill(os.getpid(), signal.SIGKILL)
if attempt == 2:
    raise RuntimeError("the second crash")
"""
READ_MLFLOW = """
import json, mlflow
client = mlflow.MlflowClient()
runs = client.search_runs([each.experiment_id for each in client.search_experiments()], order_by=["start_time ASC"])
print(json.dumps([[metric.step for metric in client.get_metric_history(run.info.run_id, "loss")] for run in runs]))
"""
BUILT_IN_TRAINER = """
import sys
from pathlib import Path
from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.metrics.trackers import open_trackers

for tracker in open_trackers((TrackerKind.WANDB, TrackerKind.MLFLOW), Path(sys.argv[1]), "team/tiny"):
    tracker.add(int(sys.argv[1]), {"loss": 4.0})
"""


class WandbServer:
    """Imitates the requests of the Weights & Biases server that create a run and look for an existing one."""

    def __init__(self) -> None:
        self.url = f"http://127.0.0.1:{free_ports(1)[0]}"
        self.starts: Counter[str] = Counter()
        """How often a client has looked for each run ID."""
        self._runs: set[str] = set()

    async def answer(self, request: web.Request) -> web.Response:
        if request.path != "/graphql":
            return web.json_response({})
        body = await request.json()
        query = body["query"]
        run_id = (body.get("variables") or {}).get("name", "")
        data: dict[str, Any] = {"viewer": {"id": "1", "entity": "team", "username": "user", "teams": {"edges": []}}}
        if "RunResumeStatus" in query:
            self.starts[run_id] += 1
            run = {"id": run_id, "name": run_id, "config": '{"resume_from": {"value": 0}}', "wandbConfig": '{"t": {}}'}
            run |= {"historyTail": "[]", "eventsTail": "[]", "summaryMetrics": "{}"}
            run |= dict.fromkeys(("historyLineCount", "eventsLineCount", "logLineCount"), 0)
            data = {
                "model": {"name": "test", "entity": {"name": "team"}, "bucket": run if run_id in self._runs else None}
            }
        elif "UpsertBucket" in query:
            self._runs.add(run_id)
            project = {"id": "1", "name": "test", "entity": {"id": "1", "name": "team"}}
            data = {"upsertBucket": {"bucket": {"id": run_id, "name": run_id, "project": project}}}
        elif "CreateRunFiles" in query:
            data = {"createRunFiles": {"runID": "1", "uploadHeaders": [], "files": []}}
        return web.json_response({"data": data})


@pytest.fixture
async def wandb_server() -> AsyncIterator[WandbServer]:
    server = WandbServer()
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", server.answer)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(server.url.rpartition(":")[2])).start()
    yield server
    await runner.cleanup()


@pytest.fixture(scope="module")
def python() -> str:
    return str(environments.install("trackers") / "bin/python")


@pytest.fixture
def variables(tmp_path: Path) -> dict[str, str]:
    return {
        "MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "WANDB_ERROR_REPORTING": "false",
        "HOME": str(tmp_path),
    }


def read_mlflow_steps(python: str, variables: dict[str, str]) -> Any:
    """Return the steps at which each MLflow run has a loss, oldest run first."""
    output = subprocess.check_output([python, "-c", READ_MLFLOW], env=variables, cwd=variables["HOME"], text=True)
    return json.loads(output.splitlines()[-1])


def count_directories_by_id(directory: Path, pattern: str) -> list[int]:
    return sorted(Counter(path.name.rpartition("-")[2] for path in directory.glob(pattern)).values())


async def test_job_that_restarts_twice_is_one_run_and_a_new_training_is_another(
    agent_server: FakeAgentServer,
    new_agent: NewAgent,
    wandb_server: WandbServer,
    python: str,
    variables: dict[str, str],
    tmp_path: Path,
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    environment = variables | {"WANDB_BASE_URL": wandb_server.url, "WANDB_API_KEY": "0" * 40}
    agent = new_agent(command=(python, str(tmp_path / "train.py")), environment=environment, prefork=True)
    for attempt, run_id in enumerate(("first", "first", "first", "second"), start=1):
        ready = await quiesce(agent_server, agent, attempt)
        lineage = (Attempt(attempt=attempt, run_id=run_id),)
        await agent_server.send_directive(0, start_directive(attempt, ready.rendezvous, lineage=lineage))
        await agent_server.wait_for_report(0, "the script ends", lambda report: report.state is AgentState.EXITED)
        await agent.wait_for_log(f"attempt {attempt}: exited")
        assert f"logged attempt {attempt}, resumed: {attempt in (2, 3)}" in agent.log

    assert list(wandb_server.starts.values()) == [3, 1]
    assert read_mlflow_steps(python, variables) == [[1, 2, 3], [4]]
    assert count_directories_by_id(agent.directory, "swanlog/run-*") == [1, 3]
    assert "resume_from keeps its value from an earlier attempt" in agent.log
    assert "the startup hook ignored" not in agent.log


def test_built_in_trainer_continues_its_runs(python: str, variables: dict[str, str], tmp_path: Path) -> None:
    sources = os.pathsep.join(
        str(Path(__file__).parents[3] / name) for name in ("agent", "api", "operator", "rank", "store", "trainer_image")
    )
    environment = variables | {"PYTHONPATH": sources, "CIUIC_RUN_ID": "first"}
    for attempt in ("1", "2"):
        subprocess.run([python, "-c", BUILT_IN_TRAINER, attempt], env=environment, cwd=tmp_path, check=True)
    assert read_mlflow_steps(python, variables) == [[1, 2]]
    assert count_directories_by_id(tmp_path, "*/wandb/wandb/offline-run-*") == [2]
