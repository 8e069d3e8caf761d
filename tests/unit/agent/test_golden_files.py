"""The agent reads the journals, the uploaded code and the uploaded datasets of earlier commits."""

import json
from pathlib import Path

import msgspec
import pytest

from ciuic_agent.project.datasets import fetch_datasets
from ciuic_agent.project.snapshot import Snapshot
from ciuic_agent.saves.disk import JOURNAL, Journal, read_record
from ciuic_api.wire.agent_config import Dataset
from ciuic_store.repository import CheckpointRepository
from tests.support.checkpoint_files import read_tree
from tests.support.golden_jobs import GoldenCluster, find_losses, golden
from tests.support.golden_runs import get_run
from tools.processes.jobs import read_agent_config

__all__ = ["golden"]


@pytest.mark.parametrize("place", ["pod", "machine"])
def test_journal_is_read_whole(golden: GoldenCluster, tmp_path: Path, place: str) -> None:
    root = golden.directory if place == "pod" else get_run(golden.commit, "script").unpack(tmp_path)
    (file,) = root.rglob(JOURNAL)
    journal = read_record(file, Journal)
    assert journal is not None and journal.saves
    stored = json.loads(file.read_bytes())
    read = json.loads(msgspec.json.encode(journal))
    for field, value in msgspec.structs.asdict(journal).items():
        if isinstance(value, set):
            stored.get(field, []).sort()
            read[field].sort()
    assert list(find_losses(stored, read)) == []


def test_uploaded_dataset_is_downloaded_whole(golden: GoldenCluster, tmp_path: Path) -> None:
    (pod,) = golden.list_objects("uploaded", "Pod")
    config = read_agent_config(pod)
    (dataset,) = config.datasets
    config = msgspec.structs.replace(
        config,
        store=golden.locate_run("uploaded"),
        datasets=(Dataset(source=dataset.source, path=f"{tmp_path}/data/"),),
        datasets_directory=str(tmp_path),
    )
    fetch_datasets(config, lambda *_: None, has_run=False)
    assert read_tree(tmp_path / "data") == {"a.txt": b"first\n", "more/b.txt": b"second\n"}


def test_uploaded_code_is_found_by_its_digest_and_extracted(golden: GoldenCluster, tmp_path: Path) -> None:
    digest = read_agent_config(*golden.list_objects("uploaded", "Pod")).code_digest
    code = CheckpointRepository(*golden.open_store("uploaded"), compatibility_key="").code
    root = tmp_path / "workspace"
    root.mkdir()
    snapshot = Snapshot(digest, root, tmp_path)
    snapshot.receive(code.read_code(digest), code.get_code_uri(digest))
    snapshot.extract()
    assert read_tree(root) == {"main.py": (golden.directory / "project/main.py").read_bytes()}
