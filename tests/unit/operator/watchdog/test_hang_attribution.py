"""Tests for finding the suspect rank in hangs recorded by the agent's component tests and in synthetic hangs."""

import pytest
from msgspec.structs import replace

from ciuic_api.wire.messages import Collective, Stack
from ciuic_operator.watchdog.hang_attribution import (
    DOWNLOAD_MODULE,
    RENDEZVOUS_FRAME,
    find_ranks_waiting_for_storage,
    find_suspect,
)
from tests.support import ROOT
from tests.support.recorded_hangs import DIRECTORY, recorded

NOT_CALLED = "it has not reached all_reduce 26, where the other ranks are waiting. It is in "
NOT_IN = "it has not entered the collective that the other ranks are waiting in. It is in "


@pytest.mark.parametrize(
    ("cause", "by_records", "by_stacks"),
    [
        ("loop", NOT_CALLED, NOT_IN),
        ("lock", NOT_CALLED, NOT_IN),
        ("gil", NOT_IN, NOT_IN),
        ("input", NOT_CALLED, NOT_IN),
        ("loader", NOT_CALLED, NOT_IN),
        ("stopped", "its process is stopped by a signal", "its process is stopped by a signal"),
        (
            "wrong-collective",
            "it called broadcast as collective 26, but most ranks called all_reduce. It is in ",
            "it is in a different collective than most ranks. It is in ",
        ),
        (
            "missing",
            "it called barrier as collective 26, but most ranks called all_reduce. It is in ",
            "it is in a different collective than most ranks. It is in ",
        ),
        (
            "wrong-group",
            "it is waiting in all_reduce 2, but most ranks are in all_reduce 26 of another process group. It is in ",
            "it is in a different collective than most ranks. It is in ",
        ),
    ],
)
def test_recorded_hangs_of_gloo(cause: str, by_records: str, by_stacks: str) -> None:
    hang = recorded(f"gloo-{cause}")
    suspect = find_suspect(hang.stacks, hang.places)
    assert suspect is not None and (suspect.rank, suspect.explanation[: len(by_records)]) == (1, by_records)
    from_stacks = find_suspect([replace(stack, collectives=()) for stack in hang.stacks], hang.places)
    assert from_stacks is not None and (from_stacks.rank, from_stacks.explanation[: len(by_stacks)]) == (1, by_stacks)
    from_records = find_suspect([replace(stack, frames=()) for stack in hang.stacks], hang.places)
    assert from_records is None if cause == "gil" else from_records is not None and from_records.rank == 1


@pytest.mark.parametrize(
    ("cause", "explanation"),
    [
        ("loop", NOT_CALLED),
        ("lock", NOT_CALLED),
        ("gil", NOT_IN),
        ("input", NOT_CALLED),
        ("loader", NOT_CALLED),
        ("stopped", "its process is stopped by a signal"),
        ("wrong-collective", "it called broadcast as collective 26, but most ranks called all_reduce. It is in "),
        ("missing", "it called barrier as collective 26, but most ranks called all_reduce. It is in "),
        (
            "wrong-group",
            "it is waiting in all_reduce 2, but most ranks are in all_reduce 27 of another process group. It is in ",
        ),
    ],
)
def test_recorded_hangs_of_nccl(cause: str, explanation: str) -> None:
    """NCCL calls are asynchronous, so only the flight recorder shows which rank the others wait for."""
    hang = recorded(f"nccl-{cause}")
    suspect = find_suspect(hang.stacks, hang.places)
    assert suspect is not None and (suspect.rank, suspect.explanation[: len(explanation)]) == (1, explanation)


