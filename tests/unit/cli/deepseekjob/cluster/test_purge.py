"""Tests which objects a purge deletes, with a directory as the store."""

import os
import time
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import Owner
from ciuic_cli.commands.delete import _print_plan
from ciuic_store.backends.factory import open_store
from ciuic_store.claims import ClaimLog
from ciuic_store.repository.layout import RESULTS_LISTING, RESULTS_RECORD
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.purge import plan_purge, purge_run

PREFIX = "runs/x/tiny"
CODE = f"code/{'a' * 64}.tar.gz"
MODEL = ("export/ciuic_export.json", "export/model.safetensors", "export/config.json")
EXPORTS: dict[str, Any] = {"training": {"export": {}}}


class Folder:
    def __init__(self, root: Path) -> None:
        self.store = open_store(StoreConfig(bucket="claim", prefix=PREFIX, directory=str(root)))

    def put(self, *paths: str) -> None:
        for path in paths:
            self.store.put(f"{PREFIX}/{path}", b"data")

    def add_checkpoint(self, uid: str, attempt: int) -> None:
        name = f"5.a{attempt}.{uid}"
        self.put(f"manifests/{name}.json", f"steps/{name}/rank-00000", f"chunks/0/{name}.ab12", CODE)

    def add_summary(self, uid: str, created: float, **fields: Any) -> None:
        summary = RunSummary(namespace="x", name="tiny", uid=uid, created=created, updated=created, **fields)
        RunArchive(self.store, PREFIX).put_summary(summary)

    def add_job(self, attempt: int, cluster: str = "here", **fields: Any) -> None:
        uid = f"uid-{attempt}"
        owner = Owner(uid=uid, cluster=cluster, namespace="x", name="tiny", attempt=attempt)
        assert ClaimLog(self.store, PREFIX).claim(owner, f"uid-{attempt - 1}") is None
        self.add_summary(uid, attempt, attempt=attempt, **fields)
        self.add_checkpoint(uid, attempt)
        self.put(f"mirror/{attempt}.{uid}/0.json", f"logs/attempt-{attempt}/a")

    def list_paths(self) -> set[str]:
        return {entry.key.removeprefix(f"{PREFIX}/") for entry in self.store.list(f"{PREFIX}/")}

    def purge(self, *, earlier_jobs: bool = False) -> set[str]:
        """Purge the newest job, and return the remaining paths."""
        job = {"metadata": {"namespace": "x", "name": "tiny"}, "spec": {"checkpoint": {"path": "pvc://claim/runs"}}}
        location = RunLocation.from_job(job)
        assert location is not None
        plan = plan_purge(self.store, location, "tiny", None, "here", [], earlier_jobs=earlier_jobs)
        _print_plan(plan)
        purge_run(self.store, plan, lambda _count: None)
        return self.list_paths()


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


def test_foreign_files_stay(folder: Folder) -> None:
    foreign = {"code/train.py", "logs/slurm.out", "results/old/model.pt", "export/model.safetensors", "archive/a.tar"}
    folder.put(*foreign)
    folder.add_job(1, spec=EXPORTS)
    assert folder.purge() == foreign


def test_results_and_copied_updates_go_with_their_job(folder: Folder) -> None:
    folder.put("mirror/0.fork/0.final.json", "chunks/0/0.a0.source.ab12", "results/notes.txt")
    folder.add_job(1)
    folder.put("results/model.pt", f"results/{RESULTS_LISTING}")
    folder.store.put(f"{PREFIX}/{RESULTS_RECORD}", b'{"job_uid": "uid-1", "names": ["model.pt"]}')
    earlier = folder.list_paths()
    folder.add_job(2)
    assert folder.purge() == earlier
    assert folder.purge() == {"results/notes.txt"}


def test_earlier_job_is_left_as_it_was(folder: Folder, capsys: pytest.CaptureFixture[str]) -> None:
    folder.add_job(1, spec=EXPORTS, state="Complete")
    folder.put(*MODEL)
    earlier = folder.list_paths()
    folder.put("starts/2")
    folder.add_job(2, spec=EXPORTS)
    assert folder.purge() == earlier and "1 other job" in capsys.readouterr().out
    folder.add_summary("never-started", created=3)
    assert folder.purge() == earlier and "exported model" not in capsys.readouterr().out
    assert not folder.purge() and "exported model" in capsys.readouterr().out


def test_file_that_was_added_to_an_export_stays(folder: Folder, tmp_path: Path) -> None:
    folder.add_job(1, spec=EXPORTS, state="Complete")
    folder.put(*MODEL, "export/model.gguf")
    os.utime(tmp_path / PREFIX / "export/model.gguf", (time.time() + 60,) * 2)
    assert folder.purge() == {"export/model.gguf"}


def test_copied_checkpoint_belongs_only_to_a_job_that_continues_it(folder: Folder) -> None:
    folder.add_checkpoint("source", 3)
    copied = folder.list_paths()
    folder.put("starts/4")
    folder.add_job(4)
    assert folder.purge() == copied
    folder.add_job(4)
    assert not folder.purge()


def test_earlier_jobs_do_not_include_those_of_another_cluster(folder: Folder) -> None:
    folder.add_job(1, cluster="there")
    foreign = folder.list_paths()
    folder.add_job(2)
    folder.add_job(3)
    assert folder.purge(earlier_jobs=True) == foreign
