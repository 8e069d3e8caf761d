"""Measure the time from `kubectl deepseek run` to the first line of the script's output, and publish the result.

This needs the operator from `make test` or `make demo`.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
import uuid
from datetime import UTC, datetime
from pathlib import Path

from rich.progress import track

from benchmarks.recovery import kubectl
from tests.support import benchmark_report
from tests.support.cluster import jobs
from tests.support.kube_objects import job_class
from tests.support.projects import publish_wheel, serve_index, write_files

ROUNDS = 3
FIRST_LINE = "the script has started"
PROJECT = {
    "train.py": f"print({FIRST_LINE!r})",
    "requirements.txt": "localdep",
    **{f"lab/module_{index}.py": f"VALUE = {index}\n" * 500 for index in range(50)},
}
CASES = {
    "1 pod": ("--nodes", "1", "--no-requirements"),
    "2 pods": ("--nodes", "2", "--no-requirements"),
    "2 pods, one small requirement": ("--nodes", "2"),
}


def measure_run(directory: Path, namespace: str, options: tuple[str, ...]) -> float:
    """Return the seconds from the start of the plugin's process until it prints the script's first line."""
    command = [sys.executable, "-m", "ciuic_cli", "run", "-n", namespace, "--gpus", "0", *options, "python", "train.py"]
    environment = os.environ | {"KUBECONFIG": str(jobs.kubeconfig())}
    started_at, seconds, lines = time.monotonic(), None, []
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        for line in process.stdout or ():
            lines.append(line)
            if seconds is None and FIRST_LINE in line:
                seconds = time.monotonic() - started_at
    if process.returncode or seconds is None:
        raise RuntimeError(f"the run failed:\n{''.join(lines)}")
    kubectl("delete", "dsj", "--all", "-n", namespace, "--cascade=foreground")
    return seconds


def format_report(samples: dict[str, list[float]]) -> str:
    rows = "\n".join(
        f"| {case} | {statistics.median(values):.1f} | {min(values):.1f} | {max(values):.1f} |"
        for case, values in samples.items()
    )
    return f"""## From `run` to the first line of output

Measured with `make bench NAME=run` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()}.
One machine ran the plugin, the cluster, S3 and the package index: {benchmark_report.describe_machine()}.

The table shows the seconds from starting `kubectl deepseek run` until it prints the script's first line, in {ROUNDS} runs each.
The project has {len(PROJECT)} files, the images are on the node, and the script imports nothing. The target is 10 s.

| job | median | min | max |
| --- | --- | --- | --- |
{rows}
"""


def main() -> None:
    namespace, host = f"bench-{uuid.uuid4().hex[:8]}", str(urllib.parse.urlsplit(jobs.S3_ENDPOINT).hostname)
    samples: dict[str, list[float]] = {case: [] for case in CASES}
    kubectl("create", "namespace", namespace)
    try:
        with (
            tempfile.TemporaryDirectory() as scratch,
            serve_index(Path(scratch, "index"), host) as url,
        ):
            spec = {"checkpoint": jobs.STORE, "packageIndex": {"url": url, "trustedHosts": [host]}}
            for resource in (jobs.SECRET, job_class(namespace, **spec)):
                kubectl("apply", "-n", namespace, "-f", "-", stdin=resource)
            publish_wheel(Path(scratch, "index"), "localdep", "1.0")
            write_files(Path(scratch, "project"), PROJECT)
            for case in track([*CASES] * ROUNDS, "runs"):
                samples[case].append(measure_run(Path(scratch, "project"), namespace, CASES[case]))
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false", check=False)
    markdown = format_report(samples)
    print(markdown)
    benchmark_report.write(markdown)
