"""Run the static checks and the tests, as `make check` and `make test` do.

The quick suite runs in a cached environment with the demo's CPU build of PyTorch. All others run in `.venv`, which has
the PyTorch of the trainer image.

The last line of the output always has the numbers of passed and failed tests or checks. Timings, JUnit XML and coverage
are kept in reports/<suite>/. The local cluster stays up for the next run.
"""

import argparse
import importlib.util
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from tests.suites import ALL, GPU, QUICK, SUITES, describe_suites
from tools import host, python_environment
from tools.host import Need
from tools.localcluster import binaries, go_build, preflight
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, report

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


def install_servers() -> bool:
    """Install what the component tests start, so that no test spends its timeout on that."""
    layout = Layout.from_environment()
    try:
        binaries.install_api_server(layout)
        binaries.install(layout, binaries.VERSITYGW)
    except Failure as failure:
        report(failure)
        return False
    go_build.remove_caches(layout)
    return True


def list_impossible_suites(names: Sequence[str]) -> list[str]:
    return [name for name in names if SUITES[name].needs_root and not host.provides(Need.PODS)]


def check_host(name: str) -> None:
    """Say what a suite will skip on this host. Raise Failure if it cannot run, or may not skip that."""
    if name not in (*SUITES, "all"):
        raise Failure(f"There is no suite {name!r}. Set SUITE to one of these:\n{describe_suites()}")
    if not host.provides(Need.LINUX):
        raise Failure("`make test` needs Linux. Run `make check` on this system.")
    if name == QUICK:
        if not host.has_prebuilt_programs():
            raise Failure("`make test` needs x86-64 Linux. Run `make check` and `make test SUITE=slow` on this system.")
        return
    if name == GPU:
        if os.environ.get(host.SIMULATED_GPU) != "1" and not host.has_gpu():
            raise Failure(host.NO_GPU)
        return
    names = ALL if name == "all" else (name,)
    impossible = list_impossible_suites(names)
    if name in impossible:
        raise Failure(f"The suite {name} needs {SUITES[name].needs}. Run it with `sudo -E`, and without PODS=0.")
    skipped = [need.value for need in Need if not host.provides(need)]
    skipped += [f"the suite {other}, which needs root" for other in impossible]
    if skipped and not host.may_skip():
        raise Failure("\n  - ".join(["NO_SKIP=1 is set, but this host cannot run:", *skipped]))
    if skipped:
        print("This run will skip:", *skipped, sep="\n  - ", flush=True)
    if host.provides(Need.PODS) and any(SUITES[other].uses_cluster for other in names):
        try:
            preflight.check_host(Layout.from_environment())
        except Failure as failure:
            raise Failure(f"{failure}\nTo skip the tests with real pods, add PODS=0.") from None


@contextmanager
def exit_on_failure() -> Iterator[None]:
    try:
        yield
    except Failure as failure:
        report(failure)
        print("0 passed, 1 failed")
        sys.exit(1)


def set_up(name: str) -> Path:
    """Check the host, then install a suite's packages and return their environment. Exit if that fails.

    This runs with the host's Python and only the standard library.
    """
    with exit_on_failure():
        check_host(name)
        if name == QUICK:
            return python_environment.ensure_cpu_environment("test")
        python_environment.ensure_development_environment(needs_torch=True)
        return python_environment.DEVELOPMENT_ENVIRONMENT


def prepare(checks: Sequence[Sequence[str]], *steps: Callable[[], bool]) -> None:
    """Run static checks during the steps, such as the start of the local cluster. Exit if any of them fails."""
    if checks:
        programs = ", ".join(dict.fromkeys(command[0] for command in checks))
        print(f"Checking with {programs}. The first run takes a minute or two and prints only errors.", flush=True)
    with ThreadPoolExecutor(CORES) as threads:
        futures = [threads.submit(run_quietly, command) for command in checks]
        results = [step() for step in steps]
        results += [future.result() for future in futures]
    if not all(results):
        print("No tests were run, because a static check or the setup failed. See the output above.")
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
    prepare(list_static_checks())
    os.environ.setdefault("SIM_SEEDS", str(CHECK_SIMULATION_SEEDS))
    run_pytest("check", ["-q", f"--numprocesses={min(CORES, WORKERS)}", *options, *CHECK_PATHS], coverage=coverage)


def run_all_suites(options: Sequence[str], *, coverage: bool) -> NoReturn:
    """Run each suite in its own process, also after one has failed, and then say which ones failed."""
    if coverage:
        options = ["--coverage", *options]
    failed = []
    skipped = list_impossible_suites(ALL)
    for name in ALL:
        if name in skipped:
            continue
        print(f"Running the suite {name}", flush=True)
        result = subprocess.run([sys.executable, "-m", "tools.run_tests", "--set-up", f"--suite={name}", *options])
        if result.returncode not in (0, NO_TESTS_EXIT_CODE):
            failed.append(name)
    if skipped:
        print(f"Skipped on this host: the suites that need root ({', '.join(skipped)}).")
    for name in failed:
        print(f"FAILED make test SUITE={name}")
    print(f"Suites: {len(ALL) - len(skipped) - len(failed)} passed, {len(failed)} failed")
    sys.exit(1 if failed else 0)


def run_suite(name: str, options: Sequence[str], *, coverage: bool) -> NoReturn:
    if name == "all":
        run_all_suites(options, coverage=coverage)
    suite = SUITES[name]
    os.environ |= {**suite.environment, **os.environ}  # Test support reads some of these before pytest is configured.
    os.environ.setdefault("GOGC", "400")  # The run is CPU-bound, so Go programs trade memory for CPU time.
    os.environ["NO_MKDOCS_2_WARNING"] = "1"
    if name == QUICK:
        with tempfile.TemporaryDirectory() as site:
            prepare([*list_static_checks(), ["mkdocs", "build", "--strict", "--site-dir", site]])
    elif suite.uses_cluster and host.provides(Need.PODS):
        prepare([], start_cluster)
    elif name == GPU:  # It starts no server, and may run with the machine's own Python, without `set_up`.
        with exit_on_failure():
            check_host(name)
    else:
        prepare([], install_servers)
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
    choice.add_argument("--suite", default=QUICK, help="the suite to run")
    parser.add_argument("--set-up", action="store_true", help="first check the host and install the packages")
    parser.add_argument("--coverage", action="store_true", help="measure line coverage, which slows the tests")
    arguments, options = parser.parse_known_args()
    os.chdir(ROOT)
    if arguments.check:
        run_check(options, coverage=arguments.coverage)
    elif arguments.suite == "list":
        print(describe_suites())
    elif arguments.set_up:
        remaining = [argument for argument in sys.argv[1:] if argument != "--set-up"]
        python_environment.run_module_in(set_up(arguments.suite), "tools.run_tests", *remaining)
    else:
        run_suite(arguments.suite, options, coverage=arguments.coverage)


if __name__ == "__main__":
    main()
