"""Runs the all-reduce benchmark in the image's Python, with one process per device."""

import asyncio
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import msgspec

from ciuic_agent.preflight.software import find_rank_python
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import BenchmarkRequest, BenchmarkResult, Rate

TIMEOUT_SECONDS = 300.0
POLL_SECONDS = 0.1


async def run_benchmark(
    request: BenchmarkRequest, config: AgentConfig, environ: Mapping[str, str], directory: Path
) -> BenchmarkResult:
    """Return the lowest bandwidth of this pod's devices, or why it is unknown. Cancellation kills the processes."""
    host, _, port = request.rendezvous.rpartition(":")
    count = config.ranks_per_node
    shared = {**environ, "MASTER_ADDR": host, "MASTER_PORT": port, "WORLD_SIZE": str(request.nodes * count)}
    python = find_rank_python(config, environ) or "python3"
    command = [python, "-m", "ciuic.probes.all_reduce_probe", config.accelerator]
    processes = {}
    try:
        with ExitStack() as cleanup:
            for local_rank in range(count):
                file = directory / f"benchmark-{request.key}-{local_rank}.json"
                rank = {"RANK": str(request.node_rank * count + local_rank), "LOCAL_RANK": str(local_rank)}
                processes[file] = _start_process(command, shared | rank, file)
                cleanup.callback(processes[file].kill)
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while (result := _poll_result(request.key, processes)) is None:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
            return result
    except TimeoutError:
        return BenchmarkResult(key=request.key, error=f"no result after {TIMEOUT_SECONDS:.0f} s")
    except (OSError, msgspec.DecodeError) as error:
        return BenchmarkResult(key=request.key, error=str(error))


def _start_process(command: list[str], environ: Mapping[str, str], file: Path) -> subprocess.Popen[bytes]:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)
    with file.with_suffix(".log").open("wb") as log:
        return subprocess.Popen(
            [*command, str(file)], env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log
        )


def _poll_result(key: str, processes: Mapping[Path, subprocess.Popen[bytes]]) -> BenchmarkResult | None:
    # The result file shows success. Exit codes are unreliable, because the agent reaps all of its children.
    exited = [file for file, process in processes.items() if process.poll() is not None]
    for file in exited:
        if not file.exists():
            last_line = file.with_suffix(".log").read_text(errors="replace").strip().rpartition("\n")[2]
            return BenchmarkResult(key=key, error=last_line or "a process exited without a result")
    if len(exited) < len(processes):
        return None
    bandwidths = [msgspec.json.decode(file.read_bytes(), type=Rate) for file in exited]
    return BenchmarkResult(key=key, megabits_per_second=min(bandwidths))
