"""Tests an eviction of a custom script with the real planner and two real agents."""

import sys
from collections.abc import Callable
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_api.status.job import JobStatus
from ciuic_operator import planner
from ciuic_operator.model.world import Agent
from tests.component.agent.conftest import NewAgent
from tests.support.builders import PATH, job, pod, replace, world
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import JOB_UID
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = """
import os, pathlib, signal, sys, time

def save(*_):
    time.sleep(3)  # An agent that does not wait for its peers has exited by now.
    checkpoint = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"], "step-7")
    checkpoint.mkdir(parents=True)
    (checkpoint / "state").write_text("weights")
    (checkpoint / ".complete").touch()
    sys.exit(0)

if os.environ["RANK"] == "0":
    signal.signal(signal.SIGTERM, save)
print("the script is ready", flush=True)
time.sleep(600)
"""


async def test_job_resumes_from_the_checkpoint_that_rank_zero_saves_on_sigterm(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    command = (sys.executable, "-c", SCRIPT)
    script = replace(job(JobStatus(next_incarnation=2), command=command, checkpoint={"path": PATH}), uid=JOB_UID)
    pods = [pod(0), pod(1)]

    def start_agent(incarnation: int) -> AgentProcess:
        directory = str(tmp_path / f"disk-{incarnation}/output")
        return new_agent(
            incarnation, s3.environment(), nodes=2, command=command, store=s3.config(), checkpoint_directory=directory
        )

    async def reconcile_until(description: str, condition: Callable[[], bool]) -> None:
        def reconcile() -> bool:
            nonlocal script
            connected = {
                item.uid: Agent(pod_uid=item.uid, report=report, connected=True, heartbeat_age_seconds=0.1)
                for item in pods
                if (report := agent_server.newest(item.incarnation))
            }
            plan = planner.plan(replace(world(script, tuple(pods)), agents=connected))
            script = replace(script, status=plan.status)
            agent_server.directives |= {
                item.incarnation: plan.directives[item.uid] for item in pods if item.uid in plan.directives
            }
            return condition()

        await eventually(description, reconcile, pause=0.1)

    agents = [start_agent(0), start_agent(1)]
    await reconcile_until(
        "both ranks run",
        lambda: script.status.state == "Running" and all("the script is ready" in agent.log for agent in agents),
    )
    process = agents[1].process
    assert process is not None
    pods[1] = pod(1, deleting=True, status_reason="EvictionByEvictionAPI")
    await reconcile_until("the drain begins", lambda: script.status.stop is not None)
    await agent_server.send_directive(1, agent_server.directives[1])
    process.terminate()
    await reconcile_until("the attempt ends", lambda: script.status.attempt == 2)
    assert "manifests/7.a1.json" in s3.objects()

    pods.append(pod(1, 2))
    start_agent(2)
    await reconcile_until(
        "the job resumes and the old agent exits", lambda: script.status.ranks_started and process.poll() is not None
    )
    assert script.status.restored == CheckpointId(step=7, attempt=1)
    assert script.status.restarts.total == script.status.restarts.disruption == 1
