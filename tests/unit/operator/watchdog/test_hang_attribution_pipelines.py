"""Tests the attribution of hangs in which ranks wait in sends and receives."""

from ciuic_api.wire.messages import Collective, Stack, Transfer
from ciuic_operator.watchdog.hang_attribution import find_suspect

RECEIVING = ("torch/distributed/distributed_c10d.py:9 recv", "train.py:5 main")
IN_MODEL = (
    "train.py:2 forward",
    "nn/modules/module.py:1 _call_impl",
    "nn/modules/module.py:2 _wrapped_call_impl",
    "distributed/pipelining/stage.py:3 forward_maybe_with_nosync",
)


def all_reduce(number: int, *, completed: bool) -> tuple[Collective, ...]:
    return (Collective(group="gloo:1", number=number, operation="all_reduce", completed=completed),)


def test_rank_that_waits_to_receive_is_not_blamed_for_a_missing_collective() -> None:
    done = (Collective(group="gloo:2", number=1, operation="barrier", completed=True),)
    stacks = [
        Stack(rank=0, frames=RECEIVING, collectives=all_reduce(7, completed=True)),
        Stack(rank=1, frames=("torch/autograd/graph.py:1 backward",), collectives=all_reduce(8, completed=False)),
        Stack(rank=2, frames=IN_MODEL, collectives=done),
        Stack(rank=3, frames=RECEIVING, collectives=done),
    ]
    suspect = find_suspect(stacks, {})
    assert suspect is not None and suspect.rank == 2 and "forward" in suspect.explanation


def test_chain_of_gpu_transfers_ends_at_the_suspect() -> None:
    """The stacks say nothing, because the hosts run ahead of their GPUs."""
    transfers = {0: (), 1: (Transfer(peer=2),), 2: (Transfer(peer=3),), 3: ()}
    stacks = [Stack(rank=rank, frames=("train.py:9 main",), transfers=own) for rank, own in transfers.items()]
    suspect = find_suspect(stacks, {})
    assert suspect is not None and suspect.rank == 3
    assert suspect.explanation.startswith("it has not sent what rank 2 is waiting to receive")


def test_no_stage_is_blamed_if_all_of_them_wait() -> None:
    stacks = [Stack(rank=rank, frames=(*RECEIVING, f"train.py:{rank // 2} run")) for rank in range(3)]
    assert find_suspect(stacks, {0: (5, 0), 1: (5, 0), 2: (4, 0)}) is None
