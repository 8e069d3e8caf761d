"""Tests that a rank-local automatic save in the store is never selected for a job of another size."""

from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_api.wire.lineage import Attempt
from ciuic_operator.planner.checkpoints.selection import select_checkpoint
from ciuic_store.__main__ import main
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config, quiesced_report, restarting
from tests.support.stored_files import describe_part, upload_part, view_part

OWN, BEFORE_STOP, PERIODIC = (CheckpointId(step, 1) for step in (10, 15, 20))


def open_run(directory: Path) -> CheckpointRepository:
    config = parse_url(str(directory))
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key="", job_uid="job")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return the run of a job with 8 ranks."""
    run = open_run(tmp_path / "source")
    for item in (OWN, BEFORE_STOP, PERIODIC):
        part = describe_part(
            "/out", item, files={}, world_size=8, is_automatic=item != OWN, is_rank_local=item == PERIODIC
        )
        upload_part(run, view_part(part))
        assert not run.writer.commit(item, [Attempt(attempt=1)], 1)
    return tmp_path / "source"


@pytest.mark.parametrize(("ranks", "expected"), [(8, PERIODIC), (4, BEFORE_STOP)])
def test_a_job_restores_the_newest_checkpoint_that_fits(source: Path, ranks: int, expected: CheckpointId) -> None:
    scanner = RunScanner(agent_config(nodes=1, ranks_per_node=ranks), "boot", open_run(source))
    scanner.scan(2)
    selection = select_checkpoint(restarting(), {0: quiesced_report(0, 2, run=scanner.run_state)}, 1, has_store=True)
    assert (selection.checkpoint, selection.base) == (expected, OWN)
    assert ("only a job with 8 ranks" in selection.message) == (ranks != 8)


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--ranks=8", PERIODIC),
        ("--ranks=4", BEFORE_STOP),
        ("--checkpoint=latest", BEFORE_STOP),
        ("--checkpoint=20", PERIODIC),
    ],
)
def test_a_fork_copies_the_newest_checkpoint_that_fits(source: Path, option: str, expected: CheckpointId) -> None:
    main(["fork", str(source), str(source.with_name("fork")), option])
    base = set() if option == "--checkpoint=20" else {OWN}  # It has the script's directory.
    assert set(open_run(source.with_name("fork")).catalog.list_checkpoints()) == {expected, *base}


def test_a_fork_is_refused_if_no_checkpoint_fits(source: Path, tmp_path: Path) -> None:
    main(["fork", str(source), str(tmp_path / "periodic"), "--checkpoint=20"])
    with pytest.raises(SystemExit, match="only a job with 8 ranks"):
        main(["fork", str(tmp_path / "periodic"), str(tmp_path / "smaller"), "--ranks=4"])
