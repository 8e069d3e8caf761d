"""Tests profiling, and compares the memory estimate with the profile.

The job uses a CPU declared as a custom accelerator.
"""

import gzip
import json
import re
from collections.abc import Iterator
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.accelerators import serialize_vendor
from ciuic.protocol.phases import Phase
from ciuic_api.spec.job import CustomAccelerator
from ciuic_api.training import memory_estimate
from ciuic_api.training.memory_estimate import estimate_memory
from tests.component.train.jobs import training
from tests.component.train.patches import print_state_bytes, with_logits_limit
from tests.support.processes.ranks import Attempt, Job, job

MODEL: dict[str, Any] = {
    "preset": "Tiny",
    "config": {"hidden_size": 384, "num_hidden_layers": 1, "intermediate_size": 2048},
}
"""With 4 million parameters, the estimated tensors dominate the unmodeled overhead."""
CHUNK_LOGITS = 2**21
CASES: dict[str, dict[str, Any]] = {
    "stage 3": {"deepspeed": {"zero_optimization": {"stage": 3}}},
    "stage 2": {"deepspeed": {"zero_optimization": {"stage": 2}}},
    "chunked loss": {
        "model": MODEL | {"config": MODEL["config"] | {"vocab_size": 8192, "intermediate_size": 256}},
        "sequenceLength": 512,
    },
    "experts larger than a bucket": {
        "model": {
            "preset": "Tiny",
            "config": {
                "hidden_size": 384,
                "num_hidden_layers": 1,
                "first_k_dense_replace": 0,
                "n_routed_experts": 32,
                "moe_intermediate_size": 640,
            },
        },
        "sequenceLength": 16,
        "deepspeed": {"bf16": {"enabled": True}, "zero_optimization": {"stage": 3, "reduce_bucket_size": 5e5}},
    },
}


@pytest.fixture(
    scope="module",
    params=[name if name == "stage 3" else pytest.param(name, marks=pytest.mark.suite("components")) for name in CASES],
)
def recorded(
    request: pytest.FixtureRequest, context: ForkServerContext, data: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Job, Attempt]]:
    short_run = {"accumulation": {"steps": 1}, "eval": {"everySteps": 0}}
    defaults = short_run | {"model": MODEL, "sequenceLength": 128}
    # ZeRO releases all weights until it has recorded the order of the modules, which takes two steps after our checks.
    fields = training(data, steps=3, profile={"fromStep": 3, "steps": 9}, **defaults | CASES[request.param])
    row = serialize_vendor(CustomAccelerator(device="cpu", backend="gloo").vendor())
    with job(context, tmp_path_factory.mktemp("profile"), fields) as running:
        attempt = running.start(
            1, patch=partial(with_logits_limit, CHUNK_LOGITS, print_state_bytes), accelerator=row, job="n/j"
        )
        assert attempt.wait() == (0, 0), attempt.outputs()
        yield running, attempt


def read_trace_events(attempt: Attempt) -> list[dict[str, Any]]:
    (file,) = attempt.directory.glob("profile-steps-3-3.a1.json.gz")
    trace: list[dict[str, Any]] = json.loads(gzip.decompress(file.read_bytes()))["traceEvents"]
    return sorted(trace, key=lambda event: float(event.get("ts", 0)))


def test_summary_table_is_logged(recorded: tuple[Job, Attempt]) -> None:
    attempt = recorded[1]
    assert re.search(r"^ +ms +calls +net MiB +operation\n(.+\n){12}", attempt.output(0), re.MULTILINE)
    (record,) = attempt.records("profile")
    assert "aten::mm" in {row["name"] for row in record["rows"]}
    assert not attempt.records("profile", rank=1)


def test_export_is_reported_as_the_profile_phase(recorded: tuple[Job, Attempt]) -> None:
    """Exporting a large model's profile blocks all ranks for minutes, which must not look like a hang."""
    record = ProgressReader(recorded[1].envs[0].progress_file)
    assert record.read_phase_durations()[Phase.PROFILE][0] == 1


def test_memory_estimate_matches_the_profile(recorded: tuple[Job, Attempt], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_estimate, "MAX_LOGITS_PER_CHUNK", CHUNK_LOGITS)
    running, attempt = recorded
    (state_bytes,) = re.findall(r"^STATE BYTES (\d+)$", attempt.output(0), re.MULTILINE)
    current_bytes = peak_bytes = 0
    for event in read_trace_events(attempt):
        current_bytes += event["args"]["Bytes"] if event["name"] == "[memory]" else 0
        peak_bytes = max(peak_bytes, current_bytes)
    needed = estimate_memory(running.training.resolve(2), 2, cpu=True)
    assert needed.device == pytest.approx(int(state_bytes) + peak_bytes, rel=0.25), (
        needed,
        int(state_bytes),
        peak_bytes,
    )


def test_weights_stay_gathered_below_stage_3(recorded: tuple[Job, Attempt]) -> None:
    running, attempt = recorded
    collectives = [event["name"] for event in read_trace_events(attempt) if event["name"].startswith("c10d::")]
    in_the_passes = collectives[: collectives.index("c10d::_reduce_scatter_base_")]
    assert ("c10d::_allgather_base_" in in_the_passes) == (running.training.zero().stage == 3)
