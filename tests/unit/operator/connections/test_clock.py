"""Tests that a jump in system time cannot trigger the planner's timeouts."""

from datetime import UTC, datetime, timedelta

from ciuic_operator.connections.clock import SteadyClock

START = datetime(2026, 1, 1, tzinfo=UTC)


class FakeHost:
    """This fake host has an adjustable uptime and wall clock offset."""

    def __init__(self) -> None:
        self.up_seconds = 0.0
        self.offset = timedelta()

    def time(self) -> datetime:
        return START + timedelta(seconds=self.up_seconds) + self.offset

    def clock(self) -> SteadyClock:
        return SteadyClock(self.time, lambda: self.up_seconds)


def test_clock_follows_system_time() -> None:
    host = FakeHost()
    clock = host.clock()
    host.up_seconds = 90.0
    assert clock() == host.time()


def test_clock_catches_up_with_a_jump_at_ten_percent() -> None:
    host = FakeHost()
    clock = host.clock()
    before = clock()
    host.offset = timedelta(hours=1)
    assert clock() == before
    host.up_seconds = 100.0
    assert clock() - before == timedelta(seconds=110)
    for _ in range(400):
        host.up_seconds += 100.0
        clock()
    assert clock() == host.time()


def test_clock_never_goes_backward() -> None:
    host = FakeHost()
    clock = host.clock()
    host.offset = -timedelta(hours=1)
    readings = [clock()]
    for _ in range(5):
        host.up_seconds += 10.0
        readings.append(clock())
    assert readings == sorted(readings)
    assert readings[-1] - readings[0] == timedelta(seconds=45)
