"""Checks that files in script directories do not shadow standard library modules.

Python puts a script's directory first on sys.path, so `import venv` would find a `venv.py` in that directory.
"""

import sys

import pytest

from tests.support import ROOT


@pytest.mark.parametrize("directory", ["tools", "tools/localcluster"])
def test_scripts_do_not_shadow_the_standard_library(directory: str) -> None:
    shadowed = {path.stem for path in (ROOT / directory).iterdir()} & (sys.stdlib_module_names - {"__main__"})
    assert not shadowed
