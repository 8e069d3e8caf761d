"""A pod's log that nobody reads holds nobody up for long, and says what it lacks."""

import os
import sys
import threading
from types import SimpleNamespace

import pytest

from ciuic_trainer.agent.util import log as output


def test_a_log_that_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    """As while containerd is restarted: the pipe fills up, and writes to it wait."""
    reader, writer = os.pipe()
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=os.fdopen(writer, "wb", buffering=0)))
    monkeypatch.setattr(output, "MAX_QUEUED_LINES", 100)
    monkeypatch.setattr(output, "BLOCK_TIMEOUT_SECONDS", 0.05)
    log = output._LogWriter()
    for number in range(300):
        log.put(f"line {number} ".encode() + b"x" * 10_000, block=True)
    log.put(b"a sentence of the agent", block=False)
    with os.fdopen(reader, "rb") as read:
        lines = [read.readline()]
        while not lines[-1].startswith(b"a sentence"):
            lines.append(read.readline())
        log.flush(60)
        log.put(b"goes on", block=True)
        assert read.readline() == b"goes on\n"
    there = len(lines) - 2
    assert [int(line.split()[1]) for line in lines[:-2]] == list(range(there)) and there >= 100
    assert lines[-2] == f"[agent] WARNING standard output was blocked: {300 - there} lines were dropped\n".encode()


def test_a_log_that_is_slow_lacks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(buffer=os.fdopen(writer, "wb", buffering=0)))
    monkeypatch.setattr(output, "MAX_QUEUED_LINES", 100)
    monkeypatch.setattr(output, "BLOCK_TIMEOUT_SECONDS", 60.0)
    log, lines = output._LogWriter(), list[bytes]()

    def read() -> None:
        with os.fdopen(reader, "rb") as opened:
            lines.extend(opened.readline() for _ in range(1000))

    reading = threading.Thread(target=read)
    reading.start()
    for number in range(1000):
        log.put(str(number).encode() + b" " * 10_000, block=True)
    reading.join()
    assert [int(line) for line in lines] == list(range(1000))
