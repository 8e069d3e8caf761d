"""The committed checkpoint restores through S3, the agent's download and real ranks, and can be exported."""

import json
import os
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic_agent.checkpoints import snapshots
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.component.train.jobs import ENGINES, install_shards
from tests.support.golden_checkpoint import (
    CHECKPOINT,
    NEXT_CURSORS,
    NEXT_LOSSES,
    RUN_DIRECTORY,
    training_spec,
)
from tests.support.processes.ranks import call, job
from tests.support.workloads.injections import print_cursors
from tools.processes.s3_server import S3Server

PREFIX = "runs/team/golden"


@pytest.fixture
def store(s3: S3Server) -> S3Store:
    """Return an S3 store that holds the golden run."""
    store = S3Store(s3.config())
    for file in RUN_DIRECTORY.rglob("*"):
        if file.is_file():
            store.put(f"{PREFIX}/{file.relative_to(RUN_DIRECTORY)}", file.read_bytes())
    return store


@pytest.mark.parametrize(("world_size", "engine"), [(2, "zero3"), (1, "zero3"), (1, "resident")])
def test_training_resumes_at_the_saved_step_and_data_cursor(
    context: ForkServerContext, store: S3Store, tmp_path: Path, world_size: int, engine: str
) -> None:
    with job(context, tmp_path, training_spec(world_size) | ENGINES[engine], world_size=world_size) as running:
        run = CheckpointRepository(store, PREFIX, compatibility_key=build_compatibility_key(running.training))
        snapshots.fetch_checkpoint(
            {rank: running.tier(rank) for rank in range(world_size)}, CHECKPOINT, run, lambda: True
        )
        attempt = running.start(3, restore=CHECKPOINT, patch=partial(print_cursors, {}))
        assert attempt.wait() == (0,) * world_size, attempt.outputs()
    assert attempt.records("start")[0]["step"] == CHECKPOINT.step
    assert [int(cursor) for cursor in re.findall(r"^CURSOR (\d+)$", attempt.output(0), re.MULTILINE)] == NEXT_CURSORS
    assert attempt.losses() == pytest.approx(NEXT_LOSSES, abs=1e-4)  # Processors round differently.


@pytest.mark.suite("components")
def test_missing_data_cursor_fails_the_restore(context: ForkServerContext, tmp_path: Path) -> None:
    files = sorted(RUN_DIRECTORY.glob("steps/*/rank-?????"))
    shards = [bytearray(file.read_bytes().replace(b"consumed_samples", b"samples_consumed")) for file in files]
    with job(context, tmp_path, training_spec()) as running:
        install_shards(running, CHECKPOINT, shards)
        attempt = running.start(3, restore=CHECKPOINT)
        assert attempt.wait() == (CONFIGURATION_EXIT_CODE,) * 2, attempt.outputs()
    assert "missing field `$.consumed_samples`" in attempt.output(0)


def run_export(environment: dict[str, str], arguments: list[str]) -> None:
    from ciuic_trainer.commands.export import main

    os.environ.update(environment)
    main(arguments)


def test_export_rebuilds_the_model_config(
    context: ForkServerContext, s3: S3Server, store: S3Store, tmp_path: Path
) -> None:
    output = tmp_path / "model"
    run = [store.get_uri(PREFIX), "--endpoint", s3.endpoint, "--path-style"]
    call(context, run_export, s3.environment(), [*run, str(output), "--no-tokenizer"])
    config = json.loads((output / "config.json").read_text())
    expected = {"model_type": "deepseek_v3", "kv_lora_rank": 4, "qk_nope_head_dim": 6, "max_position_embeddings": 16}
    assert {name: config[name] for name in expected} == expected
