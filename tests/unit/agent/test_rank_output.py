"""How far the output of a rank is read, with the reader at whatever place."""

import os
import threading
from functools import partial

from ciuic_trainer.agent.ranks.output import RankOutput, shown
from tests.support.waiting import eventually


def test_a_reader_may_take_any_time_for_the_last_lines() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"Traceback\nKeyError")
    os.close(writer)
    count, lines = output.printed(), output.lines()
    assert count == len(b"Traceback\nKeyError") and not output.told(count)
    for line in (b"Traceback", b"KeyError"):
        assert next(lines) == line and not output.told(count), "it is not done with this one"
    assert list(lines) == [] and output.told(count) and output.printed() == count


def test_what_another_process_prints_on_is_not_waited_for() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"KeyError\n")
    count, lines = output.printed(), output.lines()
    assert next(lines) == b"KeyError"
    for _ in range(2):
        os.write(writer, b"I live\n")
        assert next(lines) == b"I live"
        assert output.told(count) and not output.told(output.printed())
    os.close(writer)
    assert list(lines) == []


async def test_nor_is_the_end_of_a_line_that_another_process_holds_open() -> None:
    reader, writer = os.pipe()
    output = RankOutput(reader)
    os.write(writer, b"17 %")
    thread = threading.Thread(target=list, args=(output.lines(),))
    thread.start()
    await eventually("the reader waits for more", lambda: output.told(4))
    os.close(writer)
    thread.join()


async def test_a_progress_bar_is_told_before_its_line_ends() -> None:
    """That may be at the end of an epoch, and log rules wait for less."""
    reader, writer = os.pipe()
    bars: list[str] = []
    thread = threading.Thread(target=list, args=(RankOutput(reader).lines(lambda bar: bars.append(shown(bar))),))
    thread.start()
    for step in range(3):
        os.write(writer, b"\r %d/100" % step)
        await eventually("it is told", partial(bars.__contains__, f" {step}/100"))
    os.close(writer)
    thread.join()
