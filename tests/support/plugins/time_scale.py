"""A pytest plugin that shortens real waits: `@pytest.mark.time_scale(4)`.

In the operators, agents and ranks that such a test starts, time passes 4 times as fast. The clock itself is scaled (see
`fakes/time_scale.c`), so every interval and timeout keeps its proportion, and the product has no setting for tests. The
test process, the API server and S3 stay in real time.

Computation also appears 4 times as slow. Choose a scale at which a busy host cannot trigger a timeout that fails the
test.
"""

from pathlib import Path

import pytest

from tests.support import FAKES, c_library
from tools.processes.launcher import LIBRARY_VARIABLE, SCALE_VARIABLE


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "time_scale(factor): speed up the clocks of operators, agents and ranks")


@pytest.fixture(scope="session")
def time_scale_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("time-scale") / "time_scale.so"
    c_library.build(FAKES / "time_scale.c", library)
    return library


@pytest.fixture(autouse=True)
def time_scale(request: pytest.FixtureRequest) -> int:
    """Apply the test's `time_scale` mark and return its factor, or 1 if there is none."""
    mark = request.node.get_closest_marker("time_scale")
    if mark is None:
        return 1
    (factor,) = mark.args
    monkeypatch = request.getfixturevalue("monkeypatch")
    monkeypatch.setenv(SCALE_VARIABLE, str(factor))
    monkeypatch.setenv(LIBRARY_VARIABLE, str(request.getfixturevalue("time_scale_library")))
    return int(factor)
