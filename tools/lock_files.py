"""Write all lock files in requirements/ from the declared dependencies. `make lock` runs this module.

Those of the project are in pyproject.toml, and those of third-party programs in requirements/third-party.

A lock file has only versions and hashes, so it works through any package mirror. `uv.lock` cannot be used, because it
records the URL of every file. Locked versions are kept as long as they satisfy the declarations. Arguments are passed
to `uv pip compile`, so `--upgrade` and `--upgrade-package NAME` select newer ones.
"""

import sys
import tempfile
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tools.localcluster.output import Failure, print_message, report
from tools.python_environment import ROOT, run_uv

THIRD_PARTY_FILE = ROOT / "requirements/third-party/environments.toml"


@dataclass(frozen=True)
class LockFile:
    """The file requirements/<name>.txt, and the declared dependencies that it locks."""

    name: str
    extras: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    third_party: tuple[str, ...] = ()
    """Its entries in THIRD_PARTY_FILE."""
    omitted: tuple[str, ...] = ()
    """The declared packages that it does not need."""
    has_package_dependencies: bool = False
    """Whether it has what a plain `pip install` of the project brings."""
    uses_tested_versions: bool = True
    """Whether every package must have the version in dev.txt, so that users run what the tests ran."""
    python_version: str = "3.11"
    glibc_version: str = "2_36"
    options: tuple[str, ...] = ()
    """Additional arguments for `uv pip compile`."""

    @property
    def path(self) -> str:
        return f"requirements/{self.name}.txt"

    def list_requirements(self) -> list[str]:
        settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
        requirements = []
        if self.has_package_dependencies:
            requirements += settings["project"]["dependencies"]
        for extra in self.extras:
            requirements += settings["project"]["optional-dependencies"][extra]
        for group in self.groups:
            requirements += settings["dependency-groups"][group]
        for name in self.third_party:
            requirements += tomllib.loads(THIRD_PARTY_FILE.read_text())[name]
        return [requirement for requirement in requirements if not requirement.startswith(self.omitted)]


def describe_third_party(name: str, python_version: str = "3.11") -> LockFile:
    return LockFile(
        f"third-party/{name}", third_party=(name,), uses_tested_versions=False, python_version=python_version
    )


WITHOUT_TORCH = "--excludes=tools/lock_excludes.txt"
IMAGE_GROUPS = ("agent-image", "operator-image", "trainer-image")
CHECK = LockFile("check", groups=(*IMAGE_GROUPS, "dev"), has_package_dependencies=True)
DEV = replace(CHECK, name="dev", extras=("trainer",), uses_tested_versions=False)
TEST = replace(CHECK, name="test", extras=("trainer",), python_version="3.13", options=(WITHOUT_TORCH,))
TRAINER = LockFile("trainer", ("trainer",), ("trainer-image",), omitted=("cel-expr-python",))
LOCK_FILES = (
    DEV,  # This comes first, because it constrains others.
    CHECK,
    TEST,
    replace(TEST, name="demo", groups=IMAGE_GROUPS),
    LockFile("agent", groups=("agent-image",)),
    LockFile("cli", has_package_dependencies=True),
    LockFile("operator", groups=("operator-image",)),
    TRAINER,
    replace(TRAINER, name="trainer-cuda12", groups=("trainer-image", "cuda12"), uses_tested_versions=False),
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
    constraints = [f"--constraints={DEV.path}"] if lock.uses_tested_versions else []
    target = [f"--python-version={lock.python_version}", f"--python-platform=x86_64-manylinux_{lock.glibc_version}"]
    output = [f"--output-file={lock.path}", "--generate-hashes", "--no-annotate", "--custom-compile-command=make lock"]
    # With pyproject.toml as the input, uv would add the package's dependencies to every extra.
    with tempfile.NamedTemporaryFile("w", suffix=".in") as file:
        print(*lock.list_requirements(), sep="\n", file=file, flush=True)
        run_uv(
            f"write {lock.path}", "pip", "compile", file.name, *constraints, *target, *output, *lock.options, *options
        )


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
