"""Compare the pause of a pooled automatic save with that of the same call without the pool, for each file format."""

import json
import statistics
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from tests.support import benchmark_report
from tests.support.processes.hooked import HookedAttempt

SAMPLES = 5
TARGET_FACTOR = 5
SIZE_GB = 1.2
SCRIPT = """
import contextlib, json, pathlib, shutil, time
import torch, torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from ciuic.hook.saves.file_pool import pooled_writer

state = {str(number): torch.rand(10**7) for number in range(30)}
formats = {
    "`torch.save`": torch.save,
    "safetensors": save_file,
    "`torch.distributed.checkpoint`": lambda state, path: dcp.save(state, checkpoint_id=path, no_dist=True),
}
directory, pool, results = pathlib.Path("save").absolute(), pathlib.Path("pool").absolute(), {}
for name, save in formats.items():
    ordinary, pooled = results[name] = [], []
    for _ in range(SAMPLES + 1):
        for times, context in ((ordinary, contextlib.nullcontext()), (pooled, pooled_writer.pooling(directory, pool))):
            directory.mkdir()
            started_at = time.monotonic()
            with context:
                save(state, directory / "state")
            times.append(time.monotonic() - started_at)
            shutil.rmtree(directory)
    shutil.rmtree(pool)
pathlib.Path("results.json").write_text(json.dumps(results))
"""


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="pauses-", dir="/dev/shm") as directory:
        print(HookedAttempt(Path(directory)).run(SCRIPT.replace("SAMPLES", str(SAMPLES)), OMP_NUM_THREADS="1"))
        results = json.loads(Path(directory, "results.json").read_text())
    rows = ""
    for name, (ordinary, pooled) in results.items():
        before = statistics.median(ordinary[1:])
        after = statistics.median(pooled[1:])
        verdict = "met" if before >= TARGET_FACTOR * after else "missed"
        rows += f"| {name} | {before:.2f} | {pooled[0]:.2f} | {after:.2f} | {before / after:.1f}x ({verdict}) |\n"
    markdown = f"""## The pause of an automatic save

Measured with `make bench NAME=save-pauses` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
One process saves {SIZE_GB} GB in 30 CPU tensors to a memory-backed volume. Times are in seconds, and are medians of
{SAMPLES} samples except for the first pooled save. They include no copy from a GPU, no collective and no state digest.

| format | ordinary | first pooled save | pooled | ratio (target: {TARGET_FACTOR}x) |
| --- | --- | --- | --- | --- |
{rows}"""
    print(markdown)
    benchmark_report.write(markdown)
