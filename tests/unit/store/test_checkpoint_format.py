"""The stored names of checkpoint format version 1 do not change by accident, and stored state loads strictly."""

import json
import zlib

import msgspec
import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Owner
from ciuic_store.manifest import DamagedCheckpointError, RunMetadata, convert_strictly, read_manifest
from ciuic_store.snapshots.shard_format import parse_shard
from ciuic_trainer.data.dataset import read_manifest as read_data_manifest
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.optim.dynamic_accumulation import AccumulationState
from ciuic_trainer.optim.guards import GuardState
from ciuic_trainer.optim.reduce_on_plateau import PlateauState
from tests.support.golden_checkpoint import CHECKPOINT, DIRECTORY, JOB_UID, LINEAGE, RUN_DIRECTORY, SKIPS, training_spec

MANIFEST = (RUN_DIRECTORY / f"manifests/{CHECKPOINT}.{JOB_UID}.json").read_bytes()
SHARD = memoryview((RUN_DIRECTORY / f"steps/{CHECKPOINT}.{JOB_UID}/rank-00000").read_bytes())


def test_golden_key_matches_the_job() -> None:
    assert read_manifest(MANIFEST, CHECKPOINT).compatibility_key == build_compatibility_key(
        Training.model_validate(training_spec())
    )


def test_key_of_a_pretrained_transformers_model_is_stable() -> None:
    config = {"model_type": "llama", "vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1, "head_dim": None}
    spec = training_spec() | {"model": {"config": config, "pretrained": "/model"}}
    assert json.loads(build_compatibility_key(Training.model_validate(spec)))["model"] == {
        "config": config,
        "pretrained": "/model",
    }


def test_key_depends_on_the_handling_of_overlong_records() -> None:
    """The setting changes what the data cursor refers to."""
    default, truncate, skip = (
        build_compatibility_key(Training.model_validate({"data": data}))
        for data in ({}, {"overlongRecords": "Truncate"}, {"overlongRecords": "Skip"})
    )
    assert default == truncate != skip


def test_checksums_use_the_block_size_of_the_manifest() -> None:
    record = read_manifest(MANIFEST, CHECKPOINT).shards[0]
    blocks = [record.block_range(index) for index in range(len(record.crc32s))]
    assert len(blocks) > 1
    assert tuple(zlib.crc32(SHARD[block.start : block.stop]) for block in blocks) == record.crc32s


def test_golden_owner_and_attempts_load() -> None:
    owner = msgspec.json.decode((RUN_DIRECTORY / f"claims/g1.a1.{JOB_UID}.json").read_bytes(), type=Owner)
    assert owner == Owner(uid=JOB_UID, cluster="cluster-uid", namespace="team", name="golden", attempt=1)
    files = sorted(RUN_DIRECTORY.glob("attempts/*.json"))
    assert tuple(msgspec.json.decode(file.read_bytes(), type=Attempt) for file in files) == LINEAGE


def test_golden_shard_state_loads() -> None:
    state = parse_shard(SHARD).state
    digest = read_data_manifest(DIRECTORY / "data").digest()
    assert convert_strictly(state["run"], RunMetadata).data_digest == f"{digest} {digest}"
    train = state["train"]
    guard = convert_strictly(train["guard"], GuardState)
    assert (guard.lr_factor, guard.skipped_samples) == (0.5, SKIPS[1:])
    assert convert_strictly(train["mixture"], Mixture).weights == (2, 1)
    assert convert_strictly(train["reduce_on_plateau"], PlateauState) == PlateauState()
    assert convert_strictly(train["dynamic_accumulation"], AccumulationState) == AccumulationState()


@pytest.mark.parametrize("field", ["version", "block_size_bytes"])
def test_manifest_fields_have_no_defaults_when_read(field: str) -> None:
    with pytest.raises(DamagedCheckpointError, match=rf"missing field \S+\.{field}`, unknown field \S+\.renamed`"):
        read_manifest(MANIFEST.replace(f'"{field}":'.encode(), b'"renamed":'), CHECKPOINT)


def test_checkpoint_name_round_trips() -> None:
    assert CheckpointId.parse(str(CheckpointId(120, 3))) == CheckpointId(120, 3)


@pytest.mark.parametrize("text", ["", "120", "120.a", ".a3", "-1.a3", "120.a3.json"])
def test_malformed_checkpoint_name_is_not_parsed(text: str) -> None:
    assert CheckpointId.parse(text) is None
