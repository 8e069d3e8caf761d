"""Run each recipe at its real size on a simulated GPU without kernels, and model its speed. This takes 20 minutes.

It updates docs/measurements/benchmarks.md. `make gen` copies the durations from there to the recipes' table.
"""

import math
import multiprocessing
import os
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

from ciuic.hook.requested_saves.schedule import choose_interval_seconds
from ciuic_api.training.defaults import EVALUATIONS_PER_RUN
from ciuic_api.training.memory_estimate import GIB
from ciuic_api.training.snapshot_layout import MAX_SAVE_INTERVAL_SECONDS
from ciuic_trainer.checkpoints.schedule import OVERHEAD_FRACTION
from tests.support import benchmark_report, simulated_gpus
from tools.recipes import RECIPES, RESULTS_HEADING, Recipe

from .model import DROPOUT, HOST_SPEEDUP, TrainerResult

EPOCH_RECORDS = 18_700
SNAPSHOT_BYTES_PER_SECOND = 2e9
Result = TypeVar("Result")


def _run_trainer(recipe: Recipe, directory: Path) -> TrainerResult:
    from .rank import run_trainer  # Only the new process may import PyTorch.

    return run_trainer(recipe, directory)


def _run_uneven_records(recipe: Recipe, directory: Path) -> int:
    from .rank import run_uneven_records

    return run_uneven_records(recipe, directory)


def run_rank(function: Callable[[Recipe, Path], Result], recipe: Recipe, parent: Path) -> Result:
    """Run a function of rank.py in a new process, which loads the libraries that `simulate_gpu` has selected."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool:
        return pool.submit(function, recipe, Path(tempfile.mkdtemp(dir=parent))).result()


def simulate_gpu(directory: Path) -> None:
    os.environ |= simulated_gpus.build_variables(directory, count=1)
    library = directory / "no_kernels.so"
    source = Path(__file__).with_name("no_kernels.c")
    subprocess.run(["gcc", source, "-O1", "-shared", "-fPIC", "-o", library], check=True)
    os.environ |= {
        "LD_PRELOAD": f"{library}:{os.environ['LD_PRELOAD']}",
        "SIMGPU_COMPUTE": "0",
        "SIMGPU_LAG_SECONDS": "999",  # The memory use then does not depend on the speed of this host.
        "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
    }
    multiprocessing.set_forkserver_preload(["ciuic_trainer.warm_imports"])


def describe_recipe(recipe: Recipe, result: TrainerResult, uneven_bytes: int) -> str:
    training, ranks, budget = recipe.plan()
    gpu = recipe.gpus[0]
    step_seconds = result.step.compute_seconds(gpu)
    copy_seconds = budget.estimate(training, ranks).shard / SNAPSHOT_BYTES_PER_SECOND
    pause_seconds = result.digests.compute_seconds(gpu) + copy_seconds
    interval_seconds = min(choose_interval_seconds(pause_seconds, 0, OVERHEAD_FRACTION), MAX_SAVE_INTERVAL_SECONDS)
    overhead = pause_seconds / (math.ceil(interval_seconds / step_seconds) * step_seconds)
    assert training.epochs is not None
    steps = training.epochs * math.ceil(EPOCH_RECORDS / len(result.lengths))
    evaluation_seconds = (
        (EVALUATIONS_PER_RUN + 1) * training.eval.get_batches() * result.evaluation.compute_seconds(gpu)
    )
    hours = (steps * step_seconds * (1 + overhead) + evaluation_seconds) / 3600
    return (
        f"| {recipe.name} | {result.estimated_bytes / GIB:.1f} | {result.allocated_bytes / GIB:.1f}"
        f" | {uneven_bytes / GIB:.1f} | {result.recomputed_layers} of {training.model.dimensions().layers}"
        f" | {result.passes} x {sum(result.lengths) // ranks // result.passes:,} | {result.step.launches:,}"
        f" | {result.step.sent_bytes / 1e9:.0f} | {result.step.cpu_seconds:.1f} | {step_seconds:.1f}"
        f" | {pause_seconds:.1f} s, {overhead:.1%} | {max(hours, 0.1):.1f} h ({gpu}) |\n"
    )


def main() -> None:
    commit = benchmark_report.get_commit()
    recipe_rows = ""
    with tempfile.TemporaryDirectory() as directory:
        simulate_gpu(Path(directory))
        for recipe in RECIPES:
            result = run_rank(_run_trainer, recipe, Path(directory))
            recipe_rows += describe_recipe(recipe, result, run_rank(_run_uneven_records, recipe, Path(directory)))
    del os.environ["LD_PRELOAD"]
    text = describe_results(recipe_rows, commit)
    print(text)
    benchmark_report.write(text)


def describe_results(recipe_rows: str, commit: str) -> str:
    return f"""{RESULTS_HEADING}

Run with `make bench NAME=recipes` on {datetime.now(UTC):%Y-%m-%d}, commit {commit},
on {benchmark_report.describe_machine()}.
One process runs each [recipe](../guides/recipes.md) as rank 0 on a simulated GPU whose kernels and collectives do
nothing. The trainer, its engine and PyTorch's allocator are real, and the allocator is limited to the GPU's size.
The memory is the peak with full rows, without the buffers of CUDA and NCCL. The counts are for one GPU and one step.
A second run, "uneven", has a LoRA dropout of {DROPOUT}. Its steps have short records, one long record among short
ones, and full rows. The estimate is for full rows without dropout. Dropout needs more, and a shorter pass may use the
room to recompute fewer layers.

| recipe | estimated GiB | allocated GiB | allocated GiB, uneven | recomputed layers | passes x tokens | launches \
| GB sent | CPU seconds | modeled seconds | modeled save | modeled duration |
| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |
{recipe_rows}
**The last three columns come from [a model](../../benchmarks/recipes/model.py) that no real GPU has confirmed.**
It assumes the following:

- An operator takes the time of its arithmetic or of its memory traffic, whichever is longer. Transfers over NVLink come
  on top. If the host needs longer, on a core {HOST_SPEEDUP} times as fast as this one, its time counts instead.
- Between nodes, each GPU has an RDMA adapter of 200 Gbit/s, so that a node's adapters together keep up with NVLink.
- An epoch has {EPOCH_RECORDS:,} records of {RECIPES[0].record_tokens} tokens on average, or \
{RECIPES[-1].record_tokens} for V2-Lite. Experts get equally many tokens.
- A save computes the digests and copies {SNAPSHOT_BYTES_PER_SECOND / 1e9:.0f} GB/s for each GPU, as often as the \
schedule ever allows.
- A run evaluates {EVALUATIONS_PER_RUN + 1} times. The download, the start and the export take no time.
- A duration of less than 0.1 hours is shown as 0.1.
"""
