"""Times the whole pause of an automatic save in a real training loop, for each kind of save.

`ARGS=DIRECTORY` measures the code of another checkout, and only prints the result.
"""

import json
import os
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from tests.support import ROOT, benchmark_report
from tests.support.processes.hooked import HookedAttempt

SIZE_GB = 1.2
KINDS = {
    "trainer": "built-in trainer",
    "torch": "`torch.save`",
    "safetensors": "safetensors",
    "sharded": "`torch.distributed.checkpoint`",
}
PACKAGES = ("api", "rank", "store", "trainer_image")


def measure(checkout: Path, kind: str, size: str) -> dict[str, float]:
    """Train in a new process, and return the seconds of each part. Only a script has the startup hook."""
    directories = PACKAGES if kind == "trainer" else ("rank/ciuic/hook/site", *PACKAGES)
    python_path = os.pathsep.join([*(str(checkout / name) for name in directories), str(ROOT)])
    script = f"from benchmarks.save_pauses_rank import main; main({kind!r}, {size!r})"
    with tempfile.TemporaryDirectory(prefix="pauses-", dir="/dev/shm") as directory:
        HookedAttempt(Path(directory)).run(
            script, PYTHONPATH=python_path, OMP_NUM_THREADS="1", DS_ACCELERATOR="cpu", GLOO_SOCKET_IFNAME="lo"
        )
        return dict(json.loads(Path(directory, "results.json").read_text()))


def render_row(name: str, *seconds: float | None) -> str:
    cells = ["none" if value is None else f"{value:.3f}" for value in seconds]
    return f"| {' | '.join([name, *cells])} |\n"


def main() -> None:
    checkout = Path(sys.argv[1]).resolve() if sys.argv[1:] else ROOT
    parts = totals = ""
    for kind, name in KINDS.items():
        large = measure(checkout, kind, "large")
        tiny = measure(checkout, kind, "tiny")
        planning = tiny["pause"] - tiny["digest"]
        copy = large["pause"] - large["digest"] - planning
        parts += render_row(name, large["digest"], planning, copy, large["plain copy"])
        totals += render_row(name, large.get("ordinary"), large["first pause"], large["pause"], large["pause CPU"])
    markdown = f"""## The pause of an automatic save

Measured with `make bench NAME=save-pauses` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
One rank with one thread trains a Llama with AdamW and saves {SIZE_GB} GB of CPU tensors to a memory-backed
volume. Times are in seconds, and are medians of 5 saves except for the first one. No GPU takes part.

The pause has three parts. The trainer's digest includes its check for values that are not finite. The planning is the
pause of a model with as many tiny tensors, without its digest, and the copy is the rest.
A plain copy is `Tensor.copy_` of the same tensors.

| save | digest | planning | copy | plain copy |
| --- | --- | --- | --- | --- |
{parts}
An ordinary save is the same call to the same volume, without the digest and into new files.
The first pause also allocates the files' memory, and this virtual machine is slow at the first use of memory.

| save | ordinary save | first pause | later pause | its CPU time |
| --- | --- | --- | --- | --- |
{totals}"""
    print(markdown)
    if checkout == ROOT:
        benchmark_report.write(markdown)
