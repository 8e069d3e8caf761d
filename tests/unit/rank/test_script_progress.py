"""Test how the agent reads the progress that a custom script reports."""

import math
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic import progress
from ciuic.ipc import flight_recorder
from ciuic.ipc.progress import ProgressReader, create
from ciuic.ipc.rank_env import ATTEMPT, PROGRESS_FILE
from ciuic.protocol.phases import Phase
from ciuic.system import ptrace
from ciuic_agent.ranks.reporting import MetricsTracker, read_rank_states
from ciuic_api.wire.messages import decode_report, encode
from tests.support.builders import quiesced_report
from tools.processes.waiting import until


@pytest.fixture
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    file = tmp_path / "progress"
    create(file)
    monkeypatch.setenv(PROGRESS_FILE, str(file))
    monkeypatch.setenv(ATTEMPT, "3")
    progress.set_writer(None)
    yield file
    progress.set_writer(None)


def test_the_agent_sees_step_loss_and_phase(record: Path) -> None:
    reader = ProgressReader(record)
    assert reader.read() is None, "the script has not reported yet"
    progress.restored(40)
    seen = reader.read()
    assert seen is not None and (seen.attempt, seen.step, seen.phase) == (3, 40, Phase.COMPILE)
    progress.step(41, loss=2.5)
    with progress.phase("checkpoint"):
        seen = reader.read()
        assert seen is not None and (seen.step, seen.loss, seen.phase) == (41, 2.5, Phase.CHECKPOINT)
    seen = reader.read()
    assert seen is not None and seen.phase is Phase.STEP


def test_non_finite_loss_is_reported(record: Path) -> None:
    """The status must not keep showing the last finite loss."""
    progress.step(1, loss=math.nan, learning_rate=3e-4, gradient_norm=math.inf)
    seen = ProgressReader(record).read()
    assert seen is not None
    metrics = MetricsTracker(restored_step=0).update(replace(seen, eval_loss=-math.inf), {}, {}, 0.0)
    received = decode_report(encode(quiesced_report(0, 1, metrics=metrics)))
    assert received.metrics is not None and (received.metrics.loss, received.metrics.eval_loss) == ("nan", "-inf")
    assert (received.metrics.learning_rate, received.metrics.gradient_norm) == (3e-4, "inf")


def test_script_without_step_reports_is_not_stalled(record: Path) -> None:
    """A script that uses only the checkpoint API reports phases but no steps."""

    def read_state() -> tuple[str, bool, bool]:
        (rank,) = read_rank_states({0: running}, {0: ProgressReader(record)}, time.monotonic() + 60.0)
        return rank.phase, rank.stalled_seconds > 59.0, rank.no_output_seconds > 59.0

    running: Any = SimpleNamespace(rank=0, exit_code=None, last_output_at=time.monotonic())
    with progress.phase("checkpoint"):
        assert read_state() == ("checkpoint", True, False)
    assert read_state() == ("script", False, True)
    progress.step(1)
    assert read_state() == ("step", True, False)


def test_unforked_script_supports_diagnostics(record: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = tmp_path / "collectives"
    allowed = []
    monkeypatch.setenv(flight_recorder.ENV, str(answer))
    monkeypatch.setattr(ptrace, "allow_tracing", lambda: allowed.append(True))
    progress.step(1)
    assert allowed, "stack dumps require ptrace permission"

    def has_answered() -> bool:
        if not answer.exists():
            flight_recorder.request_dump(answer)
        return answer.exists()

    until(has_answered)
    progress.set_writer(None)
    progress.step(2)


@pytest.mark.parametrize("completed", [-5, 2**63])
def test_invalid_step_count_is_rejected(record: Path, completed: int) -> None:
    with pytest.raises(ValueError, match=f"received {completed}; pass the number of completed steps"):
        progress.step(completed)


def test_without_an_agent_nothing_happens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(PROGRESS_FILE, raising=False)
    progress.set_writer(None)
    progress.restored(1)
    progress.step(2, loss=1.0)
    with progress.phase("eval"):
        pass


def test_an_unknown_phase_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="lunch"), progress.phase("lunch"):
        pass
