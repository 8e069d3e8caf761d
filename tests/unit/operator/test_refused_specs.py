"""Tests how the operator treats a spec that the API server refuses to build pods from, or to complete with defaults."""

from unittest.mock import AsyncMock, Mock

from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.controller.accepted_specs import AcceptedSpecs
from ciuic_operator.controller.execute import Executor
from ciuic_operator.controller.job_cache import JobCache
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.runtime.errors import Forbidden, Invalid
from tests.support.builders import PATH, job, status, world
from tests.support.kube_objects import job_body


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


async def test_refused_defaults_are_remembered_by_the_next_operator() -> None:
    kube, jobs = AsyncMock(), JobCache()
    kube.get_job.return_value = job_body(image="own")
    kube.get_defaults.return_value = {"spec": {"checkpoint": {"path": PATH}}}
    kube.write_job_defaults.side_effect = Invalid("422", "a rule failed")
    jobs.update(job_body(image="own"))
    specs = AcceptedSpecs(kube, jobs, AsyncMock())
    await specs.add_defaults("u")
    parsed = jobs.get("u")
    assert parsed is not None
    first = await specs.save(parsed, planner.plan(world(parsed.job)))

    plan = planner.plan(world(parse(job_body(version=2, status=first.status.to_json(), image="own")).job))
    assert plan.reason is Reason.INVALID_SPEC and "a rule failed" in plan.status.message