def test_rank_missing_from_the_rendezvous_is_the_suspect() -> None:
    file, function = RENDEZVOUS_FRAME
    assert f"def {function}(" in (ROOT / "trainer_image" / file).read_text()
    stacks = [
        Stack(rank=number, frames=(f"{file}:135 {function}", "ciuic_trainer/trainer.py:83 train")) for number in (0, 2)
    ]
    stacks.insert(
        1,
        Stack(
            rank=1,
            frames=(
                "ciuic_trainer/rank_setup.py:110 open_device",
                "ciuic_trainer/trainer.py:80 train",
            ),
        ),
    )
    suspect = find_suspect(stacks, dict.fromkeys(range(3), (0, 0)))
    assert suspect is not None and (suspect.rank, suspect.explanation[: len(NOT_IN)]) == (1, NOT_IN)


def test_every_recorded_hang_is_covered() -> None:
    assert len(list(DIRECTORY.iterdir())) == 19


def call(number: int, operation: str = "all_gather", group: str = "gloo:0", *, completed: bool = False) -> Collective:
    return Collective(group=group, number=number, operation=operation, completed=completed)


def rank(number: int, *calls: Collective, at: str = "team/train.py:9 item") -> Stack:
    """Build a rank's stack. By default, it waits for a GPU result in a frame that shows no collective."""
    return Stack(rank=number, process_state="S", frames=(at,), collectives=calls)


def gpu(number: int, *pending: int, at: str = "team/train.py:9 item") -> Stack:
    """Build a GPU rank's stack with the given unfinished collectives. Without any, it has no flight recorder data."""
    return rank(number, *(call(sequence, group="nccl2:0") for sequence in pending), at=at)


@pytest.mark.parametrize(
    ("stacks", "suspect_rank", "explanation"),
    [
        ((rank(0, call(8)), rank(1, call(8)), rank(2, call(7, completed=True))), 2, "it has not reached all_gather 8"),
        (
            (rank(0, call(8), call(9)), rank(1, call(7, completed=True)), rank(2, call(8))),
            1,
            "it has not reached all_gather 8",
        ),
        (
            (
                rank(0, call(8)),
                rank(1, call(7, completed=True), call(3, group="gloo:1")),
                rank(2, call(7, completed=True), call(2, group="gloo:1", completed=True)),
            ),
            2,
            "it has not reached all_gather 8",
        ),
        (
            (
                rank(0, call(8), call(2, group="gloo:1", completed=True)),
                rank(1, call(7, completed=True), call(3, group="gloo:1")),
            ),
            None,
            "ranks wait for each other in different process groups",
        ),
        (
            (
                rank(0, call(7, completed=True), call(3, group="gloo:1")),
                rank(1, call(8), call(2, group="gloo:1", completed=True)),
                rank(2, call(7, completed=True), call(3, group="gloo:1")),
            ),
            1,
            "it is waiting in all_gather 8, but most ranks are in all_gather 3 of another process group",
        ),
        (
            (
                rank(0, call(8, group="gloo:0"), call(30, group="nccl:0", completed=True)),
                rank(1, call(7, group="gloo:0", completed=True), call(30, group="nccl:0", completed=True)),
            ),
            1,
            "it has not reached all_gather 8",
        ),
        (
            (
                *(rank(number, call(8), call(2, group="gloo:1", completed=True)) for number in (0, 1)),
                *(rank(number, call(7, completed=True), call(3, group="gloo:1")) for number in (2, 3)),
            ),
            None,
            "ranks wait for each other in different process groups",
        ),
    ],
    ids=[
        "one rank is missing",
        "other ranks are ahead",
        "a rank waits for it in a subgroup",
        "deadlock",
        "one against many",
        "one rank is missing and another backend is ahead",
        "two against two",
    ],
)
def test_suspect_is_found_from_flight_recorder_data(
    stacks: tuple[Stack, ...], suspect_rank: int | None, explanation: str
) -> None:
    suspect = find_suspect(stacks, {})
    assert suspect is not None and suspect.rank == suspect_rank and suspect.explanation.startswith(explanation)


