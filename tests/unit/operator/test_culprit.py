"""Who holds the others up, judged from hangs that were recorded (`component/agent/test_hangs.py`) and some that can not be."""

import pytest
from msgspec.structs import replace

from ciuic_api.wire.messages import Collective, Stack
from ciuic_operator.diagnosis.hang_attribution import (
    DOWNLOAD_MODULE,
    RENDEZVOUS_FRAME,
    find_ranks_waiting_for_storage,
    find_suspect,
)
from tests.support import ROOT
from tests.support.recorded_hangs import FOLDER, recorded

NOT_CALLED = "it has not reached all_reduce 26, in which the others wait: "
NOT_IN = "it is not in the collective that the others wait in: "


@pytest.mark.parametrize(
    ("how", "by_records", "by_stacks"),
    [
        ("loop", NOT_CALLED, NOT_IN),
        ("lock", NOT_CALLED, NOT_IN),
        ("gil", NOT_IN, NOT_IN),
        ("input", NOT_CALLED, NOT_IN),
        ("loader", NOT_CALLED, NOT_IN),
        ("stopped", "its process is stopped by a signal", "its process is stopped by a signal"),
        (
            "another",
            "it has called broadcast as collective 26, where most have called all_reduce: ",
            "it is in another collective than most: ",
        ),
        (
            "missing",
            "it has called barrier as collective 26, where most have called all_reduce: ",
            "it is in another collective than most: ",
        ),
        (
            "elsewhere",
            "it waits in all_reduce 2, and most in all_reduce 26 of another process group: ",
            "it is in another collective than most: ",
        ),
    ],
)
def test_recorded_hangs_of_gloo(how: str, by_records: str, by_stacks: str) -> None:
    hang = recorded(f"gloo-{how}")
    found = find_suspect(hang.stacks, hang.places)
    assert found is not None and (found.rank, found.explanation[: len(by_records)]) == (1, by_records)
    alone = find_suspect([replace(stack, collectives=()) for stack in hang.stacks], hang.places)
    assert alone is not None and (alone.rank, alone.explanation[: len(by_stacks)]) == (1, by_stacks)
    unread = find_suspect([replace(stack, frames=()) for stack in hang.stacks], hang.places)
    assert unread is None if how == "gil" else unread is not None and unread.rank == 1


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("loop", NOT_CALLED),
        ("lock", NOT_CALLED),
        ("gil", NOT_IN),
        ("input", NOT_CALLED),
        ("loader", NOT_CALLED),
        ("stopped", "its process is stopped by a signal"),
        ("another", "it has called broadcast as collective 26, where most have called all_reduce: "),
        ("missing", "it has called barrier as collective 26, where most have called all_reduce: "),
        ("elsewhere", "it waits in all_reduce 2, and most in all_reduce 27 of another process group: "),
    ],
)
def test_recorded_hangs_of_nccl(how: str, why: str) -> None:
    """Ranks wait where they want a result: only the records say for whom."""
    hang = recorded(f"nccl-{how}")
    found = find_suspect(hang.stacks, hang.places)
    assert found is not None and (found.rank, found.explanation[: len(why)]) == (1, why)


def test_who_does_not_come_to_the_first_meeting_is_named() -> None:
    file, function = RENDEZVOUS_FRAME
    assert f"def {function}(" in (ROOT / "trainer_image" / file).read_text()
    stacks = [
        Stack(rank=number, frames=(f"{file}:135 {function}", "ciuic_trainer/train/trainer.py:83 train"))
        for number in (0, 2)
    ]
    stacks.insert(
        1,
        Stack(
            rank=1,
            frames=("ciuic_trainer/train/base/device.py:110 open_device", "ciuic_trainer/train/trainer.py:80 train"),
        ),
    )
    found = find_suspect(stacks, dict.fromkeys(range(3), (0, 0)))
    assert found is not None and (found.rank, found.explanation[: len(NOT_IN)]) == (1, NOT_IN)


def test_all_that_is_recorded_is_judged() -> None:
    assert len(list(FOLDER.iterdir())) == 18


def call(number: int, operation: str = "all_gather", group: str = "gloo:0", *, over: bool = False) -> Collective:
    return Collective(group=group, number=number, operation=operation, completed=over)


