"""A SQLite database that the script keeps open survives the loss of its disk."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.watch import databases
from tests.support.saving_job import SavingJob, list_findings, save_state

MODES = ["DELETE", "TRUNCATE", "PERSIST", "WAL"]
WRITER = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None)
for line in sys.stdin:
    for statement in line.split(";"):
        database.execute(statement).fetchall()
    print(flush=True)
"""
UNCOMMITTED = "BEGIN; UPDATE trials SET number = -1, padding = zeroblob(200000)"
"""This exceeds the cache, so SQLite writes it to the files."""


class Study:
    """A process that fails if it ever finds its database locked."""

    def __init__(self, job, mode):
        self.job = job
        self.path = job.script.root / "study"
        self.process = subprocess.Popen(
            [sys.executable, "-S", "-c", WRITER, self.path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.execute(f"PRAGMA journal_mode={mode}; PRAGMA cache_size=5; CREATE TABLE trials (number, padding)")

    def execute(self, statements):
        print(f"{statements}", file=self.process.stdin, flush=True)
        assert self.process.stdout.readline()
        self.job.script.open_files = {str(path): Access.UPDATE for path in self.path.parent.glob("study*")}

    def add_trials(self, steps):
        for step in steps:
            self.execute(f"INSERT INTO trials VALUES ({step}, '')")
            self.job.step(step, 9)
            self.job.pods[0].watcher.backups.refresh()

    def close(self):
        self.process.kill()
        self.process.communicate()
        self.job.script.open_files = {}

    def read_trials(self):
        with closing(sqlite3.connect(self.path)) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return [number for (number,) in database.execute("SELECT number FROM trials")]


@pytest.fixture(params=MODES)
def study(request, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    study = Study(SavingJob(tmp_path), request.param)
    yield study
    if study.process.returncode is None:
        study.close()


def lose_node(study):
    study.close()
    study.job.replace_pod()
    study.job.start()


@pytest.mark.parametrize("is_in_checkpoint", [False, True])
def test_committed_rows_survive_a_lost_node(study, is_in_checkpoint):
    job = study.job
    study.add_trials(range(1, 9))
    study.execute(UNCOMMITTED)
    job.step(9)
    job.pods[0].watcher.backups.refresh()
    assert not list_findings(job)
    assert len(list(job.base.glob("disk-0/.*/*/0/held/*"))) <= 3
    if is_in_checkpoint:
        save_state(job, 10)
    else:
        job.update_mirror()
    lose_node(study)
    assert [path.name for path in study.path.parent.glob("study*")] == ["study"]
    assert study.read_trials() == list(range(1, 9))


def test_commit_during_a_copy_succeeds_and_is_not_torn(study, monkeypatch):
    study.add_trials([1, 2, 3])
    study.execute(UNCOMMITTED)
    copy_file = databases.copy_file
    pending = ["UPDATE trials SET number = 7, padding = ''; COMMIT"]

    def copy_and_commit(source, target):
        copy_file(source, target)
        if pending:
            study.execute(pending.pop())

    monkeypatch.setattr(databases, "copy_file", copy_and_commit)
    monkeypatch.setattr(databases, "RETRY_SECONDS", 60)
    study.job.pods[0].watcher.backups.refresh()
    study.job.update_mirror()
    lose_node(study)
    assert study.read_trials() == [7, 7, 7]


@pytest.mark.parametrize("replaces_pod", [False, True])
def test_backup_never_replaces_newer_rows(study, replaces_pod):
    job = study.job
    study.add_trials([1, 2, 3])
    save_state(job, 4)
    study.execute("INSERT INTO trials VALUES (4, '')")
    study.execute(UNCOMMITTED)
    study.close()
    job.stop(Ending.KILLED)
    if replaces_pod:
        job.replace_pod()
    job.start()
    assert study.read_trials() == [1, 2, 3, 4]


def test_database_without_room_for_a_backup_is_named(study, monkeypatch):
    monkeypatch.setattr("ciuic_agent.saves.disk.Disk.measure_free_bytes", lambda *_, **__: 0)
    study.add_trials(range(1, 5))
    assert str(study.path) in list_findings(study.job)[0]
