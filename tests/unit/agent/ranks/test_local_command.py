"""Which failures of a local command's trainings count once the command has succeeded."""

import pytest

from ciuic.ipc.processes import FatalError, ProcessRole, Program
from ciuic_agent.ranks.hidden_failures import ProgramExit
from ciuic_agent.ranks.local_command import find_failed_training


def end(
    start: int, stop: int, code: int, role: ProcessRole = ProcessRole.WORKER, is_tolerated: bool = False
) -> ProgramExit:
    return ProgramExit(start, Program(role, started_at=start), FatalError(), code, stop, is_tolerated)


@pytest.mark.parametrize(
    ("trainings", "is_failed"),
    [
        pytest.param([end(1, 2, 0)], False, id="success"),
        pytest.param([end(1, 2, 1), end(3, 4, 0)], True, id="failed trial"),
        pytest.param([end(1, 2, 1, is_tolerated=True), end(3, 4, 0)], False, id="retry loop"),
        pytest.param([end(1, 2, 0), end(3, 4, 1, is_tolerated=True)], True, id="last one fails with || true"),
        pytest.param([end(2, 3, 1), end(4, 5, 0), end(1, 6, 0, ProcessRole.LAUNCHER)], False, id="launcher restarts"),
        pytest.param([end(1, 2, 1), end(3, 6, 0, ProcessRole.LAUNCHER)], True, id="later launcher"),
    ],
)
def test_failed_training(trainings: list[ProgramExit], is_failed: bool) -> None:
    assert (find_failed_training(trainings) is not None) is is_failed
