"""A real agent kills its ranks when the real operator says that its pod was replaced."""

from pathlib import Path

from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

SCRIPT = "trap 'echo saving; exit' TERM; echo started; sleep 9999 & wait"


async def test_replaced_pod_kills_its_ranks_without_a_save(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    await operator.start()
    job.apply(nodes=1, launchMode="PerRank", command=["sh", "-c", SCRIPT])
    await eventually("the pod exists", job.pods)
    pods = Pods(job, tmp_path, {}, None)
    try:
        pods.start()
        ((name, agent),) = pods.agents.items()
        await agent.wait_for_log("] started")
        # As on a node whose kubelet is cut off, the processes get no signal.
        job.kubectl("delete", "pod", name, "--grace-period=0", "--force")
        await agent.wait_for_log("rank 0 exited with code -9")
        assert "the operator has replaced this pod" in agent.log
        assert "] saving" not in agent.log
    finally:
        pods.stop()
