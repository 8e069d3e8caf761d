"""Tests of tracking how much of a rank's output has been processed."""

import os
import threading
from functools import partial

from ciuic_agent.ranks.output import RankOutput, render_line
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
        assert next(lines) == line and not output.has_processed(count), "the line is still being processed"
    assert list(lines) == [] and output.has_processed(count) and output.count_written_bytes() == count


def test_later_output_of_an_orphan_is_not_awaited() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"KeyError\n")
    count = output.count_written_bytes()
    lines = output.read_lines()
    assert next(lines) == b"KeyError"
    for _ in range(2):
        os.write(writer, b"I live\n")
        assert next(lines) == b"I live"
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
