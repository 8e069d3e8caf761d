"""What ranks count of how long they stay in one place, and what agents tell of it."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciuic_trainer.agent.ranks.phase_times import percentile, summarize_phase_times
from ciuic_trainer.ipc import phase_durations, progress
from ciuic_trainer.ipc.progress import Phase, ProgressReader, ProgressWriter

Move = Callable[[ProgressWriter], None]


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, tuple[int, float]]]:
    """Of a rank that makes these moves, each so many seconds after the one before."""
    clock = [100.0]
    monkeypatch.setattr("time.monotonic", lambda: clock[0])

    def after(*moves: tuple[float, Move]) -> dict[str, tuple[int, float]]:
        progress.create(tmp_path / "record")
        writer = ProgressWriter(tmp_path / "record", attempt=1)
        for seconds, move in moves:
            clock[0] += seconds
            move(writer)
        reader = ProgressReader(tmp_path / "record")
        return {
            time.phase: (time.count, time.p99_seconds)
            for time in summarize_phase_times([reader.read_phase_durations()])
        }

    return after


def enter(phase: Phase) -> Move:
    return lambda writer: writer.enter(phase)


def step(number: int) -> Move:
    return lambda writer: writer.step(number)


def micro_step(number: int) -> Move:
    return lambda writer: writer.micro_step(number)


def test_phases_count_that_are_over_before_anybody_looks(told: Callable[..., dict[str, tuple[int, float]]]) -> None:
    copies = [(0.01, enter(Phase.CHECKPOINT)), (0.02, enter(Phase.STEP))] * 30
    assert told((1.0, enter(Phase.STEP)), *copies)["checkpoint"] == (30, 0.02)


def test_a_stay_is_a_whole_phase_and_of_a_step_its_longest_part(
    told: Callable[..., dict[str, tuple[int, float]]],
) -> None:
    first = [(4.0, enter(Phase.COMPILE)), (20.0, micro_step(1)), (2.0, micro_step(2)), (1.0, step(1))]
    rest = [(0.0, enter(Phase.STEP)), (2.0, micro_step(1)), (3.0, micro_step(2)), (1.0, step(2))]
    assert told(*first, *rest) == {"init": (1, 4.0), "compile": (1, 23.0), "step": (1, 3.0)}


def test_a_slow_update_after_many_quick_micro_steps_is_known(
    told: Callable[..., dict[str, tuple[int, float]]],
) -> None:
    """As of an optimizer on disk: it is one of several hundred movements, and comes in every step."""
    quick = [(0.1, micro_step(number)) for number in range(1, 200)]
    steps = [move for number in range(1, 21) for move in (*quick, (40.0, step(number)))]
    assert told((0.0, enter(Phase.STEP)), *steps)["step"] == (20, 40.0)


def test_a_wait_within_a_phase_does_not_end_it(told: Callable[..., dict[str, tuple[int, float]]]) -> None:
    """Else a first step that reads twenty files would seem to be over twenty times, and quickly."""
    open_phases = ExitStack()
    waits: list[tuple[float, Move]] = [
        (1.0, lambda writer: open_phases.enter_context(writer.within(Phase.DATA))),
        (5.0, lambda _writer: open_phases.close()),
    ]
    found = told((4.0, enter(Phase.COMPILE)), *waits * 20, (10.0, enter(Phase.STEP)))
    assert found == {"init": (1, 4.0), "compile": (1, 30.0), "data": (20, 5.0)}


def test_what_only_repeats_the_phase_is_no_movement(told: Callable[..., dict[str, tuple[int, float]]]) -> None:
    """A script's step names its phase first."""
    steps = [(5.0, enter(Phase.STEP)), (0.0, step(1)), (5.0, enter(Phase.STEP)), (0.0, step(2))]
    assert told(*steps) == {"init": (1, 5.0), "step": (2, 5.0)}


def test_the_newest_are_kept(told: Callable[..., dict[str, tuple[int, float]]]) -> None:
    slow, quick = (
        [(9.0, step(1)), (9.0, step(2))] * 10,
        [(1.0, step(3)), (1.0, step(4))] * (phase_durations.MAX_SAMPLES // 2),
    )
    assert told((0.0, enter(Phase.STEP)), *slow, *quick)["step"] == (20 + phase_durations.MAX_SAMPLES, 1.0)


def test_of_many_ranks_the_slowest_is_told_and_the_count_of_one() -> None:
    (time,) = summarize_phase_times([{Phase.INIT: (1, (4.0,))}, {Phase.INIT: (2, (3.0, 5.0))}])
    assert (time.phase, time.count, time.p99_seconds) == ("init", 2, 5.0)


@pytest.mark.parametrize(("count", "expected"), [(1, 1), (2, 2), (99, 99), (100, 99), (101, 100), (200, 198)])
def test_percentile(count: int, expected: int) -> None:
    assert percentile(range(1, count + 1), 0.99) == expected
