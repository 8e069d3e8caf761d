"""These pure functions find the rank that causes a hang, from the stack traces and collective records of all ranks.

A rank that does not enter a collective blocks all others, so the suspect is the rank that is not waiting. If all ranks
wait in different collectives, the suspect is in the minority or has made the least progress. If all wait in the same
collective, there is no suspect.

PyTorch flight recorder data takes precedence if every rank provides it. GPU collectives are asynchronous, so a stack
trace can point far from the collective that blocks the rank.

The stages of a pipeline wait in different places and steps even when they are healthy, so no majority counts there. If
a rank waits in a send or receive, only a rank that waits for nothing can be the suspect.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from ciuic_api.wire.messages import Collective, Stack

INNERMOST_FRAMES = 4
"""This many innermost stack frames are searched for a wait on other ranks."""
CALLER_FRAMES = 6
MEETING_PATHS = ("hook/meetings.py", "saves/meetings.py")
"""The hook waits for all ranks there. Running jobs keep their agent in an upgrade, so both places occur."""
COLLECTIVE_PATHS = ("distributed/", "deepspeed/comm/", "/comm/comm.py", "nccl", "gloo", *MEETING_PATHS)
MODULE_CALL_PATH = "nn/modules/module.py:"
"""These frames differ between ranks at the same location when the startup hook samples a forward pass."""
REDUCER_PATHS = ("torch/autograd/", "nn/parallel/distributed.py:")
"""DDP calls its collectives from C++, so a rank that waits for them has its innermost frame here."""
FRAMEWORK_PATHS = ("torch/", "deepspeed/", "runtime/zero/", "zero/")
CPU_GROUP_PREFIX = "gloo:"
"""Process groups with this name prefix run collectives on the CPU, so a blocked call is visible in the stack trace."""
DOWNLOAD_MODULE = "ciuic_trainer/storage.py"
"""A stack frame in this module means that the rank is waiting for the store."""
RENDEZVOUS_FRAME = "ciuic_trainer/rank_setup.py", "join_process_group"
"""Ranks of the built-in trainer wait for the rendezvous in this file and function."""
STANDARD_LIBRARY_FRAME = re.compile(r"(lib(64)?/)?python3\.\d+/(?!(site|dist)-packages/)")
WAITING_FUNCTIONS = frozenset({"wait", "synchronize", "wait_all", "barrier", "monitored_barrier"})
TRANSFER_FUNCTIONS = frozenset(
    {"send", "recv", "send_object_list", "recv_object_list", "batch_isend_irecv", "_wait_batch_p2p"}
)


@dataclass(frozen=True, kw_only=True)
class Suspect:
    """A suspect rank confirms that a stall is a hang.

    `rank` is None if collectives mismatch but no single rank is to blame.
    """

    rank: int | None
    explanation: str
    process: str = ""
    """Names the suspect if it is a Ray process. `rank` then only tells its pod."""

    @property
    def label(self) -> str:
        return self.process or f"Rank {self.rank}"


def find_suspect(stacks: Sequence[Stack], positions: Mapping[int, tuple[int, int]]) -> Suspect | None:
    """Return the rank that most likely blocks the others, or None.

    `positions` maps each rank to its (step, micro-step).
    """
    stopped = [stack for stack in stacks if is_stopped(stack)]
    if stopped:
        return Suspect(rank=stopped[0].rank, explanation="its process is stopped by a signal")
    readable = [stack for stack in stacks if stack.frames]
    lines = {stack.frames[0] for stack in readable if waits_on_device(stack)}
    waiting = [stack for stack in readable if waits_for_others(stack) or stack.frames[0] in lines]
    absent = [stack for stack in readable if not waits_for_others(stack) and stack.frames[0] not in lines]
    uninterruptible = [stack for stack in stacks if not stack.frames and stack.process_state == "D"]
    if waiting and uninterruptible:
        return Suspect(
            rank=uninterruptible[0].rank,
            explanation="it is blocked in the kernel and its stack is unreadable",
        )
    if any(map(_waits_for_peer, stacks)):
        return _find_suspect_in_pipeline(stacks, positions)
    if len(stacks) == len(waiting) == 2 and (_awaits_lost_data(*stacks) or _awaits_lost_data(*reversed(stacks))):
        return None  # The fault is between the two ranks, and no third rank shows which end it is on.
    if all(stack.collectives for stack in stacks):
        collectives = _list_pending_collectives(stacks)
        if suspect := _find_suspect_in_records(collectives, stacks, positions):
            return suspect
        if any(collective.missing for collective in collectives):
            # The missing rank is itself blocked in a collective that all ranks of another group have entered.
            return None
    if waiting and absent:
        first = min(absent, key=lambda stack: (positions.get(stack.rank, (0, 0)), stack.rank))
        return _build_suspect(first, "it has not entered the collective that the other ranks are waiting in")
    if len(waiting) > 1:
        return _find_mismatch(waiting, positions)
    return None


def find_shared_collective(stacks: Sequence[Stack]) -> str | None:
    """Name the collective of one process group in which all ranks are blocked, or return None.

    A rank that is still awaited in another group or in a transfer may only be late, so there must be none.
    """
    if len(stacks) < 2 or not all(is_blocked(stack) and not stack.transfers for stack in stacks):
        return None
    collectives = _list_pending_collectives(stacks)
    if any(collective.missing for collective in collectives):
        return None
    for collective in collectives:
        if len(set(collective.waiting)) == len(stacks):
            operations = " or ".join(list(collective.entered)[:2])
            return f"collective {collective.number} ({operations})"
    return None


def is_blocked(stack: Stack) -> bool:
    """Return whether a rank can be blocked in a collective. A host that waits for its GPU can be in any line."""
    if not stack.frames:
        return False
    return waits_on_device(stack) or _is_wait(stack.frames[0]) or stack.frames[0].startswith(REDUCER_PATHS)


def _find_suspect_in_pipeline(stacks: Sequence[Stack], positions: Mapping[int, tuple[int, int]]) -> Suspect | None:
    """Return the rank at which the chain of waits ends. Return None if every rank waits, as after a link has failed."""
    in_collectives = {rank for collective in _list_pending_collectives(stacks) for rank in collective.waiting}
    running = [
        stack
        for stack in stacks
        if stack.frames and not (stack.rank in in_collectives or waits_for_others(stack) or waits_on_device(stack))
    ]
    running.sort(key=lambda stack: (positions.get(stack.rank, (0, 0)), stack.rank))
    awaited = {transfer.peer: (stack.rank, transfer) for stack in stacks for transfer in stack.transfers}
    for stack in running:
        if stack.rank in awaited:
            rank, transfer = awaited[stack.rank]
            if transfer.is_send:
                return _build_suspect(stack, f"it has not received what rank {rank} is sending")
            return _build_suspect(stack, f"it has not sent what rank {rank} is waiting to receive")
    if not running:
        return None
    return _build_suspect(running[0], "it is not communicating, while other ranks wait in a send or receive")


def _list_pending_collectives(stacks: Sequence[Stack]) -> list["_PendingCollective"]:
    groups: defaultdict[str, list[tuple[Stack, Collective]]] = defaultdict(list)
    for stack in stacks:
        for call in stack.collectives:
            groups[call.group].append((stack, call))
    unfinished = {call.group for stack in stacks for call in stack.collectives if not call.completed}
    return [collective for name in sorted(unfinished) if (collective := _find_pending_collective(groups[name]))]


def _awaits_lost_data(stack: Stack, peer: Stack) -> bool:
    """Return whether a rank waits in a collective that its peer has completed, as when a link fails during a
    transfer."""
    completed = _map_last_completed(stack)
    completed_by_peer = _map_last_completed(peer)
    peer_calls = set(peer.collectives)
    return any(
        completed[call.group] < call.number <= completed_by_peer.get(call.group, -1)
        for call in stack.collectives
        if call not in peer_calls  # The completion of some collectives is never recorded on any rank.
    )


def _map_last_completed(stack: Stack) -> dict[str, int]:
    """Return the number of the last collective that a rank has completed in each process group for which it has
    records."""
    numbers: dict[str, int] = {}
    for call in sorted(stack.collectives, key=lambda call: call.number):
        # A report always includes the first unfinished collective, so all collectives before the report have completed.
        numbers.setdefault(call.group, call.number - 1)
        if call.completed:
            numbers[call.group] = call.number
    return numbers


def _find_suspect_in_records(
    collectives: Sequence["_PendingCollective"], stacks: Sequence[Stack], positions: Mapping[int, tuple[int, int]]
) -> Suspect | None:
    """Find the suspect rank from flight recorder data.

    Return None if all ranks have entered the blocking collective.
    """
    missing = [(stack, collective) for collective in collectives for stack in collective.missing]
    waiting = {rank for collective in collectives for rank in collective.waiting}
    for stack, collective in missing:
        if stack.rank not in waiting:  # A rank that waits in another process group is blocked, not the cause.
            return _build_suspect(stack, f"it has not reached {collective.call}, where the other ranks are waiting")
    for collective in collectives:
        if len(collective.entered) > 1:
            (most_common, majority), (other, minority), *_ = collective.entered.items()
            if len(majority) > len(minority):
                return _build_suspect(
                    minority[0],
                    f"it called {other} as collective {collective.number}, but most ranks called {most_common}",
                )
            return _find_mismatch(stacks, positions)
    if not missing or any(collective.all_entered for collective in collectives):
        return None
    return _find_suspect_in_deadlock(collectives, stacks, positions)


def _find_suspect_in_deadlock(
    collectives: Sequence["_PendingCollective"], stacks: Sequence[Stack], positions: Mapping[int, tuple[int, int]]
) -> Suspect:
    """Find the suspect rank in a deadlock where each rank that one process group waits for is blocked in another
    group."""
    most_common, second, *_ = sorted(collectives, key=lambda collective: -len(collective.waiting))
    if len(most_common.waiting) > len(second.waiting):
        outlier = most_common.missing[0]
        outlier_collective = next(collective for collective in collectives if outlier.rank in collective.waiting)
        return _build_suspect(
            outlier,
            f"it is waiting in {outlier_collective.call}, but most ranks are in {most_common.call} of another process"
            " group",
        )
    unattributed = Suspect(rank=None, explanation="ranks wait for each other in different process groups")
    return _find_mismatch(stacks, positions) or unattributed


@dataclass(frozen=True)
class _PendingCollective:
    """This describes the unfinished collective that blocks the ranks of one process group."""

    number: int
    entered: Mapping[str, Sequence[Stack]]
    """The ranks that entered the collective are grouped by the operation they called, most common first."""
    missing: Sequence[Stack]
    """These ranks have not reached the collective."""
    waiting: Sequence[int]
    """These ranks have entered the collective but not completed it."""

    @property
    def all_entered(self) -> bool:
        """Return whether all ranks entered the collective with the same operation, so none of them is blocking it."""
        return not self.missing and len(self.entered) == 1

    @property
    def call(self) -> str:
        return f"{next(iter(self.entered))} {self.number}"


def _find_pending_collective(calls: Sequence[tuple[Stack, Collective]]) -> _PendingCollective | None:
    """Return a process group's first unfinished collective that has missing ranks, is mismatched or blocks all
    ranks."""
    newest = {stack.rank: (stack, call.number) for stack, call in calls}
    first_open = {stack.rank: (stack, call) for stack, call in reversed(calls) if not call.completed}
    if len(first_open) == len(newest) and len({call.number for _, call in first_open.values()}) > 1:
        return _find_lagging_collective([*first_open.values()])
    by_number: defaultdict[int, list[tuple[Stack, Collective]]] = defaultdict(list)
    for stack, call in calls:
        by_number[call.number].append((stack, call))
    reached_by_all = min(last for _, last in newest.values())
    last_completed = max((call.number for _, call in calls if call.completed), default=-math.inf)
    for number in sorted({call.number for _, call in calls if not call.completed}):
        entered: dict[str, list[Stack]] = {}
        for stack, call in by_number[number]:
            entered.setdefault(call.operation, []).append(stack)
        # Some ranks may have enqueued later collectives, but those all wait for this one.
        is_blocking = len(by_number[number]) == len(newest) and last_completed < number
        if is_blocking or reached_by_all < number or len(entered) > 1:
            missing = [stack for stack, last in newest.values() if last < number]
            waiting = [stack.rank for stack, call in by_number[number] if not call.completed]
            return _PendingCollective(
                number, dict(sorted(entered.items(), key=lambda item: -len(item[1]))), missing, waiting
            )
    return None


def _find_lagging_collective(waits: Sequence[tuple[Stack, Collective]]) -> _PendingCollective | None:
    """Return the collective that waits for a single lagging rank, or None if several ranks are equally far behind."""
    (lagging, last), (_, call), *_ = ordered = sorted(waits, key=lambda wait: wait[1].number)
    if last.number == call.number:
        return None
    ahead = [stack for stack, _ in ordered[1:]]
    return _PendingCollective(call.number, {call.operation: ahead}, [lagging], [stack.rank for stack in ahead])


def _find_mismatch(waiting: Sequence[Stack], positions: Mapping[int, tuple[int, int]]) -> Suspect | None:
    """Find the suspect when all ranks wait but in different calls or steps.

    Return None for asynchronous GPU collectives.
    """
    if any(map(waits_on_device, waiting)):
        return None
    callers = Counter(get_caller_frames(stack) for stack in waiting)
    if len(callers) > 1:
        (most_common, count), (_, second) = callers.most_common(2)
        if count > second:
            minority = next(stack for stack in waiting if get_caller_frames(stack) != most_common)
            return _build_suspect(minority, "it is in a different collective than most ranks")
    behind = min(positions.get(stack.rank, (0, 0)) for stack in waiting)
    lagging = [stack for stack in waiting if positions.get(stack.rank, (0, 0)) == behind]
    if len(lagging) < len(waiting):
        return _build_suspect(lagging[0], f"it is behind the others, at step {behind[0]}, micro-step {behind[1]}")
    if len(callers) > 1:
        return Suspect(rank=None, explanation="the ranks wait in different collectives")
    return None


def _build_suspect(stack: Stack, explanation: str) -> Suspect:
    if not stack.frames:
        return Suspect(rank=stack.rank, explanation=explanation)
    explanation += f". It is in {_describe_position(stack.frames)}"
    if stack.process_state == "D":
        explanation += ", blocked in the kernel"
    return Suspect(rank=stack.rank, explanation=explanation)


def _describe_position(frames: Sequence[str]) -> str:
    """Return the innermost frame. If it is in the standard library, add its caller, which says more about the cause."""
    if STANDARD_LIBRARY_FRAME.match(frames[0]):
        for caller in frames:
            if not STANDARD_LIBRARY_FRAME.match(caller):
                return f"{frames[0]}, called from {caller}"
    return frames[0]


def find_ranks_waiting_for_storage(stacks: Sequence[Stack]) -> list[int]:
    """Return the ranks that wait for an S3 download if all other ranks wait for them, otherwise an empty list."""
    if any(map(is_stopped, stacks)):
        return []
    if not all(_waits_for_file(stack) or waits_for_others(stack) or waits_on_device(stack) for stack in stacks):
        return []
    return [stack.rank for stack in stacks if _waits_for_file(stack)]


def _waits_for_file(stack: Stack) -> bool:
    return any(frame.startswith(DOWNLOAD_MODULE) for frame in stack.frames)


def is_stopped(stack: Stack) -> bool:
    return stack.process_state in ("T", "t")


def waits_on_device(stack: Stack) -> bool:
    """Return whether the rank has an unfinished GPU operation, which is asynchronous and not visible in its stack
    trace."""
    return bool(stack.transfers) or any(
        not call.completed and not call.group.startswith(CPU_GROUP_PREFIX) for call in stack.collectives
    )


def is_in_collective(stack: Stack) -> bool:
    """Return whether the rank is certainly in a collective, and not merely in code of a distributed library."""
    frames = stack.frames[:INNERMOST_FRAMES]
    return waits_on_device(stack) or _waits_for_peer(stack) or any("distributed_c10d.py" in frame for frame in frames)


def waits_for_others(stack: Stack) -> bool:
    return bool(_list_waits(stack))


def _waits_for_peer(stack: Stack) -> bool:
    return bool(stack.transfers) or any(frame.rpartition(" ")[2] in TRANSFER_FUNCTIONS for frame in _list_waits(stack))


def _list_waits(stack: Stack) -> list[str]:
    """Return the innermost frames that communicate.

    A library that has called the model, as a pipeline does, is not waiting.
    """
    frames = takewhile(lambda frame: not frame.startswith(MODULE_CALL_PATH), stack.frames[:INNERMOST_FRAMES])
    return [frame for frame in frames if _is_wait(frame)]


def get_caller_frames(stack: Stack) -> tuple[str, ...]:
    """Return the stack frames that called the collective, excluding frames of communication libraries."""
    callers = (frame for frame in stack.frames if not _is_wait(frame) and not frame.startswith(MODULE_CALL_PATH))
    return tuple(callers)[:CALLER_FRAMES]


def _is_wait(frame: str) -> bool:
    location, _, function = frame.rpartition(" ")
    is_rendezvous = (location.rpartition(":")[0], function) == RENDEZVOUS_FRAME
    if is_rendezvous or any(part in location for part in COLLECTIVE_PATHS):
        return True
    return function.rpartition(".")[2] in WAITING_FUNCTIONS and location.startswith(FRAMEWORK_PATHS)
