"""Tests of tracking how much of a rank's output has been processed."""

import os
import threading
from functools import partial

import pytest

from ciuic.ipc.processes import FatalError
from ciuic_agent.ranks import output as output_module
from ciuic_agent.ranks import processes
from ciuic_agent.ranks.hidden_failures import add_error
from ciuic_agent.ranks.output import LINE_BYTES, LOOKAHEAD_BYTES, RankOutput, render_line
from ciuic_api.pod_log import CONTINUED_SUFFIX, MAX_LINE_BYTES, RECORDED_ERROR_NOTE
from ciuic_store.redaction import redact_bytes
from tools.processes.waiting import eventually


def test_output_counts_as_processed_only_after_the_last_line() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"Traceback\nKeyError")
    os.close(writer)
    count = output.count_written_bytes()
    lines = output.read_lines()
    assert count == len(b"Traceback\nKeyError") and not output.has_processed(count)
    for line in (b"Traceback", b"KeyError"):
        assert next(lines).data == line and not output.has_processed(count), "the line is still being processed"
    assert list(lines) == [] and output.has_processed(count) and output.count_written_bytes() == count


def test_later_output_of_an_orphan_is_not_awaited() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"KeyError\n")
    count = output.count_written_bytes()
    lines = output.read_lines()
    assert next(lines).data == b"KeyError"
    for _ in range(2):
        os.write(writer, b"I live\n")
        assert next(lines).data == b"I live"
        assert output.has_processed(count) and not output.has_processed(output.count_written_bytes())
    os.close(writer)
    assert list(lines) == []


async def test_incomplete_line_counts_as_processed_while_the_pipe_is_open() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"17 %")
    thread = threading.Thread(target=list, args=(output.read_lines(),))
    thread.start()
    await eventually("the reader waits for more", lambda: output.has_processed(4))
    os.close(writer)
    thread.join()


async def test_progress_bar_is_delivered_before_its_line_ends() -> None:
    """The line may last a whole epoch, which is longer than log rules wait."""
    reader, writer = os.pipe()
    bars: list[str] = []
    thread = threading.Thread(
        target=list, args=(RankOutput(reader).read_lines(lambda bar: bars.append(render_line(bar))),)
    )
    thread.start()
    for step in range(3):
        os.write(writer, b"\r %d/100" % step)
        await eventually("the update is delivered", partial(bars.__contains__, f" {step}/100"))
    os.close(writer)
    thread.join()


def forward(data, monkeypatch, tmp_path):
    """Return the lines that rank 3 logs for some output, and the rank."""
    (tmp_path / "output").write_bytes(data)
    logged = []
    monkeypatch.setattr(processes, "write_line", lambda line: logged.append(redact_bytes(line)))
    rank = processes.RankProcess(rank=3, pid=None)
    ended = threading.Event()
    processes.start_forwarding(rank, os.open(tmp_path / "output", os.O_RDONLY), lambda *_: None, ended.set)
    assert ended.wait(60)
    return logged, rank


@pytest.mark.parametrize("end", [b"", b"\n"])
@pytest.mark.parametrize(
    "line",
    [
        b"x" * 38_000 + b" ".join(b"id%05dz" % number for number in range(6000)),
        "列".encode() * 200_000,
        b"x" * MAX_LINE_BYTES,
    ],
    ids=["words", "chinese", "limit"],
)
def test_long_line_is_logged_whole(line, end, monkeypatch, tmp_path):
    logged, rank = forward(b"first\n" + line + end, monkeypatch, tmp_path)
    assert logged == [b"[rank 3] first", b"[rank 3] " + line]
    assert max(map(len, rank.lines)) < 3 * LINE_BYTES


def test_last_line_is_logged_if_a_secret_ends_it(monkeypatch, tmp_path):
    logged, _ = forward(b"A_TOKEN=".ljust(2 * LINE_BYTES, b"s"), monkeypatch, tmp_path)
    assert logged == [b"[rank 3] A_TOKEN=***"]


@pytest.mark.parametrize("before", [3, 20])
def test_line_beyond_the_limit_is_marked_and_masked(before, monkeypatch, tmp_path):
    start = b"." * (MAX_LINE_BYTES - LOOKAHEAD_BYTES - before)
    end = b" [rank 0] " + b"." * 50_000
    logged, _ = forward(start + b"hf_" + b"a" * 34 + end + b"\n", monkeypatch, tmp_path)
    assert logged == [b"[rank 3] " + start + b"***" + CONTINUED_SUFFIX.encode(), b"[rank 3] " + end]


async def test_long_line_that_pauses_shows_its_end_and_stays_whole(monkeypatch):
    logged = []
    monkeypatch.setattr(processes, "write_line", logged.append)
    monkeypatch.setattr(output_module, "UNFINISHED_LINE_SECONDS", 0.01)
    reader, writer = os.pipe()
    os.write(writer, b"x" * 40_000 + b"!")
    processes.start_forwarding(processes.RankProcess(rank=3, pid=None), reader, lambda *_: None, lambda: None)
    await eventually("the end is shown", lambda: logged and logged[-1].endswith(b"x! (updating)"))
    assert logged[-1].startswith("[rank 3] … x".encode())
    os.close(writer)
    await eventually("the line is whole", lambda: logged[-1] == b"[rank 3] " + b"x" * 40_000 + b"!")


@pytest.mark.parametrize("is_plain", [True, False])
def test_recorded_traceback_is_marked_in_the_last_lines(is_plain):
    traceback = ["Traceback (most recent call last):", '  File "a.py", line 1, in <module>', "ValueError: no text"]
    printed = traceback if is_plain else ["\x1b[1;91mValueError: \x1b[0mno text"]
    rank = processes.RankProcess(rank=0, pid=None)
    rank.lines.extend(printed)
    add_error(rank, FatalError("ValueError", traceback="\n".join(traceback)))
    assert list(rank.lines) == (printed if is_plain else [*printed, RECORDED_ERROR_NOTE, *traceback])
