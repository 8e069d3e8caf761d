"""Opens local runs without starting them, and leaves the records that their runner and agent would."""

import os
import shlex
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.status.job import State
from ciuic_api.wire.messages import Owner
from ciuic_cli.local.continuation import CHECKSUM_FIELD
from ciuic_cli.local.manifest import LocalJob, build_local_job
from ciuic_cli.local.run import Run, open_run
from ciuic_store.backends.factory import open_store
from ciuic_store.claims import ClaimLog
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob import Task
from deepseekjob.cluster.machine import NAMESPACE, ROOT_ENV, Machine, find_root

Json = dict[str, Any]
TRAINED: Json = {"state": "Suspended", "attempt": 1, "hasTrained": True}
SAVED = TRAINED | {"lastCheckpoint": {"step": 5, "attempt": 1, "tier": "Directory", "at": "2030-01-01T00:00:00Z"}}
COMPLETE: Json = {"state": "Complete"}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty project directory on a machine without GPUs."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.delenv(ROOT_ENV, raising=False)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr("ciuic_cli.local.manifest.list_visible_gpus", lambda _: [])
    monkeypatch.setattr("ciuic_cli.local.run.require_trainer", lambda: None)
    return tmp_path / "project"


def build_job(line: str = "python train.py", **options: Any) -> LocalJob:
    return build_local_job(Task(command=shlex.split(line), **options), find_root())


def open_and_close(line: str = "python train.py", leaves: Json | None = None, **options: Any) -> Run:
    """Open a run, and close it with the status `leaves`."""
    run = open_run(Machine(find_root()), build_job(line, **options))
    os.close(run.lock_fd)
    if leaves is not None:
        run.directory.write("job", run.body | {"status": leaves})
    return run


def claim(run: Run, attempt: int = 1, *, has_checkpoint: bool = True) -> Run:
    """Make a run the owner of its place in the store."""
    assert run.location is not None
    store = open_store(run.location.config)
    cluster = run.machine.read_cluster_uid()
    owner = Owner(uid=run.job.uid, cluster=cluster, namespace=NAMESPACE, name=run.name, attempt=attempt)
    assert ClaimLog(store, run.location.prefix).claim(owner, run.job.take_over or "") is None
    if has_checkpoint:
        store.put(f"{run.location.prefix}/manifests/5.a{attempt}.{run.job.uid}.json", b"{}")
    record_end(run, None)
    return run


def record_end(run: Run, state: State | None) -> None:
    assert run.location is not None
    spec = run.body["spec"] | {CHECKSUM_FIELD: run.program_checksum}
    summary = RunSummary(
        namespace=NAMESPACE, name=run.name, uid=run.job.uid, created=1, updated=1, spec=spec, state=state
    )
    RunArchive(open_store(run.location.config), run.location.prefix).put_summary(summary)
