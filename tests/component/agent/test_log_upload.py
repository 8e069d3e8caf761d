"""Tests that log files reach S3 intact and that an S3 outage does not block the agent."""

import signal
import sqlite3
from pathlib import Path

import pytest

from ciuic_trainer.agent import log_upload
from ciuic_trainer.agent.log_upload import LogUploader
from ciuic_trainer.storage.s3 import Store
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import exited, released, started
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import rank_command
from tests.support.processes.s3_server import Gateway
from tests.support.waiting import eventually, until

KEY = "runs/team/tiny/logs/attempt-1/rank-00000.jsonl"


def finish(upload: LogUploader) -> None:
    until(lambda: upload.poll_flush(writing=False))


@pytest.fixture
def file(s3: Gateway, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    path = tmp_path / "logs" / "attempt-1" / "rank-00000.jsonl"
    path.parent.mkdir(parents=True)
    path.write_text("one\n")
    return path


def test_flush_uploads_the_final_content(s3: Gateway, file: Path, caplog: pytest.LogCaptureFixture) -> None:
    upload = LogUploader(Store(s3.config()), "runs/team/tiny", file.parent.parent)
    upload.start()
    finish(upload)
    there = s3.bucket_path / KEY
    assert there.read_text() == "one\n"
    assert not upload.poll_flush(writing=True)
    file.write_text("one\ntwo\n")
    finish(upload)
    assert there.read_text() == "one\ntwo\n"
    assert not upload.poll_flush(writing=True)
    file.write_text("one\n2.0\n")
    finish(upload)
    assert there.read_text() == "one\n2.0\n", "a change without growth is uploaded too"
    assert not upload.poll_flush(writing=True)
    s3.signal(signal.SIGSTOP)
    file.write_text("one\n2.0\ncrash\n")
    assert not upload.poll_flush(writing=False) and not upload.poll_flush(writing=True), (
        "the next attempt starts immediately"
    )
    s3.signal(signal.SIGCONT)
    until(lambda: there.read_text().endswith("crash\n"))
    s3.stop()
    file.write_text("one\ntwo\nthree\n")
    finish(upload)
    assert len(caplog.messages) == 1 and "cannot upload log files to S3" in caplog.messages[0]


def test_appended_line_is_uploaded_periodically(s3: Gateway, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lost pod never gets to flush its logs."""
    monkeypatch.setattr(log_upload, "UPLOAD_INTERVAL_SECONDS", 0.0)
    file.write_text("a line\n" * 1000)
    LogUploader(Store(s3.config()), "runs/team/tiny", file.parent.parent).start()
    there = s3.bucket_path / KEY
    until(there.exists)
    with file.open("a") as opened:
        opened.write("one more\n")
    until(lambda: there.read_text().endswith("one more\n"))


def test_database_is_uploaded_without_its_open_transaction(s3: Gateway, file: Path, tmp_path: Path) -> None:
    """SQLite would treat an uploaded journal as an interrupted transaction and roll it back."""
    database = file.with_name("mlflow.db")
    writer = sqlite3.connect(database, isolation_level=None)
    writer.execute("create table steps (step)")
    writer.execute("insert into steps values (1)")
    writer.execute("begin immediate")
    writer.execute("insert into steps values (2)")
    (file.parent / "mlflow.db-journal").touch()
    upload = LogUploader(Store(s3.config()), "runs/team/tiny", file.parent.parent)
    upload.start()
    finish(upload)
    there = s3.bucket_path / "runs/team/tiny/logs/attempt-1"
    assert {one.name for one in there.iterdir()} == {file.name, database.name}
    assert sqlite3.connect(there / database.name).execute("select step from steps").fetchall() == [(1,)]
    writer.close()


def test_unreadable_file_does_not_block_others(s3: Gateway, file: Path, caplog: pytest.LogCaptureFixture) -> None:
    file.with_name("mlflow.db").write_text("no database")
    upload = LogUploader(Store(s3.config()), "runs/team/tiny", file.parent.parent)
    upload.start()
    finish(upload)
    assert (s3.bucket_path / KEY).read_text() == "one\n"
    assert len(caplog.messages) == 1 and "cannot upload mlflow.db to S3" in caplog.messages[0]


async def test_logs_are_uploaded_before_uploads_done_is_reported(s3: Gateway, hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(
        environment=s3.environment(),
        store=s3.config(),
        training={"trackers": ["JsonLines"]},
        command=rank_command("log", "a step"),
    )
    await released(hub, agent)
    await hub.told(0, "all uploads finish", lambda report: exited(report) and report.uploads_done)
    assert (s3.bucket_path / "runs/team/tiny/logs/attempt-1/steps").read_text() == "a step"


async def test_final_log_upload_does_not_wait_for_checkpoints(
    s3: Gateway, hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    """Other pods' shards may never arrive, and a finishing agent has only a limited grace period."""
    trigger, there = tmp_path / "trigger", s3.bucket_path / "runs/team/tiny/logs/attempt-1/steps"
    agent = new_agent(
        nodes=2,
        environment=s3.environment(),
        store=s3.config(),
        training={"trackers": ["JsonLines"]},
        command=rank_command("log-and-wait", trigger),
    )
    await started(hub, agent)
    await eventually("the first line", there.exists)
    trigger.touch()
    ended = await hub.told(0, "the rank exits", exited)
    assert not ended.uploads_done
    await eventually("the last line", lambda: there.read_text().endswith("why it failed\n"))


async def test_profiler_trace_is_uploaded_before_uploads_done_is_reported(
    s3: Gateway, hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The upload must survive a brief S3 outage, because the trace is lost with the pod."""
    trigger = tmp_path / "trigger"
    agent = new_agent(environment=s3.environment(), store=s3.config(), command=rank_command("profile", trigger))
    await started(hub, agent)
    s3.stop()
    trigger.touch()
    assert not (await hub.told(0, "the rank exits", exited)).uploads_done
    s3.start()
    await hub.told(0, "all uploads finish", lambda report: report.uploads_done)
    assert (s3.bucket_path / "runs/team/tiny/evidence/profiles/trace").read_text() == "of two steps"