def rank(number: int, *calls: Collective, at: str = "team/train.py:9 item") -> Stack:
    """On a GPU a rank waits where it wants a result, and its stack says nothing of collectives."""
    return Stack(rank=number, process_state="S", frames=(at,), collectives=calls)


def gpu(number: int, *pending: int, at: str = "team/train.py:9 item") -> Stack:
    """Calls that are not over; without any it has not answered."""
    return rank(number, *(call(one, group="nccl2:0") for one in pending), at=at)


@pytest.mark.parametrize(
    ("stacks", "culprit", "why"),
    [
        ((rank(0, call(8)), rank(1, call(8)), rank(2, call(7, over=True))), 2, "it has not reached all_gather 8"),
        (
            (rank(0, call(8), call(9)), rank(1, call(7, over=True)), rank(2, call(8))),
            1,
            "it has not reached all_gather 8",
        ),
        (
            (
                rank(0, call(8)),
                rank(1, call(7, over=True), call(3, group="gloo:1")),
                rank(2, call(7, over=True), call(2, group="gloo:1", over=True)),
            ),
            2,
            "it has not reached all_gather 8",
        ),
        (
            (
                rank(0, call(8), call(2, group="gloo:1", over=True)),
                rank(1, call(7, over=True), call(3, group="gloo:1")),
            ),
            None,
            "ranks wait for each other in different process groups",
        ),
        (
            (
                rank(0, call(7, over=True), call(3, group="gloo:1")),
                rank(1, call(8), call(2, group="gloo:1", over=True)),
                rank(2, call(7, over=True), call(3, group="gloo:1")),
            ),
            1,
            "it waits in all_gather 8, and most in all_gather 3 of another process group",
        ),
        (
            (
                rank(0, call(8, group="gloo:0"), call(30, group="nccl:0", over=True)),
                rank(1, call(7, group="gloo:0", over=True), call(30, group="nccl:0", over=True)),
            ),
            1,
            "it has not reached all_gather 8",
        ),
        (
            (
                *(rank(number, call(8), call(2, group="gloo:1", over=True)) for number in (0, 1)),
                *(rank(number, call(7, over=True), call(3, group="gloo:1")) for number in (2, 3)),
            ),
            None,
            "ranks wait for each other in different process groups",
        ),
    ],
    ids=[
        "one has not come",
        "others are further on",
        "one waits for it in a group of their own",
        "in a circle",
        "one against many",
        "one has not come, and another backend of the group is further on",
        "two against two",
    ],
)
def test_what_torch_recorded(stacks: tuple[Stack, ...], culprit: int | None, why: str) -> None:
    found = find_suspect(stacks, {})
    assert found is not None and found.rank == culprit and found.explanation.startswith(why)


@pytest.mark.parametrize(
    ("story", "stacks", "culprit"),
    [
        (
            "a link fails, and one answers late",
            (gpu(0, 26), gpu(1, 26), gpu(2)),
            None,
        ),
        (
            "one keeps the interpreter's lock, and one answers late",
            (gpu(0), gpu(1, 26), gpu(2, at="team/native.py:3 solve"), gpu(3, 26)),
            2,
        ),
        (
            "one wants a result, the others have gone on, and the last is in a call that they have left",
            (gpu(0, 9, 11, 12), gpu(1, 9, 19, 20), gpu(2, 9, 19, 20), gpu(3, 8, 19, 20)),
            3,
        ),
        (
            "several are in a call that its root has left",
            (gpu(0, 9, 19, 20), gpu(1, 8, 19, 20), gpu(2, 8, 19, 20)),
            None,
        ),
        (
            "a link fails, and rank 0 prints",
            (gpu(0, 26, at="team/train.py:4 report"), gpu(1, 26), gpu(2, 26)),
            None,
        ),
    ],
)
def test_calls_are_made_ahead_for_gpus(story: str, stacks: tuple[Stack, ...], culprit: int | None) -> None:
    found = find_suspect(stacks, {})
    assert (found.rank if found is not None else None) == culprit, story


