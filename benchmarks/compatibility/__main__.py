"""Take real frameworks through crashes, hangs, lost pods, drains and suspensions. It needs root.

Each module in `frameworks/` exports a tuple `FRAMEWORKS`. The variable FRAMEWORKS is a comma-separated filter. Each
framework writes its row in docs/scripts/compatibility.md as soon as it has run, so an interrupted suite loses one at
most. The files and logs of a run with a failure are kept.
"""

import asyncio
import importlib
import itertools
import os
import pkgutil
import shutil
import tempfile
from importlib import metadata
from pathlib import Path

from benchmarks.compatibility import frameworks
from benchmarks.compatibility.framework import Framework, Program
from benchmarks.compatibility.interruptions import INTERRUPTIONS, run_interruptions
from benchmarks.compatibility.scenario import FAULTS, run_scenario
from tests.support import ROOT
from tools.processes import api_server, operator_process
from tools.processes.s3_server import S3Server

PAGE = ROOT / "docs/scripts/compatibility.md"


def list_frameworks() -> dict[str, Framework]:
    modules = pkgutil.iter_modules(frameworks.__path__, f"{frameworks.__name__}.")
    return {item.name: item for module in modules for item in importlib.import_module(module.name).FRAMEWORKS}


def describe_versions(framework: Framework, program: Program) -> str:
    paths = [*program.variables.get("PYTHONPATH", "").split(os.pathsep), *program.venv.glob("lib/*/site-packages")]
    versions = []
    for name in framework.packages:
        found = next(iter(metadata.distributions(name=name, path=[str(path) for path in paths if path])), None)
        versions.append(f"{name} {found.version}" if found else name)
    return ", ".join(versions)


def write_row(framework: Framework, program: Program, results: list[str]) -> None:
    """Replace the framework's row in the table of its scenario, or add it."""
    columns = INTERRUPTIONS if framework.is_interrupted else FAULTS
    cells = [
        framework.title,
        describe_versions(framework, program),
        *results,
        *["not run"] * (len(columns) + 1 - len(results)),
        framework.imitated,
    ]
    lines = PAGE.read_text().splitlines()
    header = next(number for number, line in enumerate(lines) if f"| {' | '.join(columns)} |" in line)
    rows = list(itertools.takewhile(lambda number: lines[number].startswith("| "), range(header, len(lines))))
    position = next((number for number in rows if lines[number].startswith(f"| {framework.title} |")), None)
    if position is None:
        lines.insert(position := rows[-1] + 1, "")
    lines[position] = f"| {' | '.join(cells)} |"
    PAGE.write_text("\n".join(lines) + "\n")


async def check_framework(api: api_server.ApiServer, s3: S3Server, directory: Path, framework: Framework) -> bool:
    """Run one framework, record its results and return whether it passed."""
    inputs = directory / f"{framework.name}-inputs"
    inputs.mkdir()
    program = await asyncio.to_thread(framework.prepare, inputs)
    results = []
    run = run_interruptions if framework.is_interrupted else run_scenario
    try:
        async for result in run(api, s3, directory, framework, program):
            print(f"{framework.name}: {result}", flush=True)
            results.append(result)
    except AssertionError as error:
        print(f"{framework.name} failed: {error}", flush=True)
        results.append("failed")
    write_row(framework, program, results)
    return "failed" not in results


async def check_frameworks(api: api_server.ApiServer, directory: Path, chosen: list[Framework]) -> list[str]:
    """Return the names of the frameworks that failed."""
    s3 = S3Server(directory / "s3")
    s3.start()
    try:
        with operator_process.operator_process(operator_process.grant(api), directory / "operator") as operator:
            await operator.start()
            return [item.name for item in chosen if not await check_framework(api, s3, directory, item)]
    finally:
        s3.stop()


def main() -> None:
    known = list_frameworks()
    names = os.environ.get("FRAMEWORKS", ",".join(known)).split(",")
    if not known.keys() >= set(names):
        raise SystemExit(f"FRAMEWORKS={','.join(names)} has an unknown name. Choose from {', '.join(known)}.")
    directory = Path(tempfile.mkdtemp(prefix="compatibility-"))
    print(f"The logs of the pods are in {directory}.", flush=True)
    with api_server.running(directory) as api:
        failed = asyncio.run(check_frameworks(api, directory, [known[name] for name in names]))
    if failed:
        raise SystemExit(f"These frameworks did not recover: {', '.join(failed)}. See the logs in {directory}.")
    shutil.rmtree(directory)