@pytest.mark.parametrize(
    ("scenario", "stacks", "suspect_rank"),
    [
        (
            "a link fails and one rank has no records",
            (gpu(0, 26), gpu(1, 26), gpu(2)),
            None,
        ),
        (
            "one rank holds the GIL and another has no records",
            (gpu(0), gpu(1, 26), gpu(2, at="team/native.py:3 solve"), gpu(3, 26)),
            2,
        ),
        (
            "one rank is in a collective that the others have completed",
            (gpu(0, 9, 11, 12), gpu(1, 9, 19, 20), gpu(2, 9, 19, 20), gpu(3, 8, 19, 20)),
            3,
        ),
        (
            "several ranks are in a collective that its root has completed",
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
def test_suspect_is_found_with_asynchronous_gpu_collectives(
    scenario: str, stacks: tuple[Stack, ...], suspect_rank: int | None
) -> None:
    suspect = find_suspect(stacks, {})
    assert (suspect.rank if suspect is not None else None) == suspect_rank, scenario


def test_storage_wait_is_detected_while_other_ranks_wait_on_gpus() -> None:
    reads = rank(1, call(26, group="nccl2:0"), at=f"{DOWNLOAD_MODULE}:30 wait")
    assert find_ranks_waiting_for_storage([gpu(0, 27), reads, gpu(2, 27)]) == [1]
    assert find_ranks_waiting_for_storage([gpu(0, 27), reads, rank(2, at="team/train.py:3 busy_loop")]) == []


def test_collective_entered_by_all_ranks_is_ignored() -> None:
    """Its completion may never be recorded, so later collectives or stack traces decide."""
    wait_frame = "torch/distributed/distributed_c10d.py:7 wait"
    loops = "team/train.py:9 busy_loop"
    missing = find_suspect(
        (rank(0, call(2), call(8), at=wait_frame), rank(1, call(2), call(7, completed=True), at=wait_frame)), {}
    )
    assert missing is not None and (missing.rank, missing.explanation[:31]) == (1, "it has not reached all_gather 8")
    elsewhere = find_suspect((rank(0, call(8), at=wait_frame), rank(1, call(8), at=loops)), {})
    assert elsewhere is not None and elsewhere.rank == 1 and "busy_loop" in elsewhere.explanation


def test_rank_with_fewer_queued_collectives_is_not_a_suspect() -> None:
    """Rank 0 synchronizes to print the loss, while the other ranks enqueue more collectives."""
    queued = (call(8), call(9, "all_reduce"), call(10))
    stacks = (rank(0, call(7, completed=True), call(8)), *(rank(number, *queued) for number in (1, 2, 3)))
    assert find_suspect(stacks, {}) is None


def test_rank_blocked_in_another_group_is_not_a_suspect() -> None:
    """Ranks 0 and 3 are partitioned and wait for each other, while the other ranks wait for them."""
    wait_frame = "torch/distributed/distributed_c10d.py:7 all_reduce"
    blocked = [rank(number, call(4, group="gloo:1"), call(3, completed=True), at=wait_frame) for number in (0, 3)]
    others = [rank(number, call(4, group="2", completed=True), call(4), at=wait_frame) for number in (1, 2)]
    assert find_suspect((*blocked, *others), {0: (5, 0), 1: (5, 1), 2: (5, 1), 3: (5, 0)}) is None


def test_rank_in_a_collective_that_others_completed_is_the_suspect() -> None:
    """The other ranks report only their pending and latest collectives, not the completed one."""
    stuck = rank(0, call(6, completed=True), call(7, completed=True), call(8))
    suspect = find_suspect((stuck, *(rank(number, call(9), call(10)) for number in (1, 2, 3))), {})
    assert suspect is not None and suspect.rank == 0


@pytest.mark.parametrize(
    "ahead",
    [
        (call(91, completed=True), call(92, "all_reduce")),
        (call(92), call(93)),
        (call(91, completed=True), call(4, group="gloo:1")),
    ],
    ids=["next collective", "queued collectives", "another process group"],
)
def test_link_failure_between_two_ranks_has_no_suspect(ahead: tuple[Collective, ...]) -> None:
    """If the link fails near the end of a collective, one rank completes it and the other does not."""
    wait_frame = "torch/distributed/distributed_c10d.py:7 wait"
    behind = (call(3, group="gloo:1", completed=True), call(90, completed=True), call(91))
    stacks = (rank(0, *ahead, at=wait_frame), rank(1, *behind, at=wait_frame))
    for ordered in (stacks, stacks[::-1]):
        assert find_suspect(ordered, {0: (5, 1), 1: (5, 0)}) is None
    busy = find_suspect((stacks[0], rank(1, *behind, at="team/train.py:9 busy_loop")), {})
    assert busy is not None and busy.rank == 1


def test_lagging_rank_is_the_suspect_in_a_two_rank_deadlock() -> None:
    wait_frame = "torch/distributed/distributed_c10d.py:7 all_gather"
    stacks = (
        rank(0, call(8), call(2, group="gloo:1", completed=True), at=wait_frame),
        rank(1, call(7, completed=True), call(3, group="gloo:1"), at=wait_frame),
    )
    behind = find_suspect(stacks, {0: (5, 1), 1: (5, 0)})
    assert behind is not None and (behind.rank, behind.explanation[:20]) == (1, "it is behind the oth")


def test_lagging_rank_is_the_suspect_in_a_two_rank_mismatch() -> None:
    wait_frame = "torch/distributed/distributed_c10d.py:{} {}"
    stacks = (
        rank(0, call(8), at=wait_frame.format(1, "all_gather")),
        rank(1, call(8, "barrier"), at=wait_frame.format(2, "barrier")),
    )
    behind = find_suspect(stacks, {0: (5, 1), 1: (5, 0)})
    assert behind is not None and behind.rank == 1
    assert find_suspect(stacks, {}) is None


def test_unreadable_rank_is_a_suspect_only_if_blocked_in_the_kernel() -> None:
    """A stack can also be unreadable for harmless reasons, such as a process that is not Python."""
    wait_frame = Stack(rank=0, process_state="S", frames=("torch/distributed/distributed_c10d.py:7 wait",))
    blocked = find_suspect((wait_frame, Stack(rank=1, process_state="D")), {})
    assert blocked is not None and blocked.rank == 1 and "kernel" in blocked.explanation
    assert find_suspect((wait_frame, Stack(rank=1, process_state="S")), {}) is None


def test_sampled_forward_pass_does_not_make_a_rank_suspect() -> None:
    wait = "torch/distributed/distributed_c10d.py:7 wait"
    stacks = tuple(
        Stack(rank=rank, frames=(wait, "model.py:9 forward", f"nn/modules/module.py:{call}", "train.py:3 main"))
        for rank, call in enumerate(["10 _call_impl", "10 _call_impl", "10 _call_impl", "50 inner"])
    )
    assert find_suspect(stacks, {}) is None


def test_download_module_exists_in_the_trainer() -> None:
    assert "def wait_for(" in (ROOT / "trainer_image" / DOWNLOAD_MODULE).read_text()


def test_suspect_in_the_standard_library_is_described_with_its_caller() -> None:
    frames = ("lib/python3.11/threading.py:320 wait", "lib/python3.11/queue.py:171 get", "/scripts/train.py:10 fetch")
    waiting = Stack(rank=0, frames=("torch/distributed/distributed_c10d.py:9 barrier",), process_state="S")
    suspect = find_suspect([waiting, Stack(rank=1, frames=frames, process_state="S")], {})
    assert suspect is not None and suspect.explanation == f"{NOT_IN}{frames[0]}, called from {frames[2]}"


def test_rank_that_does_not_finish_an_automatic_save_is_the_suspect() -> None:
    waiting = Stack(rank=0, frames=("ciuic/hook/meetings.py:90 _wait", "ciuic/hook/meetings.py:71 meet"))
    suspect = find_suspect([waiting, Stack(rank=1, frames=("transformers/trainer.py:3000 _save",))], {})
    assert suspect is not None and suspect.rank == 1
