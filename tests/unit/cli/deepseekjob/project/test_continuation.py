"""Tests what `run --resume` plans, with a fake API server and a directory as the store. A pod test covers the copy."""

from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from tests.support.stored_versions import store_update
from tests.unit.cli.fake_api import TINY
from tests.unit.cli.projects import STORE, Project, project

__all__ = ["project"]


@pytest.fixture
def earlier(project: Project) -> Any:
    """Return the running job `tiny`, which has one checkpoint."""
    for module in ("project.continuation", "cluster.store"):
        project.monkeypatch.setattr(f"deepseekjob.{module}.open_run_store", lambda *_: nullcontext(project.store))
    run = CheckpointRepository(project.store, "runs/x/tiny", compatibility_key="", job_uid="old")
    checkpoint = CheckpointId(40, 1)
    run.writer.put_shard(
        ShardRecord(checkpoint=checkpoint, rank=0, world_size=1, size_bytes=1, crc32s=(0,)),
        MemoryReader(memoryview(b"w")),
    )
    run.writer.commit(checkpoint, [Attempt(attempt=1)], 1)
    job = project.api.responses[f"GET {TINY}"][1]
    job["metadata"]["namespace"] = "x"
    job["spec"] = {"nodes": 2, "command": ["x"], "checkpoint": STORE | {"directory": "/volume/out"}}
    return job


def test_new_job_gets_its_own_run_after_the_copy(project: Project, earlier: Any) -> None:
    project.monkeypatch.setattr("deepseekjob.project.continuation.run_in_pod", copy := Mock(side_effect=[1, 0]))
    arguments = "-d --name fixed --resume tiny -- python train.py"
    assert "was not copied" in str(project.run(arguments).exception) and not project.list_writes()
    assert "job tiny had 2 pods" in project.run(arguments).stderr
    ((_, job),) = project.list_writes()
    assert job["spec"]["checkpoint"] == {"run": "x/fixed", "directory": "/volume/out"}
    assert copy.call_args.args[3] == ["s3://bucket/runs/x/fixed", "--checkpoint=latest", "--ranks=1"]


def test_job_with_the_name_of_a_deleted_one_needs_no_copy(project: Project, earlier: Any) -> None:
    del project.api.responses[f"GET {TINY}"]
    assert project.run("-d --name tiny --resume tiny -- python train.py").exit_code == 0
    assert project.list_writes()[0][1]["spec"]["checkpoint"] == {"run": "x/tiny"}


@pytest.mark.parametrize(
    ("options", "settings", "message"),
    [
        ("--resume tiyn", {}, "there is no job tiyn"),
        ("--resume tiny", {"run": "x/empty"}, "nothing to resume"),
        ("--resume tiny --name tiny", {}, "already exists"),
        ("--resume tiny", {"s3": {"endpoint": "https://elsewhere.example"}}, "the new job has another store"),
        ("--resume tiny --mount shared:/volume", {}, "is still saving to /volume/out"),
    ],
)
def test_refusal_creates_nothing(project: Project, earlier: Any, options: str, settings: Any, message: str) -> None:
    earlier["spec"]["checkpoint"] |= settings
    project.api.responses["GET /api/v1/namespaces/x/persistentvolumeclaims/shared"] = (403, {})
    assert message in str(project.run(f"{options} -- python train.py").exception) and not project.list_writes()


def test_job_without_a_checkpoint_is_continued_from_its_files(project: Project, earlier: Any) -> None:
    earlier["spec"]["checkpoint"] = STORE | {"run": "x/files"}
    store_update(CheckpointRepository(project.store, "runs/x/files", compatibility_key="", job_uid="old"), {"a": b"1"})
    project.monkeypatch.setattr("deepseekjob.project.continuation.run_in_pod", copy := Mock(return_value=0))
    assert "starts with the files" in project.run("-d --name fixed --resume tiny -- python train.py").stderr
    assert copy.called and project.list_writes()[0][1]["spec"]["checkpoint"] == {"run": "x/fixed"}
