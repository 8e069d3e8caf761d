"""Compare the LoRA step time with that of TRL's SFTTrainer and update docs/measurements/benchmarks.md.

The two trainers take turns for ROUNDS rounds (default 2), each with one process and one thread.
"""

import os
import pydoc_data.topics
import statistics
import tempfile
from datetime import UTC, datetime
from importlib.metadata import version
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download

from benchmarks.ranks import training, wait
from tests.support import benchmark_report
from tests.support.processes.ranks import call, fork_server, job
from tests.support.trl_reference import MODEL_ID, read_samples, train_with_trl

ROUNDS = int(os.environ.get("ROUNDS", "2"))
STEPS, WARM_UP_STEPS = 6, 2
SAMPLES, TOKENS = 2, 256


def measure_round(context: ForkServerContext, fields: dict[str, Any]) -> tuple[list[float], list[float]]:
    """Return the step times in seconds of the built-in trainer and of TRL, which must have the same losses."""
    with tempfile.TemporaryDirectory(prefix="lora-") as directory:
        with job(context, Path(directory), fields, world_size=1) as running:
            attempt = running.start(1)
            wait(attempt)
        steps = attempt.records("step")
        samples = call(context, read_samples, running.training, Path(directory, "datasets/0"))
    losses, seconds = call(context, train_with_trl, running.training, samples)
    difference = max(abs(step["loss"] - loss) for step, loss in zip(steps, losses, strict=True))
    assert difference < 1e-5, f"the losses differ by {difference}, so the two trainers do different work"
    return [step["milliseconds"] / 1000 for step in steps[WARM_UP_STEPS:]], seconds[WARM_UP_STEPS - 1 :]


def measure_row(context: ForkServerContext, fields: dict[str, Any]) -> str:
    rounds = [measure_round(context, fields) for _ in range(ROUNDS)]
    ours = [seconds for own, _ in rounds for seconds in own]
    theirs = [seconds for _, other in rounds for seconds in other]
    ratio, low, high = benchmark_report.bootstrap_ratio(ours, theirs)
    return (
        f"| `{fields['activationCheckpointing']}` | {statistics.mean(ours):.2f} s | {statistics.mean(theirs):.2f} s |"
        f" {ratio:.2f} ({low:.2f} to {high:.2f}) |"
    )


def main() -> None:
    context = fork_server()
    model = snapshot_download(MODEL_ID, allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as text:
        text.write("\n".join(pydoc_data.topics.topics.values()))
        text.flush()
        fields = training(Path(text.name), STEPS, model={"pretrained": model}, lora={}, documentMasking=False)
        fields |= {"sequenceLength": TOKENS, "microBatchSize": SAMPLES}
        fields["learningRate"] = {"peak": 2e-4, "warmupSteps": 0}
        rows = [measure_row(context, fields | {"activationCheckpointing": mode}) for mode in ("always", "never")]
    lines = [
        "## LoRA compared with TRL",
        "",
        f"`make bench NAME=lora` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()},",
        f"{benchmark_report.describe_machine()}. Both trainers adapt all linear layers of {MODEL_ID} with rank 16, in fp32",
        f"on one CPU thread. A step has {SAMPLES} samples of {TOKENS} tokens. TRL {version('trl')} runs without DeepSpeed.",
        f"The times are means of {ROUNDS * (STEPS - WARM_UP_STEPS)} steps.",
        "",
        "| Activation checkpointing | This trainer | SFTTrainer | Ratio (95% interval) |",
        "| --- | --- | --- | --- |",
        *rows,
    ]
    print("\n".join(lines))
    benchmark_report.write("\n".join(lines))
