"""Tests that a jump in system time cannot trigger the planner's timeouts."""

from datetime import UTC, datetime, timedelta

from ciuic_operator.core.clock import SteadyClock

START = datetime(2026, 1, 1, tzinfo=UTC)


class Machine:
    """This fake host has an adjustable uptime and wall clock offset."""

    def __init__(self) -> None:
        self.up_seconds = 0.0
        self.off = timedelta()

    def time(self) -> datetime:
        return START + timedelta(seconds=self.up_seconds) + self.off

    def clock(self) -> SteadyClock:
        return SteadyClock(self.time, lambda: self.up_seconds)


def test_clock_follows_system_time() -> None:
    machine = Machine()
    clock = machine.clock()
    machine.up_seconds = 90.0
    assert clock() == machine.time()


def test_clock_catches_up_with_a_jump_at_ten_percent() -> None:
    machine = Machine()
    clock = machine.clock()
    before = clock()
    machine.off = timedelta(hours=1)
    assert clock() == before
    machine.up_seconds = 100.0
    assert clock() - before == timedelta(seconds=110)
    for _ in range(400):
        machine.up_seconds += 100.0
        clock()
    assert clock() == machine.time()


def test_clock_never_goes_backward() -> None:
    machine = Machine()
    clock = machine.clock()
    machine.off = -timedelta(hours=1)
    shown = [clock()]
    for _ in range(5):
        machine.up_seconds += 10.0
        shown.append(clock())
    assert shown == sorted(shown)
    assert shown[-1] - shown[0] == timedelta(seconds=45)
