"""A run's whole life on the dialect of each vendor in docs/cluster/storage.md, and the traits one by one."""

import os
from contextlib import ExitStack
from datetime import UTC, datetime
from io import BytesIO

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import (
    PART_BYTES,
    IncompleteUpload,
    ObjectNotFoundError,
    StoreRejectedError,
    StoreUnreachableError,
    call_with_retries,
)
from ciuic_store.backends.s3 import S3Store
from ciuic_store.datasets import list_bucket_objects
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.results import Publisher
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.purge import plan_purge, purge_run
from tests.support.fakes.s3_dialects import VENDORS, serve_dialect
from tests.support.processes.runs import FIRST, PREFIX, apply_retention, owner, put
from tests.support.stored_versions import read_newest_files, store_checkpoint, store_update


@pytest.fixture
def serve(credentials, monkeypatch, tmp_path):
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "aws-config"))
    with ExitStack() as stack:
        yield lambda vendor, **traits: stack.enter_context(serve_dialect(VENDORS[vendor]._replace(**traits)))


def open_run(server):
    return CheckpointRepository(S3Store(server.config()), PREFIX, compatibility_key="", job_uid="mine")


@pytest.mark.parametrize("vendor", VENDORS)
def test_whole_life_of_a_run(serve, vendor):
    server = serve(vendor)
    run = open_run(server)
    assert run.access.probe("nonce") == bool(server.dialect.create_header)
    assert not server.objects
    assert call_with_retries(lambda: run.claims.claim(owner(1), "")) is None

    put(run, CheckpointId(5, 1), 1)  # An interrupted upload has neither a first record nor a manifest to delete.
    for step in (10, 20, 30):
        store_checkpoint(run, step, {"model": b"weights %d" % step})
    server.let_time_pass()
    assert set(apply_retention(run, 1, (FIRST,))) == {CheckpointId(5, 1), CheckpointId(10, 1)}
    assert open_run(server).catalog.list_checkpoints() == [CheckpointId(20, 1), CheckpointId(30, 1)]
    assert read_newest_files(open_run(server)) == {"model": b"weights 30"}

    model = os.urandom(PART_BYTES + 1)
    store_update(run, {"model": model}, step=30)
    server.let_time_pass()
    Publisher(run, S3Store(server.config()), PREFIX, "mine", lambda: None).publish()
    assert server.objects[f"{PREFIX}/results/model"] == model
    assert run.files.find_results() == f"s3://bucket/{PREFIX}/results/"

    dataset = [f"data/part-{number:05d}.jsonl" for number in range(1500)]
    server.objects |= dict.fromkeys(dataset, b"{}")
    assert [entry.key for entry in list_bucket_objects(run.store, "data")[0]] == dataset

    server.let_time_pass()
    location = RunLocation(namespace="team", path="s3://bucket/runs", run="team/tiny")
    purge_run(run.store, plan_purge(run.store, location, "tiny", None, "cluster-1", []), lambda _: None)
    assert sorted(server.objects) == dataset and not server.uploads


@pytest.mark.parametrize("vendor", ["aws", "obs"])
def test_directories_are_listed_once_across_pages(serve, vendor):
    server = serve(vendor, page_size=2)
    server.objects |= {f"runs/{name}/{file}": b"" for name in "abcde" for file in "xy"}
    assert S3Store(server.config()).list_directories("runs/") == tuple("abcde")


def test_aborting_a_missing_upload_succeeds(serve):
    server = serve("aws")
    server.uploads["id"] = {}
    store = S3Store(server.config())
    for _ in range(2):
        store.abort(IncompleteUpload("key", "id", datetime.now(UTC)))
    assert not server.uploads


def test_upload_finds_the_addressing_style_once_and_sends_its_whole_body(serve):
    server = serve("tos")
    store = S3Store(server.config())
    store.upload("key", BytesIO(b"content"))
    assert store.get("key")[0] == b"content" and server.path_style_requests == 1


@pytest.mark.parametrize(
    ("path_style", "in_file", "uses_paths"),
    [(None, "virtual", False), (None, "path", True), (True, "virtual", True), (False, "path", False)],
)
def test_chosen_addressing_style_is_kept(serve, tmp_path, path_style, in_file, uses_paths):
    (tmp_path / "aws-config").write_text(f"[default]\ns3 =\n  addressing_style = {in_file}\n")
    server = serve("obs")
    store = S3Store(server.config(path_style))
    if uses_paths:
        with pytest.raises(StoreRejectedError, match="requires virtual-hosted-style URLs"):
            store.put("key", b"")
    else:
        store.put("key", b"")
    assert server.path_style_requests == uses_paths


def test_store_that_lists_very_late_is_not_refused_for_good(serve, monkeypatch):
    run = open_run(serve("cos"))
    monkeypatch.setattr(run.store, "list", lambda _: [])
    with pytest.raises(StoreUnreachableError, match="does not list objects"):
        run.access.probe("nonce")


@pytest.mark.parametrize("directory", ["steps", "chunks", "manifests"])
def test_object_is_missing_only_if_a_request_for_its_key_says_so(serve, directory):
    server = serve("cos")
    store_checkpoint(open_run(server), 10, {"model": b"weights"})
    keys = {key for key in server.objects if f"/{directory}/" in key}

    def check():
        server.unlisted = set(keys)
        run = open_run(server)
        run.reader.check_present(run.catalog.get_manifest(CheckpointId(10, 1)))

    check()
    for key in keys:
        del server.objects[key]
    with pytest.raises((DamagedCheckpointError, ObjectNotFoundError)):
        check()


def test_unlisted_object_must_have_its_size(serve):
    server = serve("aws")
    server.objects |= {"short": b"12", "empty": b""}
    store = S3Store(server.config())
    assert store.has_object("short", 2) and store.has_object("empty")
    assert not store.has_object("short", 3) and not store.has_object("absent")


def test_retention_counts_a_checkpoint_whose_manifest_is_not_listed_yet(serve):
    server = serve("cos")
    run = open_run(server)
    store_checkpoint(run, 10, {"model": b"weights"})
    server.unlisted = {key for key in server.objects if "/manifests/" in key}
    assert list(run.retention.take_inventory(1, (FIRST,), datetime.now(UTC)).committed) == [CheckpointId(10, 1)]
