"""Tests which checkpoints belong to a run's lineage after restarts, rollbacks and fresh starts."""

from ciuic.protocol.records import CheckpointId
from ciuic_api.status.job import MAX_LINEAGE_LINKS
from ciuic_api.wire.lineage import Attempt, filter_by_lineage, find_fork_steps, is_on_lineage
from ciuic_operator.model.status import append_lineage_link
from ciuic_operator.planner.checkpoints.selection import merge_attempts
from tests.support.builders import checkpoint, committed, run_state, status

CHAIN = (
    Attempt(attempt=1),
    Attempt(attempt=2, parent=1, restored=checkpoint(15, 1)),
    Attempt(attempt=3, parent=2, restored=checkpoint(10, 1)),
    Attempt(attempt=5, parent=3, restored=checkpoint(12, 3)),
)


def test_fork_steps_never_increase_toward_older_attempts() -> None:
    assert find_fork_steps(5, CHAIN) == {5: None, 3: 12, 2: 10, 1: 10}


def test_checkpoints_after_a_fork_are_excluded() -> None:
    assert is_on_lineage(checkpoint(10, 1), 5, CHAIN)
    assert not is_on_lineage(checkpoint(15, 1), 5, CHAIN), "attempt 3 rolled back to step 10"
    assert not is_on_lineage(checkpoint(11, 2), 5, CHAIN)
    assert not is_on_lineage(checkpoint(4, 4), 5, CHAIN), "an attempt that is not on the chain"


def test_a_fresh_start_ends_the_chain() -> None:
    attempts = (Attempt(attempt=1), Attempt(attempt=2, parent=1, restored=None))
    assert not is_on_lineage(checkpoint(3, 1), 2, attempts)


def test_truncated_lineage_still_reaches_the_last_committed_checkpoint() -> None:
    """S3 has no records of the attempts after the last committed checkpoint, so the status must link back to it."""
    job_status = status(last_committed=committed(40), lineage=(Attempt(attempt=1),))
    for attempt in range(2, 40):
        restored = CheckpointId(step=40 + attempt, attempt=attempt - 1)
        job_status = append_lineage_link(job_status, Attempt(attempt=attempt, parent=attempt - 1, restored=restored))
    assert len(job_status.lineage) == MAX_LINEAGE_LINKS
    links = merge_attempts(job_status, run_state(1, attempts=(Attempt(attempt=1),)))
    assert filter_by_lineage([CheckpointId(40, 1)], 39, links) == [CheckpointId(40, 1)]


def test_an_unknown_parent_ends_the_chain() -> None:
    assert find_fork_steps(3, (Attempt(attempt=3, parent=2, restored=CheckpointId(5, 2)),)) == {3: None, 2: 5}


def test_checkpoints_are_sorted_newest_first() -> None:
    checkpoints = [checkpoint(8, 1), checkpoint(12, 3), checkpoint(16, 1), checkpoint(10, 1)]
    assert filter_by_lineage(checkpoints, 5, CHAIN) == [checkpoint(12, 3), checkpoint(10, 1), checkpoint(8, 1)]
