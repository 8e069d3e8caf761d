"""The lock files agree with pyproject.toml and with each other. Run `make lock` if a test here fails."""

import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support import ROOT
from tests.support.stacks import STACKS
from tools.lock_files import DEV, LOCK_FILES, WITHOUT_TORCH, LockFile

each_lock_file = pytest.mark.parametrize("lock", LOCK_FILES, ids=lambda lock: lock.name)


def read_versions(lock: LockFile) -> dict[str, str]:
    return dict(re.findall(r"^(\S+)==(\S+)", (ROOT / lock.path).read_text(), re.MULTILINE))


def test_make_lock_writes_every_lock_file() -> None:
    files = {str(path.relative_to(ROOT)) for path in (ROOT / "requirements").rglob("*.txt")}
    assert files == {lock.path for lock in LOCK_FILES}


@each_lock_file
def test_declared_dependencies_are_locked(lock: LockFile) -> None:
    versions = read_versions(lock)
    for requirement in map(Requirement, lock.list_requirements()):
        if WITHOUT_TORCH in lock.options and requirement.name in ("torch", "torchao"):
            continue
        assert versions[canonicalize_name(requirement.name)] in requirement.specifier


@each_lock_file
def test_a_lock_file_has_only_versions_and_hashes(lock: LockFile) -> None:
    for line in (ROOT / lock.path).read_text().splitlines():
        assert re.fullmatch(r"#[\w :]*|[\w.-]+==[\w.+!]+ \\| +--hash=sha256:\w+( \\)?", line)


def test_images_have_the_tested_versions() -> None:
    for lock in LOCK_FILES:
        if lock.uses_tested_versions:
            assert read_versions(lock).items() <= read_versions(DEV).items(), lock.name


def test_the_plain_package_can_run_the_agent_but_has_no_torch() -> None:
    packages = {lock.name: set(read_versions(lock)) for lock in LOCK_FILES}
    assert packages["agent"] - packages["cli"] == {"pip"}
    assert not packages["cli"] & {"torch", "kopf"}


def test_make_check_needs_no_torch() -> None:
    (lock,) = (lock for lock in LOCK_FILES if lock.name == "check")
    assert "torch" not in read_versions(lock)


@pytest.mark.parametrize("stack", [*STACKS, "demo"])
def test_a_conda_lock_file_has_only_versions_and_hashes(stack: str) -> None:
    for line in (ROOT / f"requirements/conda/{stack}.lock").read_text().splitlines():
        assert re.fullmatch(r"(linux-64|noarch)/[\w.+-]+#[0-9a-f]{64}", line)
