"""Runs the built-in trainer under real agents."""

from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.directives import has_exited
from tests.component.agent.snapshot_job import Job
from tests.support.processes.agents import attempt_link, start_directive


@pytest.fixture
def prefork() -> bool:
    return True


async def train_to_the_end(
    job: Job, run: CheckpointRepository, last: CheckpointId, restore: CheckpointId | None, **fields: Any
) -> Any:
    """Run the attempt that ends with the checkpoint `last`, and return the digests of each rank's state in the
    store."""
    (agent,) = job.agents
    attempt = last.attempt
    await job.quiesce(attempt)
    ready = await job.wait_for_report(0, "a rendezvous", lambda report: report.rendezvous)
    job.lineage += (attempt_link(attempt, attempt - 1 or None, restore),)
    directive = start_directive(attempt, ready.rendezvous, 0, restore, "Store", job.lineage, **fields)
    await job.agent_server.send_directive(agent.incarnation, directive)
    report = await job.wait_for_report(
        0, "the ranks exit", lambda r: r.attempt == attempt and (r.failure or has_exited(r))
    )
    assert {(rank.exit_code, rank.step) for rank in report.ranks} == {(0, last.step)}, agent.log
    await job.wait_for_report(0, "the commit", lambda report: report.upload.committed == last)
    reader = run.reader.open_reader(run.catalog.get_manifest(last))
    return [reader.read_header(rank.rank).state["digests"] for rank in report.ranks]
