"""Measure huge pages, sample latency and layer-wise warmup, and update docs/measurements/benchmarks.md.

Pass the names of measurements to run only those. No setting of the host is changed.
"""

import os
import random
import re
import statistics
import sys
import tempfile
import time
import zlib
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import ranks
from ciuic_agent.prctl import PR_SET_THP_DISABLE, prctl
from ciuic_store.backends.s3 import S3Store
from tests.support import benchmark_report, corpus
from tests.support.processes.ranks import fork_server, job
from tools.processes.s3_server import S3Server

SEEDS = (1, 2, 3)
TRAINING_STEPS = 150
WARMUP_STEPS = 45
T_QUANTILE = 4.303
"""The 97.5% quantile of Student's t distribution for three pairs of runs."""
TIMED_STEPS = 6
UNTIMED_STEPS = 2
WIDE_MODEL: dict[str, Any] = {
    "preset": "Tiny",
    "config": {"hidden_size": 512, "intermediate_size": 2048, "moe_intermediate_size": 256},
}
"""The tensors of the Tiny model are smaller than a huge page, so the huge page measurement widens it."""
SHARD_BYTES = 64 * 2**20
SAMPLE_BYTES = 4 * 4096
SAMPLES = 200


def describe_run(name: str) -> str:
    return (
        f"Measured with `make bench NAME=article-tricks ARGS={name}` on {datetime.now(UTC):%Y-%m-%d}, "
        f"commit {benchmark_report.get_commit()}:\n"
        f"{benchmark_report.describe_machine()}. The load average was {os.getloadavg()[0]:.0f}."
    )


def describe_difference(values: list[float], baseline: list[float], unit: str = "") -> str:
    """Describe the mean difference of three pairs of runs, and whether it can be distinguished from zero."""
    differences = [value - other for value, other in zip(values, baseline, strict=True)]
    mean = statistics.mean(differences)
    margin = T_QUANTILE * statistics.stdev(differences) / len(differences) ** 0.5
    verdict = "significant" if abs(mean) > margin else "not significant"
    interval = f"{mean - margin:+.3f} to {mean + margin:+.3f}"
    return f"{mean:+.3f}{unit} (95% confidence interval: {interval}).\n**The difference is {verdict}.**"


def format_runs(values: list[float]) -> str:
    return " | ".join(f"{value:.3f}" for value in (*values, statistics.mean(values)))


def measure_warmup(directory: Path) -> str:
    data = corpus.tokens(directory, 1024)
    context = fork_server()
    losses: dict[str, list[float]] = {"Uniform": [], "LayerWise": []}
    for seed in SEEDS:
        for warmup, results in losses.items():
            training = ranks.training(
                data,
                TRAINING_STEPS,
                seed=seed,
                microBatchSize=8,
                learningRate={"warmup": warmup, "warmupSteps": WARMUP_STEPS},
                eval={"everySteps": TRAINING_STEPS, "batches": 16},
            )
            with job(context, directory / f"{warmup}-{seed}", training, world_size=1) as running:
                attempt = running.start(1)
                ranks.wait(attempt)
                results.append(attempt.evaluations()[TRAINING_STEPS])
    return f"""## Layer-wise and uniform warmup

{describe_run("warmup")}

The Tiny model (3 layers) trains for {TRAINING_STEPS} steps of 512 tokens, with {WARMUP_STEPS} warmup steps
and the Cosine schedule. Runs with the same seed have the same initial weights and samples.
The table shows the final held-out loss; lower is better.

| warmup | seed 1 | seed 2 | seed 3 | mean |
| --- | --- | --- | --- | --- |
| Uniform | {format_runs(losses["Uniform"])} |
| LayerWise | {format_runs(losses["LayerWise"])} |

Layer-wise warmup changes the loss by {describe_difference(losses["LayerWise"], losses["Uniform"])}
Layer-wise warmup also shortens the average warmup, and this test does not separate the two effects.
A run this small cannot predict the effect on a model with 60 layers.
"""


