"""Groups the stack traces of a job's ranks, so that a rank that differs from the others stands out."""

from collections.abc import Iterable, Sequence

from .frames import hide_own_frames
from .records import StackGroup
from .wire.messages import Stack

MAX_FRAMES = 12
MAX_COLLECTIVES = 4
MAX_OPERATION_CHARACTERS = 64
MAX_PROCESS_CHARACTERS = 160


def group_stacks(stacks: Iterable[Stack], suspect: int | None = None) -> list[StackGroup]:
    """Group equal stacks.

    The suspect's group is first, then the smallest, because a rank that differs is a likely cause.
    """
    by_stack: dict[tuple[str, tuple[str, ...]], list[Stack]] = {}
    for stack in sorted(stacks, key=lambda stack: stack.rank):
        by_stack.setdefault((stack.process_state[:1], hide_own_frames(stack.frames)[:MAX_FRAMES]), []).append(stack)
    groups = [
        StackGroup(
            ranks=tuple(stack.rank for stack in members),
            process_state=state,
            frames=frames,
            cpu_share=max(stack.cpu_share for stack in members),
            collective=_describe_last_collectives(members),
            process=members[0].process[:MAX_PROCESS_CHARACTERS],
        )
        for (state, frames), members in by_stack.items()
    ]
    return sorted(groups, key=lambda group: (suspect not in group.ranks, len(group.ranks)))


def _describe_last_collectives(stacks: Sequence[Stack]) -> str:
    texts = set()
    for stack in stacks:
        if stack.collectives:
            last = max(stack.collectives, key=lambda call: call.number)
            suffix = " (completed)" if last.completed else ""
            texts.add(f"{last.operation[:MAX_OPERATION_CHARACTERS]} #{last.number}{suffix}")
    return " or ".join(sorted(texts)[:MAX_COLLECTIVES])
