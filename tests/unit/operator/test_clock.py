"""Deadlines are told by a clock that no correction of the machine's can carry past them."""

from datetime import UTC, datetime, timedelta

from ciuic_operator.core.clock import SteadyClock

START = datetime(2026, 1, 1, tzinfo=UTC)


class Machine:
    """Its uptime, and by how much its time of day is off."""

    def __init__(self) -> None:
        self.up_seconds = 0.0
        self.off = timedelta()

    def time(self) -> datetime:
        return START + timedelta(seconds=self.up_seconds) + self.off

    def clock(self) -> SteadyClock:
        return SteadyClock(self.time, lambda: self.up_seconds)


def test_it_shows_the_machines_time() -> None:
    machine = Machine()
    clock = machine.clock()
    machine.up_seconds = 90.0
    assert clock() == machine.time()


def test_a_jump_of_an_hour_adds_a_tenth_to_what_passes_until_it_is_made_good() -> None:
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


def test_it_never_goes_back() -> None:
    machine = Machine()
    clock = machine.clock()
    machine.off = -timedelta(hours=1)
    shown = [clock()]
    for _ in range(5):
        machine.up_seconds += 10.0
        shown.append(clock())
    assert shown == sorted(shown)
    assert shown[-1] - shown[0] == timedelta(seconds=45)
