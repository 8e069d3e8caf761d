"""These pure functions find the rank that causes a hang, from the stack traces and collective records of all ranks.

A rank that does not enter a collective blocks all others, so the suspect is the rank that is not waiting. If all ranks
wait in different collectives, the suspect is in the minority or has made the least progress. If all wait in the same
collective, there is no suspect.

PyTorch flight recorder data takes precedence if every rank provides it. GPU collectives are asynchronous, so a stack trace
can point far from the collective that blocks the rank.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ciuic_api.wire.messages import Collective, Stack

INNERMOST = 4
"""This many innermost stack frames are searched for a wait on other ranks."""
CALLER_FRAMES = 6
COLLECTIVES = ("distributed/", "deepspeed/comm/", "/comm/comm.py", "nccl", "gloo")
WAITS = ("torch/", "deepspeed/", "runtime/zero/", "zero/")
ON_HOST = "gloo:"
"""Process groups with this name prefix run collectives on the CPU, so a blocked call is visible in the stack trace."""
BROUGHT = "ciuic_trainer/train/data/remote_files.py"
"""A stack frame in this module means that the rank is waiting for its agent to download a file from S3."""
MEETING = "ciuic_trainer/train/base/device.py", "join_process_group"
"""Ranks of the built-in trainer wait for the rendezvous in this file and function."""
WAITING_FUNCTIONS = frozenset({"wait", "synchronize", "wait_all", "barrier", "monitored_barrier"})


@dataclass(frozen=True, kw_only=True)
class Culprit:
    """A suspect rank confirms that a stall is a hang. `rank` is None if collectives mismatch but no single rank is to blame."""

    rank: int | None
    why: str
    place: str
    """The code location of the hang omits line numbers, so that repeats of the same hang compare equal."""


def named(stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]) -> Culprit | None:
    """Return the rank that most likely blocks the others, or None. `positions` maps each rank to its (step, micro-step)."""
    stopped = [stack for stack in stacks if _is_stopped(stack)]
    if stopped:
        return Culprit(rank=stopped[0].rank, why="its process is stopped by a signal", place="stopped")
    read = [stack for stack in stacks if stack.frames]
    lines = {stack.frames[0] for stack in read if _waits_on_device(stack)}
    waiting = [stack for stack in read if waits_for_others(stack) or stack.frames[0] in lines]
    absent = [stack for stack in read if not waits_for_others(stack) and stack.frames[0] not in lines]
    held = [stack for stack in stacks if not stack.frames and stack.process_state == "D"]
    if waiting and held:
        return Culprit(rank=held[0].rank, why="it is blocked in the kernel and its stack is unreadable", place="kernel")
    if all(stack.collectives for stack in stacks):
        groups = sorted({call.group for stack in stacks for call in stack.collectives})
        meetings = [meeting for group in groups if (meeting := _meeting(stacks, group)) is not None]
        if found := _by_records(meetings, stacks, places):
            return found
        if any(meeting.missing for meeting in meetings):
            return (
                None  # The missing rank is itself blocked in a collective that all ranks of another group have entered.
            )
    if waiting and absent:
        first = min(absent, key=lambda stack: (places.get(stack.rank, (0, 0)), stack.rank))
        return _at(first, "it has not entered the collective that the other ranks are waiting in")
    if len(waiting) > 1:
        return _contradiction(waiting, places)
    return None


def _by_records(
    meetings: Sequence["_Meeting"], stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]
) -> Culprit | None:
    """Find the suspect rank from flight recorder data. Return None if all ranks have entered the blocking collective."""
    missing = [(stack, meeting) for meeting in meetings for stack in meeting.missing]
    waiting = {rank for meeting in meetings for rank in meeting.waiting}
    for stack, meeting in missing:
        if stack.rank not in waiting:  # A rank that waits in another process group is blocked, not the cause.
            return _at(stack, f"it has not reached {meeting.call}, where the other ranks are waiting")
    for meeting in meetings:
        if len(meeting.made) > 1:
            (most, many), (other, few), *_ = meeting.made.items()
            if len(many) > len(few):
                return _at(few[0], f"it called {other} as collective {meeting.number}, but most ranks called {most}")
            return _contradiction(stacks, places)
    if not missing or any(meeting.is_complete for meeting in meetings):
        return None
    return _in_a_circle(meetings, stacks, places)


def _in_a_circle(
    meetings: Sequence["_Meeting"], stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]
) -> Culprit:
    """Find the suspect rank in a deadlock where each rank that one process group waits for is blocked in another group."""
    most, second, *_ = sorted(meetings, key=lambda meeting: -len(meeting.waiting))
    if len(most.waiting) > len(second.waiting):
        odd = most.missing[0]
        its = next(meeting for meeting in meetings if odd.rank in meeting.waiting)
        return _at(odd, f"it is waiting in {its.call}, but most ranks are in {most.call} of another process group")
    nobody = Culprit(rank=None, why="ranks wait for each other in different process groups", place="mismatch")
    return _contradiction(stacks, places) or nobody


@dataclass(frozen=True)
class _Meeting:
    """This describes the unfinished collective that blocks the ranks of one process group."""

    number: int
    made: Mapping[str, Sequence[Stack]]
    """The ranks that entered the collective are grouped by the operation they called, most common first."""
    missing: Sequence[Stack]
    """These ranks have not reached the collective."""
    waiting: Sequence[int]
    """These ranks have entered the collective but not completed it."""

    @property
    def is_complete(self) -> bool:
        """Return whether all ranks entered the collective with the same operation, so none of them is blocking it."""
        return not self.missing and len(self.made) == 1

    @property
    def call(self) -> str:
        return f"{next(iter(self.made))} {self.number}"


def _meeting(stacks: Sequence[Stack], group: str) -> _Meeting | None:
    """Return a process group's first unfinished collective that has missing ranks, is mismatched or blocks all ranks."""
    calls = [(stack, call) for stack in stacks for call in stack.collectives if call.group == group]
    newest = {stack.rank: (stack, call.number) for stack, call in calls}
    first_open = {stack.rank: (stack, call) for stack, call in reversed(calls) if not call.completed}
    if len(first_open) == len(newest) and len({call.number for _, call in first_open.values()}) > 1:
        return _left_behind([*first_open.values()])
    for number in sorted({call.number for _, call in calls if not call.completed}):
        made: dict[str, list[Stack]] = {}
        for stack, call in calls:
            if call.number == number:
                made.setdefault(call.operation, []).append(stack)
        missing = [stack for stack, last in newest.values() if last < number]
        all_made_it = [len(alike) for alike in made.values()] == [len(newest)]
        # Some ranks may have enqueued later collectives, but those all wait for this one.
        holds_up = all_made_it and not any(call.completed for _, call in calls if call.number >= number)
        if holds_up or missing or len(made) > 1:
            waiting = [stack.rank for stack, call in calls if call.number == number and not call.completed]
            return _Meeting(number, dict(sorted(made.items(), key=lambda item: -len(item[1]))), missing, waiting)
    return None