def test_others_may_wait_on_their_gpus_for_who_reads() -> None:
    reads = rank(1, call(26, group="nccl2:0"), at=f"{DOWNLOAD_MODULE}:30 wait")
    assert find_ranks_waiting_for_storage([gpu(0, 27), reads, gpu(2, 27)]) == [1]
    assert find_ranks_waiting_for_storage([gpu(0, 27), reads, rank(2, at="team/train.py:3 crunch")]) == []


def test_a_call_that_all_have_made_says_nothing() -> None:
    """It may never be told to be over. What somebody lacks beside it counts, else where they stand."""
    waits, loops = "torch/distributed/distributed_c10d.py:7 wait", "team/train.py:9 crunch"
    lacks = find_suspect((rank(0, call(2), call(8), at=waits), rank(1, call(2), call(7, over=True), at=waits)), {})
    assert lacks is not None and (lacks.rank, lacks.explanation[:31]) == (1, "it has not reached all_gather 8")
    elsewhere = find_suspect((rank(0, call(8), at=waits), rank(1, call(8), at=loops)), {})
    assert elsewhere is not None and (elsewhere.rank, elsewhere.location) == (1, "team/train.py crunch")


def test_who_has_called_less_behind_a_call_that_all_wait_in_is_well() -> None:
    """On GPUs calls are queued: rank 0 prints the loss and waits for it, the others went on."""
    goes_on = (call(8), call(9, "all_reduce"), call(10))
    stacks = (rank(0, call(7, over=True), call(8)), *(rank(number, *goes_on) for number in (1, 2, 3)))
    assert find_suspect(stacks, {}) is None


def test_who_is_missed_because_its_own_group_does_not_end_is_well() -> None:
    """The network between ranks 0 and 3 is cut: they wait for each other, and the others for them."""
    waits = "torch/distributed/distributed_c10d.py:7 all_reduce"
    held = [rank(number, call(4, group="gloo:1"), call(3, over=True), at=waits) for number in (0, 3)]
    others = [rank(number, call(4, group="2", over=True), call(4), at=waits) for number in (1, 2)]
    assert find_suspect((*held, *others), {0: (5, 0), 1: (5, 1), 2: (5, 1), 3: (5, 0)}) is None


def test_who_is_in_a_call_that_the_others_have_left_holds_them_up() -> None:
    """They tell of what they wait in and of the newest calls, not that it is over."""
    stuck = rank(0, call(6, over=True), call(7, over=True), call(8))
    found = find_suspect((stuck, *(rank(number, call(9), call(10)) for number in (1, 2, 3))), {})
    assert found is not None and found.rank == 0


def test_of_two_in_different_groups_stacks_decide() -> None:
    waits = "torch/distributed/distributed_c10d.py:7 all_gather"
    stacks = (
        rank(0, call(8), call(2, group="gloo:1", over=True), at=waits),
        rank(1, call(7, over=True), call(3, group="gloo:1"), at=waits),
    )
    behind = find_suspect(stacks, {0: (5, 1), 1: (5, 0)})
    assert behind is not None and (behind.rank, behind.explanation[:20]) == (1, "it is behind the oth")


def test_of_two_that_disagree_the_one_behind_is_named() -> None:
    waits = "torch/distributed/distributed_c10d.py:{} {}"
    stacks = (
        rank(0, call(8), at=waits.format(1, "all_gather")),
        rank(1, call(8, "barrier"), at=waits.format(2, "barrier")),
    )
    behind = find_suspect(stacks, {0: (5, 1), 1: (5, 0)})
    assert behind is not None and behind.rank == 1
    assert find_suspect(stacks, {}) is None


def test_who_can_not_be_read() -> None:
    """Where the kernel holds a process its memory may be out of reach; what is no Python is nothing against it."""
    waits = Stack(rank=0, process_state="S", frames=("torch/distributed/distributed_c10d.py:7 wait",))
    held = find_suspect((waits, Stack(rank=1, process_state="D")), {})
    assert held is not None and (held.rank, held.location) == (1, "kernel")
    assert find_suspect((waits, Stack(rank=1, process_state="S")), {}) is None


def test_where_ranks_wait_for_files_is_a_file_of_the_trainer() -> None:
    assert "def wait(" in (ROOT / "trainer_image" / DOWNLOAD_MODULE).read_text()
