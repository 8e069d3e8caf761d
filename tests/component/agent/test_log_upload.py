"""Tests that log files reach S3 intact and that an S3 outage does not block the agent."""

import signal
import sqlite3
from pathlib import Path

import pytest

from ciuic_agent import log_upload
from ciuic_agent.log_upload import LogUploader
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, request_start, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import rank_command
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually, until

KEY = "runs/team/tiny/logs/attempt-1/rank-00000.jsonl"


def create_uploader(s3: S3Server, file: Path) -> LogUploader:
    return LogUploader(
        CheckpointRepository(S3Store(s3.config()), "runs/team/tiny", compatibility_key=""), file.parent.parent
    )


def flush(uploader: LogUploader) -> None:
    until(lambda: uploader.poll_flush(writing=False))


@pytest.fixture
def file(s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    path = tmp_path / "logs" / "attempt-1" / "rank-00000.jsonl"
    path.parent.mkdir(parents=True)
    path.write_text("one\n")
    return path


def test_flush_uploads_the_final_content(s3: S3Server, file: Path, caplog: pytest.LogCaptureFixture) -> None:
    uploader = create_uploader(s3, file)
    uploader.start()
    flush(uploader)
    uploaded = s3.bucket_path / KEY
    assert uploaded.read_text() == "one\n"
    assert not uploader.poll_flush(writing=True)
    file.write_text("one\ntwo\n")
    flush(uploader)
    assert uploaded.read_text() == "one\ntwo\n"
    assert not uploader.poll_flush(writing=True)
    file.write_text("one\n2.0\n")
    flush(uploader)
    assert uploaded.read_text() == "one\n2.0\n", "a change without growth is uploaded too"
    assert not uploader.poll_flush(writing=True)
    s3.signal(signal.SIGSTOP)
    file.write_text("one\n2.0\ncrash\n")
    assert not uploader.poll_flush(writing=False) and not uploader.poll_flush(writing=True), (
        "the next attempt starts immediately"
    )
    s3.signal(signal.SIGCONT)
    until(lambda: uploaded.read_text().endswith("crash\n"))
    s3.stop()
    file.write_text("one\ntwo\nthree\n")
    flush(uploader)
    assert len(caplog.messages) == 1 and "cannot upload log files to the store" in caplog.messages[0]


def test_appended_line_is_uploaded_periodically(s3: S3Server, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lost pod never gets to flush its logs."""
    monkeypatch.setattr(log_upload, "UPLOAD_INTERVAL_SECONDS", 0.0)
    file.write_text("a line\n" * 1000)
    create_uploader(s3, file).start()
    uploaded = s3.bucket_path / KEY
    until(uploaded.exists)
    with file.open("a") as stream:
        stream.write("one more\n")
    until(lambda: uploaded.read_text().endswith("one more\n"))


def test_database_is_uploaded_without_its_open_transaction(s3: S3Server, file: Path, tmp_path: Path) -> None:
    """SQLite would treat an uploaded journal as an interrupted transaction and roll it back."""
    database = file.with_name("mlflow.db")
    writer = sqlite3.connect(database, isolation_level=None)
    writer.execute("create table steps (step)")
    writer.execute("insert into steps values (1)")
    writer.execute("begin immediate")
    writer.execute("insert into steps values (2)")
    (file.parent / "mlflow.db-journal").touch()
    uploader = create_uploader(s3, file)
    uploader.start()
    flush(uploader)
    uploaded = s3.bucket_path / "runs/team/tiny/logs/attempt-1"
    assert {path.name for path in uploaded.iterdir()} == {file.name, database.name}
    assert sqlite3.connect(uploaded / database.name).execute("select step from steps").fetchall() == [(1,)]
    writer.close()


def test_unreadable_file_does_not_block_others(s3: S3Server, file: Path, caplog: pytest.LogCaptureFixture) -> None:
    file.with_name("mlflow.db").write_text("no database")
    uploader = create_uploader(s3, file)
    uploader.start()
    flush(uploader)
    assert (s3.bucket_path / KEY).read_text() == "one\n"
    assert len(caplog.messages) == 1 and "cannot upload mlflow.db to the store" in caplog.messages[0]


async def test_logs_are_uploaded_before_uploads_done_is_reported(
    s3: S3Server, agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(
        environment=s3.environment(),
        store=s3.config(),
        training={"trackers": ["JsonLines"]},
        command=rank_command("log", "a step"),
    )
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(
        0, "all uploads finish", lambda report: has_exited(report) and report.uploads_done
    )
    assert (s3.bucket_path / "runs/team/tiny/logs/attempt-1/steps").read_text() == "a step"


async def test_final_log_upload_does_not_wait_for_checkpoints(
    s3: S3Server, agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """Other pods' shards may never arrive, and a finishing agent has only a limited grace period."""
    trigger = tmp_path / "trigger"
    uploaded = s3.bucket_path / "runs/team/tiny/logs/attempt-1/steps"
    agent = new_agent(
        nodes=2,
        environment=s3.environment(),
        store=s3.config(),
        training={"trackers": ["JsonLines"]},
        command=rank_command("log-and-wait", trigger),
    )
    await start_ranks(agent_server, agent)
    await eventually("the first line", uploaded.exists)
    trigger.touch()
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert not report.uploads_done
    await eventually("the last line", lambda: uploaded.read_text().endswith("final error\n"))


async def test_profiler_trace_is_uploaded_before_uploads_done_is_reported(
    s3: S3Server, agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The upload must survive a brief S3 outage, because the trace is lost with the pod."""
    trigger = tmp_path / "trigger"
    agent = new_agent(environment=s3.environment(), store=s3.config(), command=rank_command("profile", trigger))
    await start_ranks(agent_server, agent)
    s3.stop()
    trigger.touch()
    assert not (await agent_server.wait_for_report(0, "the rank exits", has_exited)).uploads_done
    s3.start()
    await agent_server.wait_for_report(0, "all uploads finish", lambda report: report.uploads_done)
    assert (s3.bucket_path / "runs/team/tiny/diagnostics/profiles/trace").read_text() == "trace data"
