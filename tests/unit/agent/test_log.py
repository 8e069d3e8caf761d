"""Tests of the pod's log writer when standard output is slow or blocked."""

import os
import sys
import threading
from types import SimpleNamespace

import pytest

from ciuic_agent import log


@pytest.mark.parametrize(("limit", "value"), [("MAX_QUEUED_LINES", 100), ("MAX_QUEUED_BYTES", 400_000)])
def test_blocked_output_drops_lines_and_reports_their_number(monkeypatch, limit, value):
    """The pipe fills up and blocks writes, as it does while containerd restarts."""
    reader, writer = os.pipe()
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=os.fdopen(writer, "wb", buffering=0)))
    monkeypatch.setattr(log, limit, value)
    monkeypatch.setattr(log, "BLOCK_TIMEOUT_SECONDS", 0.05)
    log_writer = log._LogWriter()
    log_writer.backlog = log.Backlog()
    for number in range(300):
        log_writer.put(f"[rank 0] {number} ".encode() + b"x" * 4000, block=True)
    log_writer.put(b"agent message", block=False)
    with os.fdopen(reader, "rb") as read:
        lines = [read.readline()]
        while not lines[-1].startswith(b"[agent] agent message"):
            lines.append(read.readline())
        log_writer.flush(60)
        log_writer.put(b"resumed", block=True)
        assert read.readline() == b"[agent] resumed\n"
    _, *written, warning, marker, _ = lines
    assert [int(line.split()[2]) for line in written] == list(range(len(written))) and len(written) >= 100
    assert warning == f"WARNING standard output was blocked: {300 - len(written)} lines were dropped\n".encode()
    assert marker.endswith(b".300, attempt 0\n"), "readers learn the position after the gap"
    assert len(log_writer.backlog.take()) == 302, "the archive gets every line"


def test_slow_output_loses_no_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=os.fdopen(writer, "wb", buffering=0)))
    monkeypatch.setattr(log, "MAX_QUEUED_LINES", 100)
    monkeypatch.setattr(log, "BLOCK_TIMEOUT_SECONDS", 60.0)
    log_writer = log._LogWriter()
    lines = list[bytes]()

    def read() -> None:
        with os.fdopen(reader, "rb") as stream:
            lines.extend(stream.readline() for _ in range(1001))

    reading = threading.Thread(target=read)
    reading.start()
    for number in range(1000):
        log_writer.put(str(number).encode() + b" " * 4000, block=True)
    reading.join()
    assert [int(line.split()[1]) for line in lines[1:]] == list(range(1000))
