"""Tests of the order, the limits and the interruption of the upload of outputs."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from ciuic_agent.checkpoints import outputs
from ciuic_agent.checkpoints.outputs import OutputUploader
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import Ending
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.factory import open_store
from ciuic_store.repository import CheckpointRepository
from tests.support.checkpoint_files import read_tree, write_file


@dataclass
class Workspace:
    root: Path

    def is_input(self, path: Path) -> bool:
        return False


@pytest.fixture
def uploader(tmp_path: Path) -> OutputUploader:
    for name in ("store/.keep", "workspace/model.bin", "workspace/samples/1.png"):
        write_file(tmp_path / name, "data")
    store = open_store(StoreConfig(bucket="", prefix="run", directory=str(tmp_path / "store")))
    repository = CheckpointRepository(store, "run", compatibility_key="", job_uid="job")
    source = SnapshotSource(dict, repository)
    result = OutputUploader(source, repository)
    result.workspace = Workspace(tmp_path / "workspace")
    result.handle_ranks_starting(1, 0)
    return result


def upload_all(uploader: OutputUploader, tmp_path: Path) -> set[str]:
    while uploader.upload_next(lambda: False):
        pass
    return set(read_tree(tmp_path / "store/run/outputs/a1.job"))


def test_checkpoint_interrupts_an_output_that_is_then_uploaded_again(uploader: OutputUploader, tmp_path: Path) -> None:
    uploader.handle_ranks_exited(Ending.SUCCEEDED)
    assert uploader.upload_next(lambda: False)
    answers = iter([False])  # The checkpoint appears once the transfers have begun.
    uploader.upload_next(lambda: next(answers, True))
    assert uploader.delays_completion and not list(tmp_path.glob("store/run/outputs/a1.job/model.bin"))
    assert upload_all(uploader, tmp_path) == {"model.bin", "samples/1.png"}
    assert not uploader.is_busy


def test_files_beyond_the_limit_are_reported(
    uploader: OutputUploader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "MAX_WORKSPACE_FILES", 1)
    uploader.handle_ranks_exited(Ending.SUCCEEDED)
    assert upload_all(uploader, tmp_path) == {"model.bin"}
    assert uploader.list_unsaved() == (str(tmp_path / "workspace/samples/1.png"),)


def test_only_an_ending_pod_waits_for_the_outputs_of_a_failure_and_not_forever(
    uploader: OutputUploader, monkeypatch: pytest.MonkeyPatch
) -> None:
    uploader.handle_ranks_exited(Ending.SUCCEEDED)
    uploader.begin_attempt()
    assert not uploader.is_busy
    uploader.handle_pod_ending()
    assert uploader.is_busy and not uploader.delays_completion
    monkeypatch.setattr(outputs, "BEST_EFFORT_SECONDS", 0)
    uploader.begin_attempt()
    uploader.handle_pod_ending()
    assert not uploader.is_busy
