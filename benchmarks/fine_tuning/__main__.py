"""Compare LoRA of a published model in the trainer and in TRL, and update docs/measurements/benchmarks.md.

Times are CPU times. The runs follow one another, so that they do not share a cache or a core.
"""

import math
import os
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from importlib.metadata import version
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

from ciuic_api.training.memory_estimate import GIB
from tests.support import benchmark_report
from tests.support.processes.ranks import call, fork_server
from tests.support.trl_reference import MODEL_ID

from .inputs import download_model, write_conversations
from .peer import LORA_RANK
from .runs import RECORDS, Result, run_built_in, run_trl, tokenize_with_datasets

BUILT_IN = "This trainer at its defaults"
DEFAULT_PEER = "TRL at its defaults"
TUNED_PEERS: dict[str, dict[str, Any]] = {
    "TRL, tuned: one record per pass": {"activation_checkpointing": False, "per_device_train_batch_size": 1},
    "TRL, tuned: `padding_free`": {"activation_checkpointing": False, "padding_free": True, "max_length": None},
}
PREPARED_RECORDS = 10_000
"""These take about 10 MB."""
DEFAULT_TARGET = 3.0
TUNED_TARGET = 1.15


def _list_lengths(model: Path, data: Path) -> list[int]:
    return list(map(len, tokenize_with_datasets(model, data, data.parent / "cache")["input_ids"]))


def compare_training(context: ForkServerContext, model: Path, data: Path) -> dict[str, Result]:
    """Return the result of each trainer by its name in the table."""
    ours = run_built_in(context, model, data)
    results = {BUILT_IN: ours}
    for name in (DEFAULT_PEER, *TUNED_PEERS):
        peer = results[name] = run_trl(context, model, data, TUNED_PEERS.get(name, {}))
        if not math.isclose(peer.first_loss, ours.first_loss, rel_tol=1e-5):
            raise SystemExit(f"{name}: the first losses differ, so the work is not the same: {ours} and {peer}")
    return results


def _tokenize_with_trainer(model: Path, data: Path, output: Path) -> None:
    from ciuic_trainer.commands.tokenize import Options, tokenize

    tokenize([data], output, Options(tokenizer=model, is_fine_tuning=True, held_out_every=0))


def _measure_cpu_seconds(prepare: Callable[[Path, Path, Path], object], model: Path, data: Path) -> float:
    """Return the CPU time of this process and its workers, without the imports of the peer."""
    import datasets  # noqa: F401
    import trl.chat_template_utils  # noqa: F401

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
        f" {peer:.0f} with `datasets.map` and assistant masks.\n"
        "The trainer renders each answer three times, to find its tokens with any chat template."
    )


def describe_results(results: dict[str, Result], lengths: list[int], preparation: str) -> str:
    """Return the section of the page."""
    rows = "\n".join(
        f"| {name} | {sum(lengths) / result.step_seconds:.0f}"
        f" | {result.step_seconds / results[BUILT_IN].step_seconds:.2f}x | {result.peak_bytes / GIB:.1f} |"
        for name, result in results.items()
    )
    return f"""## Fine-tuning compared with TRL

Run with `make bench NAME=fine-tuning` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()},
on {benchmark_report.describe_machine()}. Nothing was run on a GPU.

This trainer and TRL {version("trl")} train LoRA of rank {LORA_RANK} on `{MODEL_ID}`, in fp32 with one thread.
Each step has the same {RECORDS} conversations, cut from Python's documentation. Their lengths are log-normal, \
from {min(lengths)} to {max(lengths)} tokens.
The figures are those of the second step. The loss of the first must be equal in all rows. Nothing is saved.

| Trainer | Tokens per CPU second | CPU time, relative to this trainer | Peak GiB |
| --- | --- | --- | --- |
{rows}

At its defaults, TRL recomputes each layer and pads the {RECORDS} records to the longest, which gives \
{len(lengths) * max(lengths) / sum(lengths):.1f} times the tokens.
Data of more even lengths gives a smaller ratio. The tuned runs neither pad nor recompute.
`padding_free` joins the records in one row. On a CPU it needs a dense mask, so it costs more here than on a GPU.
This trainer also joins them, and recomputes only the layers for which it has no free memory.

{preparation}
"""


def describe_targets(results: dict[str, Result]) -> str:
    lines = []
    best_peer = min(TUNED_PEERS, key=lambda name: results[name].step_seconds)
    for name, target in ((DEFAULT_PEER, DEFAULT_TARGET), (best_peer, TUNED_TARGET)):
        ratio = results[name].step_seconds / results[BUILT_IN].step_seconds
        lines.append(
            f"{ratio:.2f}x the speed of {name} (target: {target:g}x, {'met' if ratio >= target else 'missed'})"
        )
    return "\n".join(lines)


def main() -> None:
    context = fork_server()
    model = download_model()
    with tempfile.TemporaryDirectory(prefix="fine-tuning-") as directory:
        data = Path(directory) / "train.jsonl"
        write_conversations(data, model, RECORDS)
        lengths = call(context, _list_lengths, model, data)
        results = compare_training(context, model, data)
        text = describe_results(results, lengths, compare_preparation(context, model, data.with_name("large.jsonl")))
    print(text, describe_targets(results), sep="\n")
    benchmark_report.write(text)
