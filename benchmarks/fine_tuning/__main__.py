"""Compare the trainer's speed and memory with TRL and plain ZeRO-3, and update docs/measurements/benchmarks.md.

Times are CPU times, so a rank that waits for another one costs nothing.
"""

import math
import os
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from importlib.metadata import version
from multiprocessing.context import ForkServerContext
from pathlib import Path

from ciuic_api.training.memory_estimate import GIB
from tests.support import benchmark_report
from tests.support.processes.ranks import call, fork_server

from .inputs import DEEPSEEK_V3, LLAMA, LONGEST_TOKENS, SHORTEST_TOKENS, write_conversations, write_model
from .runs import DEFAULT_BATCH, RECORDS, STEPS, Task, Tuning, run_built_in, run_peer, tokenize_with_datasets

PREPARED_RECORDS = 19_300
"""These take about 50 MB."""
DEFAULT_TARGET = 2.0
TUNED_TARGET = 1.2
MEMORY_TARGET = 1.2
PREPARATION_TARGET = 1.5


def _count_tokens(model: Path, data: Path) -> int:
    return sum(map(len, tokenize_with_datasets(model, data, data.parent / "cache")["input_ids"]))


def _format_ratio(ratio: float, *, is_met: bool) -> str:
    return f"**{ratio:.2f}x**" if is_met else f"{ratio:.2f}x, missed"


def compare_training(context: ForkServerContext, name: str, task: Task) -> tuple[str, str]:
    """Return a row for the table of speeds, and one for the table of memory."""
    tokens = call(context, _count_tokens, task.model, task.data)
    ours = run_built_in(context, task)
    default = run_peer(context, task)
    tuned = run_peer(context, task, Tuning(recomputes=False))
    ours_small = run_built_in(context, task, "Always")
    tuned_small = run_peer(context, task, Tuning(recomputes=True))
    for result in (default, tuned, ours_small, tuned_small):
        if not math.isclose(result.first_loss, ours.first_loss, rel_tol=1e-5):
            raise SystemExit(f"{name}: the first losses differ, so the work is not the same: {ours} and {result}")

    speeds = [name, f"{tokens / ours.step_seconds:,.0f}"]
    for peer, target in ((default, DEFAULT_TARGET), (tuned, TUNED_TARGET)):
        ratio = peer.step_seconds / ours.step_seconds
        speeds += [f"{tokens / peer.step_seconds:,.0f}", _format_ratio(ratio, is_met=ratio >= target)]
    sizes = [name, *(f"{result.peak_bytes / GIB:.2f}" for result in (ours, default, tuned, ours_small, tuned_small))]
    ratio = ours_small.peak_bytes / tuned_small.peak_bytes
    sizes.append(_format_ratio(ratio, is_met=ratio <= MEMORY_TARGET))
    return f"| {' | '.join(speeds)} |", f"| {' | '.join(sizes)} |"


def _tokenize_with_trainer(model: Path, data: Path, output: Path) -> None:
    from ciuic_trainer.commands.tokenize import Options, tokenize

    tokenize([data], output, Options(tokenizer=model, is_fine_tuning=True, held_out_every=0))


def _measure_cpu_seconds(prepare: Callable[[Path, Path, Path], object], model: Path, data: Path) -> float:
    """Return the CPU time of this process and its workers, without the import of `datasets`."""
    import datasets  # noqa: F401

    with tempfile.TemporaryDirectory() as output:
        start_seconds = sum(os.times()[:4])
        prepare(model, data, Path(output))
        return sum(os.times()[:4]) - start_seconds


def compare_preparation(context: ForkServerContext, model: Path, data: Path) -> str:
    write_conversations(data, model, PREPARED_RECORDS)
    ours = call(context, _measure_cpu_seconds, _tokenize_with_trainer, model, data)
    peer = call(context, _measure_cpu_seconds, tokenize_with_datasets, model, data)
    return (
        f"Preparing {data.stat().st_size / 1e6:.0f} MB of such conversations takes {ours:.0f} CPU seconds, and"
        f" {peer:.0f} with `datasets.map` and assistant masks.\nThe ratio is"
        f" {_format_ratio(ours / peer, is_met=ours / peer <= PREPARATION_TARGET)}"
        f" (target: at most {PREPARATION_TARGET:g}x)."
    )


def measure(directory: Path) -> str:
    """Run all comparisons, and return the section of the page."""
    context = fork_server()
    dense = directory / "llama"
    mixture = directory / "deepseek"
    data = directory / "train.jsonl"
    dense_parameters = call(context, write_model, dense, LLAMA)
    mixture_parameters = call(context, write_model, mixture, DEEPSEEK_V3)
    write_conversations(data, dense, RECORDS)
    tasks = {
        "LoRA, one rank; TRL": Task(dense, data, ranks=1, has_lora=True),
        "Full, two ranks; ZeRO-3": Task(dense, data, ranks=2),
        "MoE, two ranks; ZeRO-3": Task(mixture, data, ranks=2),
    }
    rows = [compare_training(context, name, task) for name, task in tasks.items()]
    speed_rows, memory_rows = map("\n".join, zip(*rows, strict=True))
    return f"""## Fine-tuning compared with TRL

Run with `make bench NAME=fine-tuning` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()},
on {benchmark_report.describe_machine()}.
The peers are TRL {version("trl")} and a plain loop with ZeRO-3 of DeepSpeed {version("deepspeed")}.
Each step has the same {RECORDS} generated conversations of about {SHORTEST_TOKENS} to {LONGEST_TOKENS:,} tokens,
in fp32 with one thread per rank.
The figures are the mean of {STEPS - 1} steps after the first, whose loss must be equal for all trainers.
Nothing is saved. The models have random weights: a Llama with {dense_parameters / 1e6:.0f} million parameters,
and a DeepSeek-V3 with {mixture_parameters / 1e6:.0f} million and {DEEPSEEK_V3["n_routed_experts"]} experts.
Attention is a larger share of their work than in a model of real size.

This trainer runs at its defaults. A peer at its defaults pads batches of {DEFAULT_BATCH} records, and TRL also \
recomputes each layer.
A tuned peer takes one record per pass, does not recompute, and gathers the weights once per step.

| Tokens per CPU second | This trainer | Peer at its defaults | Ratio (target: {DEFAULT_TARGET:g}x) | Tuned peer \
| Ratio (target: {TUNED_TARGET:g}x) |
| --- | --- | --- | --- | --- | --- |
{speed_rows}

| Peak GiB of a rank | This trainer | Peer at its defaults | Tuned peer | This trainer, recomputing \
| Tuned peer, recomputing | Ratio of the last two (target: at most {MEMORY_TARGET:g}x) |
| --- | --- | --- | --- | --- | --- | --- |
{memory_rows}

{compare_preparation(context, dense, directory / "large.jsonl")}

A tuned dense peer does the same matrix products as this trainer, and they take most of a step, \
so little is left to gain.
The preparation renders each answer three times, to find its tokens with any chat template.
"""


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="fine-tuning-") as directory:
        text = measure(Path(directory))
    print(text)
    benchmark_report.write(text)
