"""Tests how the GPU load changes gradient accumulation."""

from typing import Any

import pytest

from ciuic_api.training.accumulation import Accumulation, compute_micro_steps
from ciuic_trainer.optim.dynamic_accumulation import AccumulationState, GpuLoad, parse_query_values, update_accumulation

IDLE = GpuLoad(40, 50)
BUSY = GpuLoad(60, 50)
FULL = GpuLoad(40, 19)
LOW_MEMORY = GpuLoad(90, 4)
DYNAMIC = Accumulation.model_validate(
    {"mode": "Dynamic", "prometheus": {"url": "http://prometheus:9090", "utilization": "x", "freeMemory": "y"}}
)


@pytest.mark.parametrize(
    ("loads", "counts"),
    [
        pytest.param([IDLE] * 3, [4, 4, 8], id="three consecutive idle readings"),
        pytest.param([IDLE, IDLE, BUSY, IDLE, IDLE, IDLE], [4] * 5 + [8], id="a busy reading resets the idle count"),
        pytest.param([FULL] * 6, [4] * 6, id="no increase without free memory"),
        pytest.param([IDLE] * 12, [4] * 2 + [8] * 3 + [16] * 7, id="up to fourfold"),
        pytest.param(
            [LOW_MEMORY, BUSY, LOW_MEMORY, LOW_MEMORY, LOW_MEMORY], [4] * 5, id="never below accumulation.steps"
        ),
        pytest.param([IDLE] * 6 + [LOW_MEMORY] * 3, [4, 4, 8, 8, 8, 16, 8, 4, 4], id="low memory undoes increases"),
        pytest.param([IDLE, IDLE, LOW_MEMORY, IDLE, IDLE, IDLE], [4] * 5 + [8], id="low memory resets the idle count"),
    ],
)
def test_accumulation_follows_the_load(loads: list[GpuLoad], counts: list[int]) -> None:
    state = AccumulationState()
    actual = []
    for load in loads:
        state = update_accumulation(state, load)
        actual.append(compute_micro_steps(4, DYNAMIC, 0, state.factor))
    assert actual == counts


def test_spec_changes_apply_after_resume() -> None:
    assert compute_micro_steps(8, DYNAMIC, 9, load_factor=2.0) == 16, "another accumulation.steps"
    assert compute_micro_steps(8, Accumulation(), 9, load_factor=2.0) == 8, "another mode"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ({"data": {"resultType": "scalar", "result": [1.5, "40"]}}, [40.0]),
        ({"data": {"resultType": "vector", "result": [{"metric": {}, "value": [1.5, "40"]}]}}, [40.0]),
        ({"data": {"resultType": "matrix", "result": [{"metric": {}, "values": [[1.5, "40"]]}]}}, []),
        ({"status": "ok"}, []),
    ],
)
def test_parse_query_values(answer: Any, expected: list[float]) -> None:
    assert parse_query_values(answer) == expected
