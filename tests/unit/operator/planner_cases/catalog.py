"""All cases of the planner in one list."""

from tests.unit.operator.planner_cases import (
    admission,
    capacity,
    completion,
    divergence,
    earlier_jobs,
    launchers,
    projects,
    recovery,
    running,
    spares,
    startup,
    user_requests,
)

CASES = (
    *startup.CASES,
    *admission.CASES,
    *earlier_jobs.CASES,
    *launchers.CASES,
    *projects.CASES,
    *running.CASES,
    *recovery.CASES,
    *spares.CASES,
    *capacity.CASES,
    *completion.CASES,
    *user_requests.CASES,
    *divergence.CASES,
)
