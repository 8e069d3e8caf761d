"""Checks source layout rules that the import contracts in pyproject.toml cannot express."""

import ast
import re
import tomllib
from pathlib import Path

import pytest

from tests.support import ROOT

TOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
CONTRACTS = {contract["id"]: contract for contract in TOOLS["importlinter"]["contracts"]}
PURE = CONTRACTS["pure"]["source_modules"]


def test_operator_has_no_init() -> None:
    """An `operator` package would shadow the standard library module when the repository root is on sys.path."""
    assert not (ROOT / "operator/__init__.py").exists()


def test_device_specific_packages_are_imported_lazily() -> None:
    """A top-level import of a device-specific package would break the trainer on other devices."""
    for path in [*(ROOT / "trainer_image").rglob("*.py"), *(ROOT / "rank/ciuic").rglob("*.py")]:
        top_level = [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.Import | ast.ImportFrom)]
        names = {getattr(node, "module", None) or node.names[0].name for node in top_level}
        assert not {name.partition(".")[0] for name in names} & {"torchao", "torch_npu", "torch_mlu"}, path


def test_process_harness_needs_neither_pytest_nor_the_tests() -> None:
    for path in [ROOT / "tools/process_demo.py", *(ROOT / "tools/processes").glob("*.py")]:
        assert not re.search(r"^\s*(from|import) (pytest|tests)\b", path.read_text(), re.MULTILINE), path


def module_files(module: str) -> list[Path]:
    for root in (ROOT / "agent", ROOT / "api", ROOT / "rank", ROOT / "store", ROOT / "operator"):
        path = root / module.replace(".", "/")
        if path.is_dir():
            return sorted(path.rglob("*.py"))
        if path.with_suffix(".py").exists():
            return [path.with_suffix(".py")]
    raise AssertionError(f"no module {module}")


@pytest.mark.parametrize("module", PURE)
def test_pure_modules_do_not_read_the_clock(module: str) -> None:
    """Pure modules can use the `datetime` type, but must receive the current time as an argument."""
    for file in module_files(module):
        for node in ast.walk(ast.parse(file.read_text())):
            if not isinstance(node, ast.Attribute) or node.attr not in ("now", "utcnow", "today"):
                continue
            # `world.now` is the argument; `datetime.now` is the clock.
            clock = isinstance(node.value, ast.Name) and node.value.id in ("datetime", "date")
            assert not clock, f"{file.relative_to(ROOT)}:{node.lineno} reads the clock"


def test_no_module_imports_a_test_module() -> None:
    """Shared code belongs in a module of its own, so that a test can be changed or deleted alone."""
    for directory in ("benchmarks", "tests", "tools"):
        for path in (ROOT / directory).rglob("*.py"):
            assert not re.findall(r"^ *(?:from|import) (?:tests\b|\.).*\btest_\w+", path.read_text(), re.MULTILINE), (
                path
            )
