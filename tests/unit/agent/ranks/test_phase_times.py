"""Tests of how ranks measure phase durations and how the agent summarizes them."""

import mmap
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciuic.ipc import phase_durations, progress
from ciuic.ipc.progress import ProgressReader, ProgressWriter
from ciuic.protocol.phases import Phase
from ciuic_agent.ranks.reporting import percentile, summarize_phase_times

Update = Callable[[ProgressWriter], None]


@pytest.fixture
def measure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict[str, tuple[int, float]]]:
    """Provide a function that replays (delay in seconds, progress update) pairs and returns each phase's count and
    p99."""
    clock = [100.0]
    monkeypatch.setattr("time.monotonic", lambda: clock[0])

    def replay(*updates: tuple[float, Update]) -> dict[str, tuple[int, float]]:
        progress.create(tmp_path / "record")
        writer = ProgressWriter(tmp_path / "record", attempt=1)
        for seconds, update in updates:
            clock[0] += seconds
            update(writer)
        reader = ProgressReader(tmp_path / "record")
        return {
            time.phase: (time.count, time.p99_seconds)
            for time in summarize_phase_times([reader.read_phase_durations()])
        }

    return replay


def enter(phase: Phase) -> Update:
    return lambda writer: writer.enter(phase)


def step(number: int) -> Update:
    return lambda writer: writer.step(number)


def micro_step(number: int) -> Update:
    return lambda writer: writer.micro_step(number)


def test_phases_between_polls_are_counted(measure: Callable[..., dict[str, tuple[int, float]]]) -> None:
    snapshots = [(0.01, enter(Phase.CHECKPOINT)), (0.02, enter(Phase.STEP))] * 30
    assert measure((1.0, enter(Phase.STEP)), *snapshots)["checkpoint"] == (30, 0.02)


def test_record_sums_the_time_of_saves(measure: Callable[..., object], tmp_path: Path) -> None:
    save = [(3.0, enter(Phase.CHECKPOINT)), (0.5, enter(Phase.CHECKPOINT)), (1.5, enter(Phase.STEP))]
    measure(*save, (4.0, enter(Phase.EVAL)), *save, (7.0, step(1)))
    record = ProgressReader(tmp_path / "record").read()
    assert record is not None and record.save_microseconds == 4_000_000


def test_sample_is_the_whole_phase_or_the_longest_part_of_a_step(
    measure: Callable[..., dict[str, tuple[int, float]]],
) -> None:
    first = [(4.0, enter(Phase.COMPILE)), (20.0, micro_step(1)), (2.0, micro_step(2)), (1.0, step(1))]
    rest = [(0.0, enter(Phase.STEP)), (2.0, micro_step(1)), (3.0, micro_step(2)), (1.0, step(2))]
    assert measure(*first, *rest) == {"init": (1, 4.0), "compile": (1, 23.0), "step": (1, 3.0)}


def test_slow_optimizer_step_is_not_hidden_by_fast_micro_steps(
    measure: Callable[..., dict[str, tuple[int, float]]],
) -> None:
    """With an optimizer offloaded to disk, every step has one slow interval among hundreds of fast ones."""
    quick = [(0.1, micro_step(number)) for number in range(1, 200)]
    steps = [update for number in range(1, 21) for update in (*quick, (40.0, step(number)))]
    assert measure((0.0, enter(Phase.STEP)), *steps)["step"] == (20, 40.0)


def test_nested_phase_does_not_end_the_outer_phase(measure: Callable[..., dict[str, tuple[int, float]]]) -> None:
    """Otherwise a first step that reads twenty files would count as twenty short phases."""
    open_phases = ExitStack()
    waits: list[tuple[float, Update]] = [
        (1.0, lambda writer: open_phases.enter_context(writer.within(Phase.DATA))),
        (5.0, lambda _writer: open_phases.close()),
    ]
    summary = measure((4.0, enter(Phase.COMPILE)), *waits * 20, (10.0, enter(Phase.STEP)))
    assert summary == {"init": (1, 4.0), "compile": (1, 30.0), "data": (20, 5.0)}


def test_reentering_the_current_phase_is_not_progress(measure: Callable[..., dict[str, tuple[int, float]]]) -> None:
    """A custom script enters the step phase each time it reports a step."""
    steps = [(5.0, enter(Phase.STEP)), (0.0, step(1)), (5.0, enter(Phase.STEP)), (0.0, step(2))]
    assert measure(*steps) == {"init": (1, 5.0), "step": (2, 5.0)}


def test_only_recent_samples_are_used(measure: Callable[..., dict[str, tuple[int, float]]]) -> None:
    slow = [(9.0, step(1)), (9.0, step(2))] * 10
    quick = [(1.0, step(3)), (1.0, step(4))] * (phase_durations.MAX_SAMPLES // 2)
    assert measure((0.0, enter(Phase.STEP)), *slow, *quick)["step"] == (20 + phase_durations.MAX_SAMPLES, 1.0)


def test_summary_takes_the_maximum_over_ranks() -> None:
    (time,) = summarize_phase_times([{Phase.INIT: (1, (4.0,))}, {Phase.INIT: (2, (3.0, 5.0))}])
    assert (time.phase, time.count, time.p99_seconds) == ("init", 2, 5.0)


@pytest.mark.parametrize(("count", "expected"), [(1, 1), (2, 2), (99, 99), (100, 99), (101, 100), (200, 198)])
def test_percentile(count: int, expected: int) -> None:
    assert percentile(range(1, count + 1), 0.99) == expected


@pytest.mark.parametrize(("slow_steps", "pause_seconds"), [(1, 300.0), (30, 0.0)], ids=["save", "slow period"])
def test_only_an_isolated_slow_step_is_a_pause(slow_steps: int, pause_seconds: float) -> None:
    """The slow steps enter and leave a full ring buffer."""
    pauses = []
    fast = [1.0] * (phase_durations.MAX_SAMPLES + 5)
    with mmap.mmap(-1, phase_durations.size_bytes(1)) as ring:
        for seconds in (*fast, *[300.0] * slow_steps, *fast):
            phase_durations.add(ring, 0, 0, seconds)
            (time,) = summarize_phase_times([{Phase.STEP: phase_durations.read(ring, 0, 1)[0]}])
            pauses.append(time.pause_seconds)
    assert max(pauses) == pause_seconds
