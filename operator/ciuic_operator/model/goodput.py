"""Goodput accounting measures how much of a job's time produced training progress that was not lost.

The time between two completed steps of the same attempt is productive, apart from stalls and the pauses of saves.
Startup and recovery, up to the first completed step, are not. Restoring a checkpoint discards the productive time after
its step, so repeated work counts only once. The effective training time ratio (ETTR) is productive time divided by
elapsed time.
"""

from datetime import UTC, datetime

from ciuic_api.status.goodput import Goodput, ProgressMark
from ciuic_operator.model.status import parse_time

HOUR_MILLISECONDS = 3_600_000
BUCKET_MILLISECONDS = 600_000
"""Progress samples from the last hour are grouped into buckets of this length. Each keeps its first and last sample."""
RETAINED_BUCKETS = 7
RETAINED_OLDEST_MARKS = 2
"""The first two progress samples, the job's start and its first step, are always retained to preserve the startup
time."""
RETAINED_NEWEST_MARKS = 4


def format_timestamp(time: datetime) -> str:
    """Format a time as an RFC 3339 UTC timestamp with milliseconds."""
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.") + f"{time.microsecond // 1000:03d}Z"


def milliseconds_since(text: str, now: datetime) -> int:
    """Return the milliseconds since an RFC 3339 timestamp, or 0 if clock skew puts it in the future."""
    return max(0, round((now - parse_time(text)).total_seconds() * 1000))


def start_accounting(now: datetime, step: int) -> Goodput:
    """Begin goodput accounting for a job whose ranks start for the first time, at `step`."""
    return Goodput(
        since=format_timestamp(now), marks=(ProgressMark(step=step, elapsed_milliseconds=0, productive_milliseconds=0),)
    )


def elapsed_milliseconds(goodput: Goodput, now: datetime) -> int:
    """Return the milliseconds since the job's ranks first started, excluding the time that the job was suspended."""
    if goodput.suspended_since is not None:
        now = parse_time(goodput.suspended_since)
    elapsed = milliseconds_since(goodput.since, now) - goodput.suspended_milliseconds
    return max(elapsed, goodput.marks[-1].elapsed_milliseconds)


def record_suspension(goodput: Goodput, now: datetime) -> Goodput:
    if goodput.suspended_since is not None:
        return goodput
    return goodput.model_copy(update={"suspended_since": format_timestamp(now)})


def record_resumption(goodput: Goodput, now: datetime) -> Goodput:
    if goodput.suspended_since is None:
        return goodput
    duration = milliseconds_since(goodput.suspended_since, now)
    if goodput.resumed_at_milliseconds is None and len(goodput.marks) > 1:  # Otherwise an earlier start continues.
        goodput = goodput.model_copy(update={"resumed_at_milliseconds": elapsed_milliseconds(goodput, now)})
    return goodput.model_copy(
        update={"suspended_since": None, "suspended_milliseconds": goodput.suspended_milliseconds + duration}
    )


def record_step(
    goodput: Goodput, attempt: int, step: int, at: datetime, save_milliseconds: int | None = None
) -> Goodput:
    """Record that a training step was completed at the given time. Steps that are already recorded are ignored.

    `save_milliseconds` is the sum of all pauses for saves in the training process, or None if it is not reported now.
    """
    last = goodput.marks[-1]
    if step <= last.step:
        return goodput
    elapsed = elapsed_milliseconds(goodput, at)
    if goodput.resumed_at_milliseconds is not None:
        total = goodput.resume_milliseconds + max(0, elapsed - goodput.resumed_at_milliseconds)
        goodput = goodput.model_copy(update={"resumed_at_milliseconds": None, "resume_milliseconds": total})
    productive = last.productive_milliseconds
    subtracted = max(0, save_milliseconds or 0)
    if attempt == goodput.attempt:
        interval = elapsed - last.elapsed_milliseconds
        reported = goodput.save_milliseconds if save_milliseconds is None else subtracted
        is_new_process = reported < goodput.save_milliseconds  # A command can run several trainings.
        earlier = 0 if is_new_process else goodput.save_milliseconds
        # A pause is reported when it ends, so it may have begun before this interval. Later ones get the rest.
        pause = min(interval, reported - earlier)
        productive += interval - pause
        subtracted = earlier + pause
    mark = ProgressMark(step=step, elapsed_milliseconds=elapsed, productive_milliseconds=productive)
    marks = _downsample_marks((*goodput.marks, mark))
    return goodput.model_copy(update={"attempt": attempt, "save_milliseconds": subtracted, "marks": marks})


def record_stall(goodput: Goodput, ended_at: datetime, save_milliseconds: int | None) -> Goodput:
    """Record that the time since the last step was a stall, which has ended without a restart."""
    last = goodput.marks[-1]
    mark = last.model_copy(update={"elapsed_milliseconds": elapsed_milliseconds(goodput, ended_at)})
    duration = mark.elapsed_milliseconds - last.elapsed_milliseconds
    # If a save has caused the stall, its pause must not be subtracted again.
    pause = min(duration, max(0, (save_milliseconds or 0) - goodput.save_milliseconds))
    return goodput.model_copy(
        update={
            "stalled_milliseconds": goodput.stalled_milliseconds + duration,
            "save_milliseconds": goodput.save_milliseconds + pause,
            "marks": _downsample_marks((*goodput.marks, mark)),
        }
    )


def record_restore(goodput: Goodput, step: int) -> Goodput:
    """Discard the productive time after `step`, because training resumes from the checkpoint of that step."""
    productive = _interpolate([(mark.step, mark.productive_milliseconds) for mark in goodput.marks], step)
    marks = []
    for mark in goodput.marks:
        kept = {"step": min(mark.step, step), "productive_milliseconds": min(mark.productive_milliseconds, productive)}
        marks.append(mark.model_copy(update=kept))
    repeated = goodput.repeated_milliseconds + max(0, goodput.marks[-1].productive_milliseconds - productive)
    return goodput.model_copy(update={"attempt": 0, "marks": tuple(marks), "repeated_milliseconds": repeated})


def estimate_start_step(goodput: Goodput) -> int | None:
    """Return the step from which a script has begun to count, or None until the duration of a step is known.

    That is 0 if the steps before its first report fit in the time until then, even if they were twice as fast.
    """
    first = goodput.first_step_mark
    if not goodput.step_milliseconds:
        return 0 if first.step == 1 else None
    has_counted_from_zero = first.step * goodput.step_milliseconds <= 2 * first.elapsed_milliseconds
    return 0 if has_counted_from_zero else max(0, first.step - 1)


def count_lost_steps(goodput: Goodput, step: int) -> int:
    """Return how many completed steps must be repeated if training resumes from `step`."""
    return max(0, goodput.marks[-1].step - step)


def compute_ettr(goodput: Goodput, elapsed: int) -> str | None:
    """Return productive time divided by the elapsed milliseconds, such as `0.973`, or None if no time has elapsed."""
    return _format_ratio(goodput.marks[-1].productive_milliseconds, elapsed)


def compute_ettr_last_hour(goodput: Goodput, elapsed: int) -> str | None:
    """Return the productive fraction of the job's last hour, or of its whole runtime if that is shorter."""
    begin = max(0, elapsed - HOUR_MILLISECONDS)
    earlier = _interpolate([(mark.elapsed_milliseconds, mark.productive_milliseconds) for mark in goodput.marks], begin)
    return _format_ratio(goodput.marks[-1].productive_milliseconds - earlier, elapsed - begin)


def _format_ratio(productive: int, total: int) -> str | None:
    """Format a ratio with three decimals, rounding down so that 1.000 means that no time was lost."""
    if total <= 0:
        return None
    return f"{1000 * productive // total / 1000:.3f}"


def _downsample_marks(marks: tuple[ProgressMark, ...]) -> tuple[ProgressMark, ...]:
    oldest = marks[:RETAINED_OLDEST_MARKS]
    newest = marks[RETAINED_OLDEST_MARKS:][-RETAINED_NEWEST_MARKS:]
    too_old = marks[-1].elapsed_milliseconds // BUCKET_MILLISECONDS - RETAINED_BUCKETS
    buckets: dict[int, tuple[ProgressMark, ...]] = {}
    for mark in marks[RETAINED_OLDEST_MARKS:-RETAINED_NEWEST_MARKS]:
        bucket = mark.elapsed_milliseconds // BUCKET_MILLISECONDS
        if bucket > too_old:
            buckets[bucket] = (*buckets.get(bucket, ())[:1], mark)
    return (*oldest, *(mark for ends in buckets.values() for mark in ends), *newest)


def _interpolate(points: list[tuple[int, int]], x: int) -> int:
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
