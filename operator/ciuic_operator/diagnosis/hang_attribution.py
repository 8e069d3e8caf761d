"""Which rank holds the others up, named from where they all stand. Pure; called by the planner.

In a job of collectives one rank that does not come holds up all others, who wait for it inside one. So the one that does
not wait is the one that the others wait for. Where all wait, they may wait for different things: then it is the few, or
those who have come least far. Where all wait in one place nobody is named: what holds them is not in their stacks.

Where torch's records of collectives came from every rank they are asked first: a call that a rank has not reached is a fact, and
on GPUs, for which calls are made ahead, ranks wait far from the collective that holds them up.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ciuic_api.wire.messages import Collective, Stack

INNERMOST = 4
"""Frames in which a wait for other ranks shows."""
CALLER_FRAMES = 6
COLLECTIVES = ("distributed/", "deepspeed/comm/", "/comm/comm.py", "nccl", "gloo")
WAITS = ("torch/", "deepspeed/", "runtime/zero/", "zero/")
ON_HOST = "gloo:"
"""Collectives in which a rank itself waits."""
BROUGHT = "ciuic_trainer/train/data/remote_files.py"
"""Where a rank waits for a file in S3, which the agent of its pod brings."""
MEETING = "ciuic_trainer/train/base/device.py", "join_process_group"
"""Where ranks of the built-in trainer wait for each other before the first collective."""
WAITING_FUNCTIONS = frozenset({"wait", "synchronize", "wait_all", "barrier", "monitored_barrier"})


@dataclass(frozen=True, kw_only=True)
class Culprit:
    """A second signal beside the standstill; `rank` is None when ranks contradict each other and none stands out."""

    rank: int | None
    why: str
    place: str
    """Where it stands, without line numbers: equal for equal hangs."""


def named(stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]) -> Culprit | None:
    """`places`: (step, micro-step) by rank. None: the stacks say nothing against anybody."""
    stopped = [stack for stack in stacks if _is_stopped(stack)]
    if stopped:
        return Culprit(rank=stopped[0].rank, why="its process is stopped by a signal", place="stopped")
    read = [stack for stack in stacks if stack.frames]
    lines = {stack.frames[0] for stack in read if _waits_on_device(stack)}
    waiting = [stack for stack in read if waits_for_others(stack) or stack.frames[0] in lines]
    absent = [stack for stack in read if not waits_for_others(stack) and stack.frames[0] not in lines]
    held = [stack for stack in stacks if not stack.frames and stack.process_state == "D"]
    if waiting and held:
        return Culprit(rank=held[0].rank, why="the kernel holds it, and it can not be read", place="kernel")
    if all(stack.collectives for stack in stacks):
        groups = sorted({call.group for stack in stacks for call in stack.collectives})
        meetings = [meeting for group in groups if (meeting := _meeting(stacks, group)) is not None]
        if found := _by_records(meetings, stacks, places):
            return found
        if any(meeting.missing for meeting in meetings):
            return None  # who is missed in one group waits in a call that all of another have made
    if waiting and absent:
        first = min(absent, key=lambda stack: (places.get(stack.rank, (0, 0)), stack.rank))
        return _at(first, "it is not in the collective that the others wait in")
    if len(waiting) > 1:
        return _contradiction(waiting, places)
    return None


def _by_records(
    meetings: Sequence["_Meeting"], stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]
) -> Culprit | None:
    """None: some call that is not over all have made, and what is held up beside it waits for that."""
    missing = [(stack, meeting) for meeting in meetings for stack in meeting.missing]
    waiting = {rank for meeting in meetings for rank in meeting.waiting}
    for stack, meeting in missing:
        if stack.rank not in waiting:  # who waits in another process group waits for the same rank
            return _at(stack, f"it has not reached {meeting.call}, in which the others wait")
    for meeting in meetings:
        if len(meeting.made) > 1:
            (most, many), (other, few), *_ = meeting.made.items()
            if len(many) > len(few):
                return _at(
                    few[0], f"it has called {other} as collective {meeting.number}, where most have called {most}"
                )
            return _contradiction(stacks, places)
    if not missing or any(meeting.is_complete for meeting in meetings):
        return None
    return _in_a_circle(meetings, stacks, places)


def _in_a_circle(
    meetings: Sequence["_Meeting"], stacks: Sequence[Stack], places: Mapping[int, tuple[int, int]]
) -> Culprit:
    """Whoever is missed in one process group waits in another."""
    most, second, *_ = sorted(meetings, key=lambda meeting: -len(meeting.waiting))
    if len(most.waiting) > len(second.waiting):
        odd = most.missing[0]
        its = next(meeting for meeting in meetings if odd.rank in meeting.waiting)
        return _at(odd, f"it waits in {its.call}, and most in {most.call} of another process group")
    nobody = Culprit(rank=None, why="ranks wait for each other in different process groups", place="mismatch")
    return _contradiction(stacks, places) or nobody


@dataclass(frozen=True)
class _Meeting:
    """The call of a process group in which ranks wait for others."""

    number: int
    made: Mapping[str, Sequence[Stack]]
    """Who has made it, by operation, the commonest first."""
    missing: Sequence[Stack]
    """Who has not come that far."""
    waiting: Sequence[int]
    """Ranks for which it is not over."""

    @property
    def is_complete(self) -> bool:
        """All are there, and it goes no further for another reason."""
        return not self.missing and len(self.made) == 1

    @property
    def call(self) -> str:
        return f"{next(iter(self.made))} {self.number}"


def _meeting(stacks: Sequence[Stack], group: str) -> _Meeting | None:
    """The first call that is not over and that somebody has not made, or not alike; or that is over for nobody."""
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
        # What holds up such a call, all that come after it wait for: some ranks have made more of them.
        holds_up = all_made_it and not any(call.completed for _, call in calls if call.number >= number)
        if holds_up or missing or len(made) > 1:
            waiting = [stack.rank for stack, call in calls if call.number == number and not call.completed]
            return _Meeting(number, dict(sorted(made.items(), key=lambda item: -len(item[1]))), missing, waiting)
    return None


def _left_behind(waits: Sequence[tuple[Stack, Collective]]) -> _Meeting | None:
    """All wait, and not in the same call: devices get theirs ahead of time. None where more than one is behind."""
    (late, last), (_, call), *_ = ordered = sorted(waits, key=lambda wait: wait[1].number)
    if last.number == call.number:
        return None
    ahead = [stack for stack, _ in ordered[1:]]
    return _Meeting(call.number, {call.operation: ahead}, [late], [stack.rank for stack in ahead])


def _contradiction(waiting: Sequence[Stack], places: Mapping[int, tuple[int, int]]) -> Culprit | None:
    """All wait, but not all for the same. Where the calls were made for devices, frames and steps say nothing of it."""
    if any(map(_waits_on_device, waiting)):
        return None
    callers = Counter(caller(stack) for stack in waiting)
    if len(callers) > 1:
        (most, count), (_, second) = callers.most_common(2)
        if count > second:
            few = next(stack for stack in waiting if caller(stack) != most)
            return _at(few, "it is in another collective than most")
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
    kernel = ", asleep in the kernel" if stack.process_state == "D" else ""
    return Culprit(rank=stack.rank, why=f"{why}: {stack.frames[0]}{kernel}", place=_without_line(stack.frames[0]))


def wait_for_storage(stacks: Sequence[Stack]) -> list[int]:
    """Ranks that wait for a file, where all others wait for them; else none."""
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
    """It has made a call that is not over, and goes on until it wants a result: its frames say nothing of it."""
    return any(not call.completed and not call.group.startswith(ON_HOST) for call in stack.collectives)


def waits_for_others(stack: Stack) -> bool:
    return any(_is_wait(frame) for frame in stack.frames[:INNERMOST])


def caller(stack: Stack) -> tuple[str, ...]:
    """Who called the collective: the frames outside of the machinery."""
    return tuple(frame for frame in stack.frames if not _is_wait(frame))[:CALLER_FRAMES]


def _is_wait(frame: str) -> bool:
    place, _, function = frame.rpartition(" ")
    if any(part in place for part in COLLECTIVES) or (place.rpartition(":")[0], function) == MEETING:
        return True
    return function.rpartition(".")[2] in WAITING_FUNCTIONS and place.startswith(WAITS)


def _without_line(frame: str) -> str:
    place, _, function = frame.rpartition(" ")
    return f"{place.rpartition(':')[0]} {function}"
