"""Settings for all tests."""

import gc
import os
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.component", "tests.e2e", "tests.unit")  # Their shared modules have assertions.

pytest_plugins = [
    "tests.support.plugins.selection",
    "tests.support.plugins.summary",
    "tests.support.plugins.time_scale",
]

YOUNG_GENERATION_OBJECTS = 20_000

# These two checks measure wall time, so they fail on a busy host.
settings.register_profile("busy-host", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy-host")

# pytest imports readline, which exports a width that the workers inherit. The plugin would wrap its output at that
# width.
os.environ.pop("COLUMNS", None)

# The workers share the cores, so the threads of a test's PyTorch program must not spin while they wait.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")


def pytest_collection_finish() -> None:
    """Keep imported modules and test parameters out of garbage collection, so that it does not scan them repeatedly."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_GENERATION_OBJECTS)


def pytest_unconfigure() -> None:
    """Let the interpreter collect the frozen objects at exit. Otherwise, extension modules report them as leaks."""
    gc.unfreeze()


@pytest.fixture(autouse=True)
def forget_place() -> Iterator[None]:
    """A local command that a test calls in this process must not change the wording for the next test."""
    from ciuic_cli.common.console import is_local  # The import reads COLUMNS, so it must follow the removal above.

    token = is_local.set(False)
    yield
    is_local.reset(token)
