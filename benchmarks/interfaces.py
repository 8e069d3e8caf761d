"""Measure all-reduce over a right and a wrong interface, and update docs/measurements/benchmarks.md.

This requires root.
"""

import asyncio
import os
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from tests.support import benchmark_report
from tests.support.processes.networks import start_networked_job

SLOW_MEGABITS = 1000


async def measure_row(interface: str) -> str:
    with tempfile.TemporaryDirectory() as directory:
        async with start_networked_job(Path(directory), 2, interface, dict.fromkeys((0, 1), SLOW_MEGABITS)) as job:
            result = (await job.reconcile_until("preflight passes", lambda status: status.ranks_started)).preflight
    assert result is not None and result.benchmark is not None, result
    return f"| `{interface}` | {result.interface or interface} | {result.benchmark.all_reduce_megabits_per_second:,} |"


def main() -> None:
    rows = "\n".join(asyncio.run(measure_row(interface)) for interface in ("eth0", "Auto"))
    markdown = f"""## Right and wrong network interface

Measured once with `make bench NAME=interfaces` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
The load average was {os.getloadavg()[0]:.0f}.

Two agents run the [preflight benchmark](../cluster/network.md#measure-the-bandwidth) with Gloo: the fastest of 8 \
all-reduces of 2 MiB.
They share two virtual links. `tc` limits the pod network eth0 to {SLOW_MEGABITS:,} Mbit/s, and only the CPU limits \
net1.

| `network.interface` | link used | all-reduce in Mbit/s |
| --- | --- | --- |
{rows}

If eth0 stays far below its limit, the load of the host dominates both results, and the difference is not reliable.
Otherwise the ratio follows from the chosen limit. It neither confirms nor refutes the article's 30%. With RDMA, \
NCCL uses this
interface only to set up connections.
"""
    benchmark_report.write(markdown)
    print(markdown)