def read_huge_page_mebibytes(pid: int | None) -> int:
    (kibibytes,) = re.findall(r"AnonHugePages: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())
    return int(kibibytes) // 1024


def measure_huge_pages(directory: Path) -> str:
    data = corpus.tokens(directory, 1024)
    context = fork_server()
    training = ranks.training(data, UNTIMED_STEPS + TIMED_STEPS, model=WIDE_MODEL)
    seconds: dict[bool, list[float]] = {False: [], True: []}
    mebibytes = {}
    for run in range(3):
        for disabled, results in seconds.items():
            with job(context, directory / f"{disabled}-{run}", training, world_size=1) as running:
                attempt = running.start(1, patch=partial(prctl, PR_SET_THP_DISABLE, int(disabled)))
                attempt.reach(UNTIMED_STEPS)
                mebibytes[disabled] = read_huge_page_mebibytes(attempt.processes[0].pid)
                ranks.wait(attempt)
                results.append(
                    statistics.median(step["milliseconds"] / 1000 for step in attempt.records("step")[UNTIMED_STEPS:])
                )
    if mebibytes[False] <= mebibytes[True]:
        raise SystemExit("The rank got no huge pages. This needs glibc 2.35 and the THP mode always or madvise.")
    return f"""## Transparent huge pages

{describe_run("huge-pages")}

One CPU rank trains the Tiny model, widened to a hidden size of {WIDE_MODEL["config"]["hidden_size"]}.
For "on", malloc requests huge pages, which approximates the node setting `always`.
"Off" uses the same system call as `transparentHugePages: Disabled`; the rank keeps
the huge pages that it inherits from the fork server. The runs alternate. Each shows the median of {TIMED_STEPS} \
steps in seconds.

| huge pages | MiB in huge pages | run 1 | run 2 | run 3 | mean |
| --- | --- | --- | --- | --- | --- |
| on | {mebibytes[False]} | {format_runs(seconds[False])} |
| off | {mebibytes[True]} | {format_runs(seconds[True])} |

Turning huge pages off changes the step time by {describe_difference(seconds[True], seconds[False], " s")}
Huge pages can cause pauses when a node's memory is fragmented, which this test does not reproduce.
"""


def time_reads(name: str, read: Callable[[int], bytes], prepare: Callable[[], None] = lambda: None) -> str:
    """Read samples at random offsets, and return a table row with the p50 and p99 latency in milliseconds."""
    milliseconds = []
    for offset in random.Random(0).sample(range(0, SHARD_BYTES, SAMPLE_BYTES), SAMPLES):
        prepare()
        start = time.perf_counter()
        sample = read(offset)
        milliseconds.append(1000 * (time.perf_counter() - start))
        assert len(sample) == SAMPLE_BYTES
    return f"| {name} | {statistics.median(milliseconds):.3f} | {statistics.quantiles(milliseconds, n=100)[-1]:.3f} |"


def time_cached_reads(name: str, path: Path) -> str:
    shard = np.asarray(np.memmap(path, mode="r"))
    zlib.crc32(shard.data)  # Shards are verified before use, which loads them into the page cache.
    return time_reads(name, lambda offset: shard[offset : offset + SAMPLE_BYTES].tobytes())


def measure_sample_latency(directory: Path) -> str:
    s3 = S3Server(directory)
    path = s3.bucket_path / "shard"
    path.write_bytes(os.urandom(SHARD_BYTES))
    os.environ.update(s3.environment())
    store = S3Store(s3.config())

    def read_from_s3(offset: int) -> bytes:
        return b"".join(store.read_ranges([(path.name, range(offset, offset + SAMPLE_BYTES))], lambda: True))

    def map_and_read(offset: int) -> bytes:
        return np.memmap(path, mode="r")[offset : offset + SAMPLE_BYTES].tobytes()

    s3.start()
    try:
        read_from_s3(0)
        rows = [time_reads("S3, one range request per sample", read_from_s3)]
    finally:
        s3.stop()
    with path.open("rb") as file:
        os.fsync(file)
        evict = partial(os.posix_fadvise, file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        rows.append(time_reads("cache disk, first access (includes the kernel's readahead)", map_and_read, evict))
    for disabled, state in ((1, "off"), (0, "allowed")):
        prctl(PR_SET_THP_DISABLE, disabled)
        rows.append(time_cached_reads(f"cache disk, in the page cache, huge pages {state}", path))
    table = "\n".join(rows)
    return f"""## Sample latency

{describe_run("sample-latency")}

Each row reads {SAMPLES} random samples of {SAMPLE_BYTES // 4} tokens from a shard of {SHARD_BYTES // 2**20} MiB.
Local shards are memory-mapped, as in the trainer, and are normally in the page cache after their download.
The S3 server runs on the same host, so a real store adds its network latency.

| source | p50 in ms | p99 in ms |
| --- | --- | --- |
{table}
"""


MEASUREMENTS = {"huge-pages": measure_huge_pages, "sample-latency": measure_sample_latency, "warmup": measure_warmup}


def main() -> None:
    # With this, the fork server and its ranks get huge pages on hosts where the THP mode is madvise.
    os.environ["GLIBC_TUNABLES"] = "glibc.malloc.hugetlb=1"
    for name in sys.argv[1:] or MEASUREMENTS:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:  # /tmp is often not a disk.
            markdown = MEASUREMENTS[name](Path(directory))
        benchmark_report.write(markdown)
        print(markdown)
