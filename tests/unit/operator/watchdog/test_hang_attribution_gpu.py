"""Simulated hangs with asynchronous GPU collectives must be attributed to the faulty rank or to no rank.

All ranks run the same random sequence of collectives and synchronization points. Either one rank stops before a
collective, or the network fails during one, possibly after the other ranks have completed it.
"""

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from ciuic_agent.diagnostics.collect import select_for_report
from ciuic_api.wire.messages import Collective, Stack
from ciuic_operator.watchdog.hang_attribution import find_suspect

RANKS = 4
SEEDS = 25
Group = tuple[int, ...]
WORLD: Group = tuple(range(RANKS))
LAYOUTS: dict[str, dict[str, list[Group]]] = {
    "data parallel": {"world": [WORLD]},
    "two groups of all": {"world": [WORLD], "clone": [WORLD]},
    "tensor and data parallel": {"world": [WORLD], "tensor": [(0, 1), (2, 3)], "data": [(0, 2), (1, 3)]},
}
RESULT = "result"
PRINTED = "printed"
"""These instructions wait for all enqueued collectives: on every rank, or only on rank 0."""
OPERATIONS = "all_reduce", "all_gather", "reduce_scatter"
Call = tuple[str, Group, int]
"""A collective is identified by its parallelism axis, its ranks and its sequence number."""


@dataclass
class Rank:
    number: int
    at: int = 0
    """The rank is at this line of the simulated program."""
    called: list[tuple[Call, str, int]] = field(default_factory=list)
    """Each enqueued collective is stored with its operation and program line."""
    left: set[Call] = field(default_factory=set)

    def first_open(self) -> Call | None:
        return next((call for call, _, _ in self.called if call not in self.left), None)

    def advance(self, program: list[tuple[str, str]], groups: dict[str, list[Group]], stops_at: int) -> Iterator[None]:
        while self.at < min(stops_at, len(program)):
            axis, operation = program[self.at]
            synchronizes = axis == RESULT or (axis == PRINTED and self.number == 0)
            if synchronizes and self.first_open() is not None:
                return
            if axis in groups:
                group = next(ranks for ranks in groups[axis] if self.number in ranks)
                number = 1 + sum((axis, group) == call[:2] for call, _, _ in self.called)
                self.called.append(((axis, group, number), operation, self.at))
            self.at += 1
            yield

    def build_stack(self) -> Stack:
        calls = [
            Collective(group=f"nccl2:{axis}{group}", number=number, operation=operation, completed=call in self.left)
            for call, operation, _ in self.called
            for axis, group, number in [call]
        ]
        return Stack(
            rank=self.number, frames=(f"team/train.py:{self.at} item",), collectives=select_for_report(calls, RANKS)
        )


def hang(seed: int, groups: dict[str, list[Group]], cause: str) -> tuple[int, list[Stack]]:
    """Simulate a hang and return the faulty rank and the final stacks of all ranks."""
    rng = random.Random(seed)
    lines = [*groups] * 4 + [RESULT, PRINTED]
    program = [(rng.choice(lines), rng.choice(OPERATIONS)) for _ in range(60)]
    faulty_rank = rng.randrange(RANKS)
    fails_at = rng.choice([n for n in range(20, 50) if program[n][0] in groups])
    ranks = [Rank(number) for number in range(RANKS)]
    moved = True
    while moved:
        stops = {faulty_rank: fails_at} if cause == "a rank stops" else {}
        moved = any([*rank.advance(program, groups, stops.get(rank.number, 60))] for rank in ranks)
        for rank in ranks:
            call = rank.first_open()
            if call is None:
                continue
            members = [ranks[number] for number in call[1]]
            together = all(call in member.left or member.first_open() == call for member in members)
            line = next(at for enqueued, _, at in rank.called if enqueued == call)
            fails = cause != "a rank stops" and faulty_rank in call[1] and line == fails_at
            leaves = cause == "all others have left" and rank.number != faulty_rank
            if together and (not fails or leaves):
                rank.left.add(call)
                moved = True
    return faulty_rank, [rank.build_stack() for rank in ranks]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("cause", "expected"),
    [("a rank stops", "suspect"), ("the network fails", "no suspect"), ("all others have left", None)],
)
def test_healthy_rank_is_never_the_suspect(layout: str, cause: str, expected: str | None) -> None:
    outcomes: Counter[str] = Counter()
    for seed in range(SEEDS):
        faulty_rank, stacks = hang(seed, LAYOUTS[layout], cause)
        suspect = find_suspect(stacks, {})
        rank = suspect.rank if suspect is not None else None
        assert rank in (None, faulty_rank), (seed, suspect, stacks)
        outcomes["no suspect" if rank is None else "suspect"] += 1
    assert expected is None or outcomes == {expected: SEEDS}
