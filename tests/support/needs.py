"""Skips a test that the host cannot run."""

import pytest

from tools import host


def require(need: host.Need) -> None:
    """Skip the current test or module unless the host meets a need. With NO_SKIP=1, fail it instead."""
    if host.provides(need):
        return
    if not host.may_skip():
        pytest.fail(f"NO_SKIP=1 is set, but this host cannot run {need.value}.")
    pytest.skip(need.value, allow_module_level=True)
