"""Measure the CPU time of a sharded automatic save that does not depend on its bytes, with and without the common plan.

This process is rank 0, with the real `torch.distributed.checkpoint` and the hook's adapter. The other ranks are pickled
messages.
"""

import pickle
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch.distributed.checkpoint import default_planner, filesystem, planner, state_dict_saver, storage, utils
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from ciuic.hook.requested_saves.file_pool import pooled_writer
from ciuic.hook.requested_saves.rank_local import rank_local_saves
from tests.support import ROOT, benchmark_report
from tests.support.processes.hooked import HookedAttempt

ROUNDS = 3
RANKS = 64
SHARD_ROWS = 2
TARGET_FACTOR = 10
WEIGHTS = 723
"""Llama 3 70B has this many tensors."""


class OtherRanks:
    """Plays the collectives. Rank 0 pays for pickling its messages and for unpickling those of the others."""

    def __init__(self) -> None:
        self.seconds = 0.0
        """The CPU time of the work that the other ranks would do."""
        self._results: list[bytes] = []

    @contextmanager
    def _working(self) -> Iterator[None]:
        began_at = time.process_time()
        yield
        self.seconds += time.process_time() - began_at

    def gather(self, own: Any) -> list[Any]:
        messages = self._results
        if isinstance(own, planner.SavePlan):
            with self._working():
                plans = (replace(own, items=[move_shard(item, rank) for item in own.items]) for rank in range(1, RANKS))
                messages = list(map(pickle.dumps, plans))
        return [own, *map(pickle.loads, messages)]

    def scatter(self, plans: list[Any]) -> Any:
        messages = list(map(pickle.dumps, plans))
        with self._working():
            for rank, plan in enumerate(plans[1:], 1):
                if not plan.usable:  # The rank writes the same items as in the last save.
                    continue
                file = f"__{rank}_0.distcp"
                results = [
                    storage.WriteResult(item.index, 9, filesystem._StorageInfo(file, 9, 9)) for item in plan.items
                ]
                self._results.append(pickle.dumps(results))
        return pickle.loads(messages[0])

    def broadcast(self, value: Any) -> Any:
        return pickle.loads(pickle.dumps(value))


def move_shard(item: Any, rank: int) -> Any:
    """Return the entry of another rank's plan that corresponds to one of rank 0."""
    if item.type is not planner.WriteItemType.SHARD:
        return item
    offsets = torch.Size([SHARD_ROWS * rank, 0])
    data = replace(item.tensor_data, chunk=replace(item.tensor_data.chunk, offsets=offsets))
    return replace(item, index=replace(item.index, offset=offsets), tensor_data=data)


def build_state() -> dict[str, Any]:
    mesh = init_device_mesh("cpu", (RANKS,))
    state: dict[str, Any] = {"model": {}, "optimizer": {}}
    for number in range(WEIGHTS):
        name = f"model.layers.{number // 9}.self_attn.proj{number % 9}.weight"
        weight, first, second = (DTensor.from_local(torch.rand(SHARD_ROWS, 8), mesh, [Shard(0)]) for _ in range(3))
        state["model"][name] = weight
        state["optimizer"][name] = {"exp_avg": first, "exp_avg_sq": second, "step": torch.tensor(1.0)}
    return state


def measure_save(
    state: dict[str, Any], others: OtherRanks, directory: Path, *, is_rank_local: bool
) -> tuple[float, int]:
    """Return the CPU seconds of a save, and the bytes of the metadata that each rank reads to load it."""
    others.seconds = 0.0
    save_planner = default_planner.DefaultSavePlanner(enable_plan_caching=not is_rank_local)
    with (
        mock.patch.multiple(
            utils._DistWrapper,
            gather_object=others.gather,
            scatter_object=others.scatter,
            broadcast_object=others.broadcast,
        ),
        pooled_writer.pooling(directory.parent, directory.with_name("pool")),
        rank_local_saves.allowing(is_rank_local),
    ):
        began_at = time.process_time()
        state_dict_saver.save(state, checkpoint_id=directory, planner=save_planner)
        seconds = time.process_time() - began_at - others.seconds
    return seconds, (directory / ("__0.metadata" if is_rank_local else ".metadata")).stat().st_size


def run_rank() -> None:
    """Measure each kind of save under the startup hook, and write the results to the working directory."""
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=RANKS)
    state = build_state()
    others = OtherRanks()
    root = Path.cwd()
    measure_save(state, others, root / "warmup", is_rank_local=True)
    local = measure_save(state, others, root / "local", is_rank_local=True)
    common = measure_save(state, others, root / "common", is_rank_local=False)
    reused = measure_save(state, others, root / "reused", is_rank_local=False)
    (root / "results").write_bytes(pickle.dumps({"common": common, "reused": reused, "rank-local": local}))


def measure_round() -> dict[str, tuple[float, int]]:
    """Return the result of `measure_save` for each kind of plan. A new process starts without a cached plan."""
    script = f"import sys; sys.path.append({str(ROOT)!r}); from {__name__} import run_rank; run_rank()"
    with tempfile.TemporaryDirectory(prefix="planning-", dir="/dev/shm") as directory:
        print(HookedAttempt(Path(directory)).run(script, OMP_NUM_THREADS="1"))
        return dict(pickle.loads(Path(directory, "results").read_bytes()))


def main() -> None:
    rounds = [measure_round() for _ in range(ROUNDS)]
    results = {}
    for name, (_, size) in rounds[0].items():
        results[name] = (statistics.median(result[name][0] for result in rounds), size)
    rows = "".join(f"| {name} | {seconds:.1f} | {size / 1e6:.1f} |\n" for name, (seconds, size) in results.items())
    ratio = results["common"][0] / results["rank-local"][0]
    markdown = f"""## The planning of a sharded save

Measured with `make bench NAME=save-planning` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
Rank 0 of {RANKS} simulated ranks saves {WEIGHTS} tiny weights, as many as a 70B model has, and their Adam state with
`torch.distributed.checkpoint`. Each time is the median of {ROUNDS} samples.
It includes no network and no work of the other ranks.

| plan | CPU seconds | MB of metadata that each rank loads |
| --- | --- | --- |
{rows}
The reused plan is the common one, from PyTorch's cache. A rank-local save is {ratio:.1f} times as fast as one \
with a new common plan.
"""
    print(markdown)
    print(f"The target of {TARGET_FACTOR} times is {'met' if ratio >= TARGET_FACTOR else 'missed'}.")
    benchmark_report.write(markdown)
