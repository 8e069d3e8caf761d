"""Run the operator and crash it at a chosen point in the execution of a plan.

Usage: crashing_operator.py POINT FIELD VALUE

The process exits when a plan raises the status field FIELD to at least VALUE. POINT is `after-persist` (the status is
written but no action has run) or `after-act` (all actions have run). The field must never decrease, so that a restarted
process does not crash again.
"""

import os
import sys
from unittest.mock import patch

from ciuic_api.status.job import JobStatus
from ciuic_operator import __main__ as entry_point
from ciuic_operator import app
from ciuic_operator.controller.execute import Executor
from ciuic_operator.core.model import Job, Plan, World

CRASH_EXIT_CODE = 86


class CrashingExecute(Executor):
    async def __call__(self, world: World, version: str, plan: Plan) -> float:
        recheck_seconds = await super().__call__(world, version, plan)
        crash_if_due("after-act", world.job.status, plan.status)
        return recheck_seconds

    async def _write(self, job: Job, version: str, status: JobStatus) -> None:
        await super()._write(job, version, status)
        crash_if_due("after-persist", job.status, status)


def crash_if_due(current_point: str, before: JobStatus, after: JobStatus) -> None:
    point, field, value = sys.argv[1:]
    if point == current_point and getattr(before, field) < int(value) <= getattr(after, field):
        os._exit(CRASH_EXIT_CODE)


if __name__ == "__main__":
    with patch.object(app, Executor.__name__, CrashingExecute):
        sys.exit(entry_point.main())
