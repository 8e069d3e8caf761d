"""Time the commands, the Python client, the dashboard and a job's start, and update docs/measurements/benchmarks.md.

It needs the local cluster of `make images`, and uses the images that are built.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.fault_matrix.__main__ import install
from benchmarks.response_times import starts, targets
from benchmarks.response_times.clients import Clients
from benchmarks.response_times.inputs import create_inputs
from benchmarks.response_times.timing import BUDGET_SECONDS, ROUNDS, Checkout, Row
from tests.support import ROOT, benchmark_report
from tests.support.cluster import jobs


def time_interfaces(checkout: Checkout) -> Iterator[Row]:
    yield from starts.time_python_start(checkout)
    for pods in (1, 2):
        yield starts.time_job_start(pods)
    for scale in (1, 10):
        with create_inputs(checkout, scale) as inputs:
            clients = Clients(checkout, inputs)
            yield from clients.time_commands_with_input()
            yield from clients.time_python_client()
            yield from (row for row in clients.time_dashboard() if row.input or scale == 1)
            if scale == 1:
                yield from clients.time_other_commands()
            yield clients.time_submission()


def measure(root: Path) -> list[Row]:
    rows = []
    for row in time_interfaces(Checkout(root)):
        print(row.name, row.input, row.ours, file=sys.stderr)
        rows.append(row)
    return rows


def render_table(rows: Sequence[Row]) -> str:
    """Give each interface one line, with the figures of its inputs side by side."""
    lines = ["| interface | input | ms (CPU ms) | reference | ms (CPU ms) |", "| --- | --- | --- | --- | --- |"]
    for name in sorted(dict.fromkeys(row.name for row in rows), key=lambda name: name[0] != "`"):
        same = [row for row in rows if row.name == name]
        sizes = "; ".join(row.input for row in same)
        ours = "; ".join(str(row.ours) for row in same)
        theirs = "; ".join(str(row.theirs) for row in same if row.theirs)
        lines.append(f"| {name} | {sizes} | {ours} | {same[0].reference} | {theirs} |")
    return "\n".join(lines)


def render_section(table: str) -> str:
    return f"""## Response times

Measured with `make bench NAME=response-times` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
The cluster and the bucket run on the same machine, so no figure includes a network's latency. Each is the median of \
{ROUNDS} runs, or of
fewer once they have taken {BUDGET_SECONDS:.0f} s. Commands and Python programs are new processes with piped output. \
They are started directly, and
`kubectl deepseek` adds the start of kubectl. The dashboard is already running. A job's start ends when each pod has \
printed a line
from a script that imports no framework. Its image is on the node.
On a virtual machine, the same command can vary by a third between runs.

{table}

The table leaves out commands whose time is that of a model, a restart or the transfer of a checkpoint.
The [fault matrix](failures.md) times recoveries, and `make bench NAME=local-overhead` times `deepseekjob run`.
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="make bench NAME=response-times ARGS=", description=__doc__)
    parser.add_argument("--checkout", type=Path, help="compare with the code in this directory, and update no page")
    other = parser.parse_args().checkout
    if not jobs.kubeconfig().exists():
        sys.exit(f"{jobs.kubeconfig()} does not exist. Run `make images` to start the local cluster.")
    install()
    rows = measure(ROOT)
    table = render_table(rows)
    print(table, targets.judge_starts(rows), sep="\n\n")
    if other is None:
        benchmark_report.write(render_section(table))
    else:
        print(targets.compare_checkouts(rows, measure(other.resolve())))
