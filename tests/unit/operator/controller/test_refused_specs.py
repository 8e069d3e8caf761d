"""Tests how the operator treats a spec that the API server refuses to build pods from."""

from unittest.mock import AsyncMock, Mock

from ciuic_operator.connections.errors import Forbidden
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache
from tests.support.builders import job, status


async def test_dry_run_refuses_an_edit_for_pod_security_but_not_for_a_full_quota() -> None:
    kube = AsyncMock()
    executor = Executor(
        kube=kube,
        jobs=JobCache(),
        pods=Mock(),
        render=Mock(return_value={"metadata": {}}),
        groups=AsyncMock(),
        publish=Mock(),
        creation_errors=Mock(),
        events=Mock(),
        metrics=Mock(),
        persisted=Mock(),
    )
    kube.dry_run_pod.side_effect = Forbidden("403", "exceeded quota: full, requested: pods=1")
    assert await executor.dry_run_pods(job(status())) is None

    cause = 'violates PodSecurity "baseline:latest": hostPath volumes (volume "data")'
    kube.dry_run_pod.side_effect = Forbidden("403", cause)
    assert cause in str(await executor.dry_run_pods(job(status())))
