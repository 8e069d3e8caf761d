"""Tests for the grouping of status fields in the Kubernetes API."""

import pytest
from pydantic import ValidationError

from ciuic.protocol.records import CheckpointId
from ciuic_api.records import decode_data, encode_data
from ciuic_api.status.job import ExcludedNode, ExclusionReason, Failure, JobStatus
from ciuic_api.stored_status import MAX_DECODED_BYTES, PUBLISHED_FAILURES, pack_status, unpack_status
from ciuic_operator.controller.stored_fields import read_status
from tools.crd import custom_resource_definition

VERSION = custom_resource_definition()["spec"]["versions"][0]
SCHEMA = VERSION["schema"]["openAPIV3Schema"]


def test_grouped_status_matches_the_crd_and_round_trips() -> None:
    failure = Failure(reason="Hang", cause="", at="2026-11-30T12:00:00Z", diagnostics_uri="s3://bucket/a1")
    status = JobStatus(step=7, restored=CheckpointId(step=5, attempt=1), unused_attempts=1, failure_history=(failure,))
    body = status.to_json()
    assert body["progress"]["step"] == 7
    assert body["checkpoints"]["restored"] == {"step": 5, "attempt": 1}
    assert body["internal"] == {"unusedAttempts": 1}
    assert body["failureHistory"][-1]["diagnosticsURI"] == "s3://bucket/a1"
    assert JobStatus.model_validate(body) == status

    whole = body
    body = pack_status(body)
    assert unpack_status(body) == whole and JobStatus.model_validate(body) == status
    assert body["recentFailures"][-1]["reason"] == "Hang" and set(body["internal"]) == {"data"}

    # The API server silently prunes fields that the CRD does not declare.
    declared = SCHEMA["properties"]["status"]["properties"]
    assert body.keys() <= declared.keys()
    for name, value in body.items():
        if isinstance(value, dict):
            assert value.keys() <= declared[name]["properties"].keys()


@pytest.mark.parametrize("count", [0, 1, PUBLISHED_FAILURES, PUBLISHED_FAILURES + 2])
def test_recent_failures_and_excluded_nodes_are_plain_fields_and_stored_once(count: int) -> None:
    causes = [f"Cause {number}." for number in range(count)]
    failures = [Failure(reason="Hang", cause=cause, at="", attempt=number) for number, cause in enumerate(causes)]
    excluded = ExcludedNode(node="gpu-07", reason=ExclusionReason.GPU_FAULT, message="", until="")
    status = JobStatus(failure_history=tuple(failures), excluded_nodes=(excluded,))
    whole = status.to_json()
    stored = pack_status(whole)
    packed = str(decode_data(stored["internal"]["data"], dict, MAX_DECODED_BYTES))

    assert [entry["cause"] for entry in stored.get("recentFailures", ())] == causes[-PUBLISHED_FAILURES:]
    assert [cause for cause in causes if cause in packed] == causes[:-PUBLISHED_FAILURES]
    assert stored["excludedNodes"] == [excluded.to_json()] and "gpu-07" not in packed
    assert unpack_status(stored) == whole == status.to_json()
    assert pack_status(stored) == stored


@pytest.mark.parametrize("group", [{"unknown": 1}, "text"])
def test_invalid_group_is_rejected(group: object) -> None:
    with pytest.raises(ValidationError):
        JobStatus.model_validate({"internal": group})


def test_printer_columns_refer_to_existing_status_fields() -> None:
    for column in VERSION["additionalPrinterColumns"]:
        if column["jsonPath"].startswith(".status."):
            node = SCHEMA
            for name in column["jsonPath"].split(".")[1:]:
                node = node["properties"][name.removesuffix("[0]")]
                if name.endswith("[0]"):
                    node = node["items"]
            assert node["type"] == column["type"]


def test_packed_fields_of_a_newer_version_survive_a_write() -> None:
    stored = read_status(pack_status({"internal": {"next": 1, "lineage": [{"attempt": 1, "next": 2}]}}))
    written = pack_status(stored.build_update(stored.status.model_copy(update={"parent": 1})))
    assert not stored.error
    assert unpack_status(written)["internal"] == {"next": 1, "lineage": [{"attempt": 1, "next": 2}], "parent": 1}


@pytest.mark.parametrize(
    "data",
    [
        pytest.param("text", id="not compressed"),
        pytest.param(encode_data({"internal": 1}), id="another layout"),
        pytest.param(pack_status({"internal": {"next": "x" * MAX_DECODED_BYTES}})["internal"]["data"], id="too large"),
    ],
)
def test_unreadable_details_are_reported_and_kept(data: str) -> None:
    stored = read_status({"attempt": 3, "internal": {"data": data}})
    assert stored.error and stored.status.attempt == 3
    assert pack_status(stored.build_update(stored.status))["internal"] == {"data": data}
