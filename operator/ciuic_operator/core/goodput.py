"""Goodput accounting measures how much of a job's time produced training progress that was not lost.

The time between two completed steps of the same attempt is productive. Startup and recovery, up to the first completed
step, are not. Restoring a checkpoint discards the productive time after its step, so repeated work counts only once.
The effective training time ratio (ETTR) is productive time divided by elapsed time.
"""

from datetime import UTC, datetime

from ciuic_api.status.goodput import Goodput, ProgressMark

HOUR = 3_600_000
CELL = 600_000
"""Progress samples from the last hour are grouped into buckets of this length. Each keeps its first and last sample."""
CELLS_KEPT = 7
OLDEST_KEPT = 2
"""The first two progress samples, the job's start and its first step, are always retained to preserve the startup time."""
NEWEST_KEPT = 4


def moment(time: datetime) -> str:
    """Format a time as an RFC 3339 UTC timestamp with milliseconds."""
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.") + f"{time.microsecond // 1000:03d}Z"


def parse_moment(text: str) -> datetime:
    return datetime.fromisoformat(text)


def milliseconds_since(text: str, now: datetime) -> int:
    """Return the milliseconds since an RFC 3339 timestamp, or 0 if clock skew puts it in the future."""
    return max(0, round((now - parse_moment(text)).total_seconds() * 1000))


def opened(now: datetime, step: int) -> Goodput:
    """Begin goodput accounting for a job whose ranks start for the first time, at `step`."""
    return Goodput(
        since=moment(now), marks=(ProgressMark(step=step, elapsed_milliseconds=0, productive_milliseconds=0),)
    )


def clock(account: Goodput, now: datetime) -> int:
    """Return the milliseconds since the job's ranks first started, excluding the time that the job was suspended."""
    end = parse_moment(account.suspended_since) if account.suspended_since is not None else now
    return max(
        milliseconds_since(account.since, end) - account.suspended_milliseconds, account.marks[-1].elapsed_milliseconds
    )


def suspended(account: Goodput, now: datetime) -> Goodput:
    if account.suspended_since is not None:
        return account
    return account.model_copy(update={"suspended_since": moment(now)})


def resumed(account: Goodput, now: datetime) -> Goodput:
    if account.suspended_since is None:
        return account
    over = milliseconds_since(account.suspended_since, now)
    return account.model_copy(
        update={"suspended_since": None, "suspended_milliseconds": account.suspended_milliseconds + over}
    )


def stepped(account: Goodput, attempt: int, step: int, at: datetime) -> Goodput:
    """Record that a training step was completed at the given time. Steps that are already recorded are ignored."""
    last = account.marks[-1]
    if step <= last.step:
        return account
    now = clock(account, at)
    kept = last.productive_milliseconds + (now - last.elapsed_milliseconds if attempt == account.attempt else 0)
    marks = _thinned((*account.marks, ProgressMark(step=step, elapsed_milliseconds=now, productive_milliseconds=kept)))
    return account.model_copy(update={"attempt": attempt, "marks": marks})


def rolled_back(account: Goodput, step: int) -> Goodput:
    """Discard the productive time after `step`, because training resumes from the checkpoint of that step."""
    kept = _kept_at_step(account.marks, step)
    marks = tuple(
        mark.model_copy(
            update={"step": min(mark.step, step), "productive_milliseconds": min(mark.productive_milliseconds, kept)}
        )
        for mark in account.marks
    )
    return account.model_copy(update={"attempt": 0, "marks": marks})


def lost_steps(account: Goodput, step: int) -> int:
    """Return how many completed steps must be repeated if training resumes from `step`."""
    return max(0, account.marks[-1].step - step)


def ettr(account: Goodput, at: int) -> str | None:
    """Return productive time divided by the elapsed milliseconds, such as `0.973`, or None if no time has elapsed."""
    return _share(account.marks[-1].productive_milliseconds, at)


def ettr_last_hour(account: Goodput, at: int) -> str | None:
    """Return the productive fraction of the job's last hour, or of its whole runtime if that is shorter."""
    begin = max(0, at - HOUR)
    return _share(account.marks[-1].productive_milliseconds - _kept_at_moment(account.marks, begin), at - begin)


def _share(kept: int, of: int) -> str | None:
    """Format a ratio with three decimals, rounding down so that 1.000 means that no time was lost."""
    return f"{1000 * kept // of / 1000:.3f}" if of > 0 else None


def _thinned(marks: tuple[ProgressMark, ...]) -> tuple[ProgressMark, ...]:
    oldest, newest = marks[:OLDEST_KEPT], marks[OLDEST_KEPT:][-NEWEST_KEPT:]
    too_old = marks[-1].elapsed_milliseconds // CELL - CELLS_KEPT
    cells: dict[int, tuple[ProgressMark, ...]] = {}
    for mark in marks[OLDEST_KEPT:-NEWEST_KEPT]:
        cell = mark.elapsed_milliseconds // CELL
        if cell > too_old:
            cells[cell] = (*cells.get(cell, ())[:1], mark)
    return (*oldest, *(mark for ends in cells.values() for mark in ends), *newest)


def _kept_at_step(marks: tuple[ProgressMark, ...], step: int) -> int:
    return _between([(mark.step, mark.productive_milliseconds) for mark in marks], step)


def _kept_at_moment(marks: tuple[ProgressMark, ...], at: int) -> int:
    return _between([(mark.elapsed_milliseconds, mark.productive_milliseconds) for mark in marks], at)


def _between(points: list[tuple[int, int]], x: int) -> int:
    """Interpolate linearly between sorted points. Outside their range, return the value of the nearest point."""
    before = points[0]
    for point in points:
        if point[0] >= x:
            width = point[0] - before[0]
            if not width:
                return point[1]
            return before[1] + (point[1] - before[1]) * max(0, x - before[0]) // width
        before = point
    return before[1]
