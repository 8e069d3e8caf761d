"""Measure the host CPU time and the memory of one rank of a large job, and update docs/measurements/benchmarks.md.

Pass `host` or `memory` to run only that part. Neither needs a GPU or much physical memory.
"""

import os
import sys
from datetime import UTC, datetime
from typing import Any

from benchmarks.simulated_ranks.forked import measure
from ciuic_api.training.memory_estimate import BUCKET_ELEMENTS, GIB, estimate_memory
from ciuic_api.training.spec import Training
from tests.support import benchmark_report
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.processes.ranks import call, fork_server

THIN_MODEL = {"model": {"numHiddenLayers": 27, "qLoraRank": 0}, "sequenceLength": 8, "microBatchSize": 1}
"""This has the layers and tensors of DeepSeek-V2-Lite, but they are so small that arithmetic takes almost no time."""
HOST_RANKS = (8, 1024)
HOST_CASES: dict[str, tuple[dict[str, Any], bool]] = {
    "DeepSpeed's buffer packing": ({}, True),
    "this trainer": ({}, False),
}
QWEN_7B = {
    "config": {"model_type": "qwen2", "vocab_size": 152064, "hidden_size": 3584, "num_hidden_layers": 28}
    | {"intermediate_size": 18944, "num_attention_heads": 28, "num_key_value_heads": 4},
}
GPU_PREFETCH = {"deepspeed": {"zero_optimization": {"stage3_prefetch_bucket_size": BUCKET_ELEMENTS}}}
MEMORY_RANKS = 64
MEMORY_CASES: dict[str, dict[str, Any]] = {
    "Qwen2-7B, 1 x 32,768 tokens": {"model": QWEN_7B, "sequenceLength": 32768, "microBatchSize": 1},
    "Qwen2-7B, 1 x 4,096 tokens": {"model": QWEN_7B, "sequenceLength": 4096, "microBatchSize": 1},
    "DeepSeek-V2-Lite, 8 x 4,096 tokens": {
        "model": {"preset": "DeepSeek-V2-Lite"},
        "sequenceLength": 4096,
        "microBatchSize": 8,
    },
}


def describe_run() -> str:
    today = f"{datetime.now(UTC):%Y-%m-%d}"
    return (
        f"Measured with `make bench NAME=simulated-ranks` on {today}, commit {get_commit()}, on {describe_machine()}."
    )


def report_host_time() -> str:
    rows = []
    for name, (config, stock_loops) in HOST_CASES.items():
        fields = THIN_MODEL | {"deepspeed": config}
        seconds = [
            call(fork_server(), measure, "measure_host_seconds", fields, ranks, stock_loops) for ranks in HOST_RANKS
        ]
        rows.append(f"| {name} | {' | '.join(f'{value:.2f}' for value in seconds)} |")
    table = "\n".join(rows)
    return f"""## Host CPU time with many ranks

{describe_run()}
The load average was {os.getloadavg()[0]:.1f}. One process runs the engine as rank 0, and its collectives do \
nothing. The model has
27 very small MoE layers, so the result is the overhead of Python and PyTorch. It is the lowest CPU time of 3
micro-steps, in seconds.

| engine | {" | ".join(f"{ranks:,} ranks" for ranks in HOST_RANKS)} |
| --- | --- | --- |
{table}
"""


def report_memory() -> str:
    rows = []
    for name, fields in MEMORY_CASES.items():
        estimate = estimate_memory(Training.model_validate({"steps": 1, **fields}), MEMORY_RANKS, cpu=False).device
        chunked, whole = (
            call(fork_server(), measure, "measure_peak_bytes", fields | GPU_PREFETCH, MEMORY_RANKS, chunks)
            for chunks in (True, False)
        )
        rows.append(f"| {name} | {estimate / GIB:.1f} | {chunked / GIB:.1f} | {whole / GIB:.1f} |")
    table = "\n".join(rows)
    return f"""## Memory estimate compared with allocations

{describe_run()}
One process runs two bf16 steps as rank 0 of {MEMORY_RANKS} at full size, and counts the peak size of its tensors \
in GiB.
Large tensors are allocated but not computed. A stand-in allocates the tensors of FlashAttention.
The workspaces of GPU libraries and the fragmentation of GPU memory are not included.

| model and micro-batch | estimated | allocated | allocated without chunked loss |
| --- | --- | --- | --- |
{table}
"""


def main() -> None:
    parts = {"host": report_host_time, "memory": report_memory}
    for name in sys.argv[1:] or parts:
        markdown = parts[name]()
        benchmark_report.write(markdown)
        print(markdown, flush=True)
