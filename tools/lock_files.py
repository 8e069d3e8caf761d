"""Write all lock files in requirements/ from the dependencies in pyproject.toml. `make lock` runs this module.

A lock file has only versions and hashes, so it works through any package mirror. `uv.lock` cannot be used, because it
records the URL of every file. Locked versions are kept as long as they satisfy pyproject.toml. Arguments are passed to
`uv pip compile`, so `--upgrade` and `--upgrade-package NAME` select newer ones.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tools.localcluster.output import Failure, print_message, report
from tools.python_environment import run_uv


@dataclass(frozen=True)
class LockFile:
    """The file requirements/<name>.txt, and the parts of pyproject.toml that it locks."""

    name: str
    extras: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    uses_tested_versions: bool = True
    """Whether every package must have the version in dev.txt, so that users run what the tests ran."""
    python_version: str = "3.11"
    glibc_version: str = "2_36"
    options: tuple[str, ...] = ()
    """Additional arguments for `uv pip compile`."""

    @property
    def path(self) -> str:
        return f"requirements/{self.name}.txt"


def describe_third_party(group: str, python_version: str = "3.11") -> LockFile:
    return LockFile(f"third-party/{group}", groups=(group,), uses_tested_versions=False, python_version=python_version)


WITHOUT_TORCH = "--excludes=tools/lock_excludes.txt"
DEV = LockFile("dev", ("agent", "cli", "operator", "trainer"), ("dev",), uses_tested_versions=False)
LOCK_FILES = (
    DEV,  # This comes first, because it constrains others.
    LockFile("check", ("agent", "cli", "operator"), ("dev",)),
    LockFile("demo", DEV.extras, python_version="3.13", options=(WITHOUT_TORCH,)),
    LockFile("test", DEV.extras, DEV.groups, python_version="3.13", options=(WITHOUT_TORCH,)),
    LockFile("agent", ("agent",)),
    LockFile("cli", ("cli",)),
    LockFile("operator", ("operator",)),
    LockFile("trainer", ("trainer",)),
    LockFile("trainer-cuda12", ("trainer",), ("cuda12",), uses_tested_versions=False),
    describe_third_party("dlrover-run"),
    describe_third_party("ft-launcher"),
    replace(describe_third_party("lerobot", python_version="3.12"), options=("--overrides=tools/lock_overrides.txt",)),
    describe_third_party("lightning"),
    describe_third_party("litgpt"),
    describe_third_party("llamafactory"),
    replace(describe_third_party("megatron", python_version="3.12"), glibc_version="2_39", options=("--no-deps",)),
    describe_third_party("megatron-bridge"),
    describe_third_party("ms-swift"),
    describe_third_party("optuna"),
    describe_third_party("ray"),
    describe_third_party("run-clm"),
    replace(describe_third_party("stack-torch21", python_version="3.10"), options=(WITHOUT_TORCH,)),
    replace(describe_third_party("stack-torch26", python_version="3.10"), options=(WITHOUT_TORCH,)),
    describe_third_party("timme"),
    describe_third_party("torchtitan"),
    describe_third_party("trackers"),
    describe_third_party("transformers4"),
    describe_third_party("trl"),
    describe_third_party("verl"),
)


def write_lock_file(lock: LockFile, options: Sequence[str]) -> None:
    """Resolve one lock file's dependencies. Raise Failure if they conflict or the package index is unreachable."""
    sources = [f"--group={group}" for group in lock.groups]
    if lock.extras:
        sources += ["pyproject.toml", *(f"--extra={extra}" for extra in lock.extras)]
    if lock.uses_tested_versions:
        sources.append(f"--constraints={DEV.path}")
    target = [f"--python-version={lock.python_version}", f"--python-platform=x86_64-manylinux_{lock.glibc_version}"]
    output = [f"--output-file={lock.path}", "--generate-hashes", "--no-annotate", "--custom-compile-command=make lock"]
    run_uv(f"write {lock.path}", "pip", "compile", *sources, *target, *output, *lock.options, *options)


def main() -> None:
    try:
        for lock in LOCK_FILES:
            print_message(f"Writing {lock.path}")
            write_lock_file(lock, sys.argv[1:])
    except Failure as failure:
        report(failure)
        sys.exit(1)


if __name__ == "__main__":
    main()