def _left_behind(waits: Sequence[tuple[Stack, Collective]]) -> _Meeting | None:
    """Return the collective that waits for a single lagging rank, or None if several ranks are equally far behind."""
    (late, last), (_, call), *_ = ordered = sorted(waits, key=lambda wait: wait[1].number)
    if last.number == call.number:
        return None
    ahead = [stack for stack, _ in ordered[1:]]
    return _Meeting(call.number, {call.operation: ahead}, [late], [stack.rank for stack in ahead])


def _contradiction(waiting: Sequence[Stack], places: Mapping[int, tuple[int, int]]) -> Culprit | None:
    """Find the suspect when all ranks wait but in different calls or steps. Return None for asynchronous GPU collectives."""
    if any(map(_waits_on_device, waiting)):
        return None
    callers = Counter(caller(stack) for stack in waiting)
    if len(callers) > 1:
        (most, count), (_, second) = callers.most_common(2)
        if count > second:
            few = next(stack for stack in waiting if caller(stack) != most)
            return _at(few, "it is in a different collective than most ranks")
    behind = min(places.get(stack.rank, (0, 0)) for stack in waiting)
    late = [stack for stack in waiting if places.get(stack.rank, (0, 0)) == behind]
    if len(late) < len(waiting):
        return _at(late[0], f"it is behind the others, at step {behind[0]}, micro-step {behind[1]}")
    if len(callers) > 1:
        return Culprit(rank=None, why="the ranks wait in different collectives", place="mismatch")
    return None


def _at(stack: Stack, why: str) -> Culprit:
    if not stack.frames:
        return Culprit(rank=stack.rank, why=why, place="unread")
    kernel = ", blocked in the kernel" if stack.process_state == "D" else ""
    return Culprit(rank=stack.rank, why=f"{why}: {stack.frames[0]}{kernel}", place=_without_line(stack.frames[0]))


def wait_for_storage(stacks: Sequence[Stack]) -> list[int]:
    """Return the ranks that wait for an S3 download if all other ranks wait for them, otherwise an empty list."""
    if any(map(_is_stopped, stacks)):
        return []
    if not all(_waits_for_file(one) or waits_for_others(one) or _waits_on_device(one) for one in stacks):
        return []
    return [stack.rank for stack in stacks if _waits_for_file(stack)]


def _waits_for_file(stack: Stack) -> bool:
    return any(frame.startswith(BROUGHT) for frame in stack.frames)


def _is_stopped(stack: Stack) -> bool:
    return stack.process_state in ("T", "t")


def _waits_on_device(stack: Stack) -> bool:
    """Return whether the rank has an unfinished GPU collective, which is asynchronous and not visible in its stack trace."""
    return any(not call.completed and not call.group.startswith(ON_HOST) for call in stack.collectives)


def waits_for_others(stack: Stack) -> bool:
    return any(_is_wait(frame) for frame in stack.frames[:INNERMOST])


def caller(stack: Stack) -> tuple[str, ...]:
    """Return the stack frames that called the collective, excluding frames of communication libraries."""
    return tuple(frame for frame in stack.frames if not _is_wait(frame))[:CALLER_FRAMES]


def _is_wait(frame: str) -> bool:
    place, _, function = frame.rpartition(" ")
    if any(part in place for part in COLLECTIVES) or (place.rpartition(":")[0], function) == MEETING:
        return True
    return function.rpartition(".")[2] in WAITING_FUNCTIONS and place.startswith(WAITS)


def _without_line(frame: str) -> str:
    place, _, function = frame.rpartition(" ")
    return f"{place.rpartition(':')[0]} {function}"
