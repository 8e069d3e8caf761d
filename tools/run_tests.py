"""Run the static checks and the tests, as `make check` and `make test` do.

The last line of the output always has the numbers of passed and failed tests or checks. Timings, JUnit XML and coverage
are kept in reports/<suite>/. The local cluster stays up for the next run.
"""

import argparse
import importlib.util
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn

from tests.suites import ALL, DEFAULT, SUITES, describe_suites

ROOT = Path(__file__).resolve().parent.parent
REPORTS = Path("reports")
CORES = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
WORKERS = min(CORES + 2, 8)
"""There are more workers than cores, because component and pod tests often wait."""
CHECK_PATHS = ("tests/sim", "tests/unit", "tests/contract")
CHECK_SIMULATION_SEEDS = 20
NO_TESTS_EXIT_CODE = 5
"""pytest exits with this code if options such as `-k` select none of a suite's tests."""
MYPY_WITHOUT_TORCH = (
    "--ignore-missing-imports",
    "--allow-subclassing-any",
    "--allow-untyped-decorators",
    "--no-warn-return-any",
    "--no-warn-unused-ignores",
    "--cache-dir=.mypy_cache/without-torch",
)
"""With these options, mypy treats everything from a missing library as `Any`."""


def list_static_checks() -> list[list[str]]:
    mypy = ["mypy", "--no-error-summary"]
    if importlib.util.find_spec("torch") is None:
        print("PyTorch is not installed, so mypy does not check calls to the training libraries.", flush=True)
        mypy += MYPY_WITHOUT_TORCH
    return [mypy, ["ruff", "check", "-q", "."], ["ruff", "format", "-q", "--check", "."], ["lint-imports"]]


def run_quietly(command: Sequence[str]) -> bool:
    """Run a command and return whether it succeeded. Its output is shown only if it fails."""
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if result.returncode != 0:
        print(f"{result.stdout}FAILED {' '.join(command)}", flush=True)
    return result.returncode == 0


def start_cluster() -> bool:
    command = [sys.executable, "tools/localcluster", "up", "--nodes", "1", "--build-images"]
    return subprocess.run(command).returncode == 0


def prepare(checks: Sequence[Sequence[str]], *, uses_cluster: bool) -> None:
    """Run static checks while the local cluster starts. Exit if any of them fails."""
    if checks:
        print(f"Checking with {', '.join(dict.fromkeys(command[0] for command in checks))}", flush=True)
    with ThreadPoolExecutor(CORES) as threads:
        futures = [threads.submit(run_quietly, command) for command in checks]
        results = [start_cluster()] if uses_cluster else []
        results += [future.result() for future in futures]
    if not all(results):
        print("No tests were run, because a static check or the local cluster failed. See the output above.")
        print(f"{results.count(True)} passed, {results.count(False)} failed")
        sys.exit(1)


def run_pytest(report_name: str, arguments: Sequence[str], *, coverage: bool) -> NoReturn:
    """Replace this process with pytest, which prints the last line and sets the exit code."""
    reports = REPORTS / report_name
    options = [f"--timings={reports / 'timings.csv'}", f"--junitxml={reports / 'junit.xml'}"]
    if coverage:
        (ROOT / reports).mkdir(parents=True, exist_ok=True)
        os.environ["COVERAGE_FILE"] = str(ROOT / reports / "coverage.sqlite")
        options += ["--cov", "--cov-report=term:skip-covered", f"--cov-report=html:{reports / 'coverage'}"]
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *options, *arguments])


def run_check(options: Sequence[str], *, coverage: bool) -> NoReturn:
    prepare(list_static_checks(), uses_cluster=False)
    os.environ.setdefault("SIM_SEEDS", str(CHECK_SIMULATION_SEEDS))
    run_pytest("check", ["-q", f"--numprocesses={min(CORES, WORKERS)}", *options, *CHECK_PATHS], coverage=coverage)


def run_all_suites(options: Sequence[str], *, coverage: bool) -> NoReturn:
    """Run each suite in its own process, also after one has failed, and then say which ones failed."""
    if coverage:
        options = ["--coverage", *options]
    failed = []
    for name in ALL:
        print(f"Running the suite {name}", flush=True)
        result = subprocess.run([sys.executable, "-m", "tools.run_tests", f"--suite={name}", *options])
        if result.returncode not in (0, NO_TESTS_EXIT_CODE):
            failed.append(name)
    for name in failed:
        print(f"FAILED make test SUITE={name}")
    print(f"Suites: {len(ALL) - len(failed)} passed, {len(failed)} failed")
    sys.exit(1 if failed else 0)


def run_suite(name: str, options: Sequence[str], *, coverage: bool) -> NoReturn:
    if name == "list":
        print(describe_suites())
        sys.exit(0)
    if name == "all":
        run_all_suites(options, coverage=coverage)
    if name not in SUITES:
        sys.exit(f"There is no suite {name!r}. Set SUITE to one of these:\n{describe_suites()}")
    suite = SUITES[name]
    os.environ |= {**suite.environment, **os.environ}  # Test support reads some of these before pytest is configured.
    os.environ.setdefault("GOGC", "400")  # The run is CPU-bound, so Go programs trade memory for CPU time.
    os.environ["NO_MKDOCS_2_WARNING"] = "1"
    with tempfile.TemporaryDirectory() as site:
        checks = []
        if name == DEFAULT:
            checks = [*list_static_checks(), ["mkdocs", "build", "--strict", "--site-dir", site]]
        prepare(checks, uses_cluster=suite.uses_cluster)
    mode = ["-q", f"--numprocesses={WORKERS}"] if suite.is_parallel else ["-v", "--capture=tee-sys"]
    arguments = [f"--suite={name}", f"--timeout={suite.timeout_seconds}", *mode, *suite.options, *options, *suite.paths]
    run_pytest(name, arguments, coverage=coverage)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"Other options are passed to pytest.\n\nsuites:\n{describe_suites()}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--check", action="store_true", help="run only what needs no cluster, binaries or root")
    choice.add_argument("--suite", default=DEFAULT, help="the suite to run")
    parser.add_argument("--coverage", action="store_true", help="measure line coverage, which slows the tests")
    arguments, options = parser.parse_known_args()
    os.chdir(ROOT)
    if arguments.check:
        run_check(options, coverage=arguments.coverage)
    run_suite(arguments.suite, options, coverage=arguments.coverage)


if __name__ == "__main__":
    main()
