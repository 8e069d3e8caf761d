"""Tests of the S3 client with rejected requests, lost responses, ignored preconditions and outages."""

import os
import re
import socket
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from botocore.awsrequest import AWSResponse
from botocore.httpsession import URLLib3Session
from urllib3 import HTTPResponse
from urllib3.exceptions import SSLError

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_api.wire.agent_config import STORE_KEYS_ENV, StoreConfig
from ciuic_api.wire.messages import Directive, StoreState
from ciuic_store.backends.base import PART_ATTEMPTS, PART_BYTES, StoreRejectedError, StoreUnreachableError
from ciuic_store.backends.s3 import COMPLETE_UPLOAD_SECONDS, PART_RESPONSE_SECONDS, READ_SECONDS, S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import PREFIX, config, content, put
from tools.processes.s3_server import S3Server

FAKE_ENDPOINT = "https://s3.example.com"
SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


def test_transfers_succeed_on_a_throttling_store(
    s3: S3Server, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each part of an upload or download succeeds only on its last retry."""
    tried: Counter[object] = Counter()
    original = URLLib3Session.send

    def overloaded(self: URLLib3Session, request: Any) -> Any:
        part = (request.method, request.url, request.headers.get("Range"))
        is_here = f":{s3.port}/" in request.url  # threads of earlier tests may still be running
        tried[part] += is_here and ("/steps/" in request.url or "/diagnostics/" in request.url)
        if 0 < tried[part] < PART_ATTEMPTS:
            return AWSResponse(request.url, 503, {}, HTTPResponse(BytesIO(SLOW_DOWN), preload_content=False))
        return original(self, request)

    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    monkeypatch.setattr(URLLib3Session, "send", overloaded)
    checkpoint = CheckpointId(10, 1)
    size_bytes = 2 * PART_BYTES + 17
    key = f"{PREFIX}/steps/{checkpoint}/rank-00000"
    busy = S3Store(s3.config())
    busy.upload(key, MemoryReader(memoryview(content(checkpoint, 0, size_bytes)), lambda: True))
    parts = [(key, range(start, start + PART_BYTES)) for start in range(0, size_bytes, PART_BYTES)]
    assert b"".join(busy.read_ranges(parts, lambda: True)) == content(checkpoint, 0, size_bytes)
    run.files.put_file("diagnostics/a1/slot-00000.json", b"{}")
    assert (s3.bucket_path / PREFIX / "diagnostics/a1/slot-00000.json").read_bytes() == b"{}"
    assert {*tried.values()} - {0} == {PART_ATTEMPTS}


def test_parts_and_their_completion_have_longer_timeouts(
    s3: S3Server, credentials: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a timeout, the upload ID would be gone and all parts would have to be sent again."""
    timeouts: dict[str, float | None] = {}
    original = URLLib3Session.send

    def send(self: URLLib3Session, request: Any) -> Any:
        if request.url.startswith(s3.endpoint) and "uploadId=" in request.url:
            timeouts[request.method] = self._timeout.read_timeout  # Every botocore applies this one.
        return original(self, request)

    monkeypatch.setattr(URLLib3Session, "send", send)
    S3Store(s3.config()).upload(f"{PREFIX}/large", MemoryReader(memoryview(bytes(2 * PART_BYTES + 1)), lambda: True))
    assert timeouts == {"PUT": PART_RESPONSE_SECONDS, "POST": COMPLETE_UPLOAD_SECONDS}


@pytest.mark.parametrize("prefix", ["runs//tiny", "runs/./tiny"])
def test_probe_rejects_a_prefix_that_cannot_be_listed(s3: S3Server, credentials: None, prefix: str) -> None:
    with pytest.raises(StoreRejectedError, match=r"does not list objects written under .* has no empty"):
        CheckpointRepository(S3Store(s3.config()), prefix, compatibility_key="", job_uid="job").access.probe("nonce")


class LostResponseStore(S3Store):
    """An S3 client whose first write succeeds on the server but gets no response."""

    lost = False

    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        super().put(key, data, new=new)
        if not self.lost:
            self.lost = True
            raise StoreUnreachableError("no answer")


def test_probe_recovers_from_a_lost_response(s3: S3Server, credentials: None) -> None:
    run = CheckpointRepository(LostResponseStore(s3.config()), PREFIX, compatibility_key="", job_uid="job")
    scanner = RunScanner(config(s3), "boot", run)
    scanner.directive = Directive(attempt=1, run=False, slot=0)
    states = []
    for _ in range(2):
        scanner.scan(1)
        assert scanner.run_state is not None
        states.append(scanner.run_state.store)
    assert states == [StoreState.UNREACHABLE, StoreState.OK]


def test_rotated_credentials_are_used(
    s3: S3Server, credentials: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The Secret volume is updated by swapping a symlink, as the kubelet does."""
    keys = s3.environment()
    for version, more in (("wrong", {"AWS_SECRET_ACCESS_KEY": "wrong"}), ("right", {})):
        (tmp_path / version).mkdir()
        for name, value in (keys | more).items():
            (tmp_path / version / name).write_text(value + "\n")
    (tmp_path / "..data").symlink_to("wrong")
    monkeypatch.setenv(STORE_KEYS_ENV, str(tmp_path))
    store = S3Store(s3.config())
    with pytest.raises(StoreRejectedError, match="within two minutes"):
        store.put("a", b"1")
    (tmp_path / "next").symlink_to("right")
    (tmp_path / "next").rename(tmp_path / "..data")
    store.put("a", b"1")
    (tmp_path / "..data").unlink()
    assert store.get("a")[0] == b"1", "the last credentials outlive a deleted Secret"


@pytest.mark.parametrize(
    ("problem", "state", "expected"),
    [
        ("key", StoreState.REFUSED, "AWS_SECRET_ACCESS_KEY"),
        ("secret", StoreState.REFUSED, "AWS_SECRET_ACCESS_KEY"),
        ("none", StoreState.REFUSED, "checkpoint.secretName"),
        ("bucket", StoreState.REFUSED, "does not exist: create it"),
        ("name", StoreState.REFUSED, "not a valid checkpoint location"),
        ("endpoint", StoreState.REFUSED, "cannot be used"),
        ("down", StoreState.UNREACHABLE, "is unreachable"),
        ("silent", StoreState.UNREACHABLE, "is unreachable"),
    ],
)
def test_scan_reports_store_problems(
    s3: S3Server, credentials: None, monkeypatch: pytest.MonkeyPatch, problem: str, state: StoreState, expected: str
) -> None:
    if problem == "silent":
        monkeypatch.setattr("ciuic_store.backends.s3.READ_SECONDS", READ_SECONDS)
    unresponsive = socket.create_server(("127.0.0.1", 0))  # accepts connections but never responds
    changes: dict[str, dict[str, Any]] = {
        "bucket": {"bucket": "nowhere"},
        "name": {"bucket": "No/Bucket"},
        "endpoint": {"endpoint": "not a url"},
        "silent": {"endpoint": f"http://127.0.0.1:{unresponsive.getsockname()[1]}"},
    }
    if problem == "none":
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        monkeypatch.setenv("HOME", os.devnull)
    if problem in ("key", "secret"):
        monkeypatch.setenv("AWS_ACCESS_KEY_ID" if problem == "key" else "AWS_SECRET_ACCESS_KEY", "wrong")
    if problem == "down":
        s3.stop()
    started_at = time.monotonic()
    run = None
    store_error = ""
    try:
        run = CheckpointRepository(
            S3Store(s3.config(**changes.get(problem, {}))), PREFIX, compatibility_key="", job_uid="job"
        )
    except StoreRejectedError as error:
        store_error = str(error)
    scanner = RunScanner(config(s3), "boot", run, store_error)
    scanner.directive = Directive(attempt=1, run=False, slot=0, claim=True)
    scanner.scan(1)
    assert scanner.run_state is not None
    assert (scanner.run_state.store, scanner.run_state.scanned_attempt) == (state, 1)
    assert expected in scanner.run_state.message
    assert time.monotonic() - started_at < 3 * READ_SECONDS, "the scan ends after the first timeout"


def test_multipart_upload_to_a_stopped_store_raises_unreachable(
    s3: S3Server, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    s3.stop()
    with pytest.raises(StoreUnreachableError):
        put(run, CheckpointId(10, 1), 0, 3 * PART_BYTES)


def make_fake_store(monkeypatch: pytest.MonkeyPatch, answer: Callable[[Any], AWSResponse], **fields: Any) -> S3Store:
    """Return a client for a fake HTTPS store.

    The responses in these tests are based on user reports about real stores.
    """
    send = URLLib3Session.send  # threads of other tests may still call their stores

    def fake_send(self: URLLib3Session, request: Any) -> Any:
        return answer(request) if request.url.startswith(FAKE_ENDPOINT) else send(self, request)

    monkeypatch.setattr(URLLib3Session, "send", fake_send)
    return S3Store(StoreConfig(bucket="bucket", prefix="", endpoint=FAKE_ENDPOINT, **fields))


def response(url: str, status: int, text: str = "", etag: str = '"e"') -> AWSResponse:
    return AWSResponse(url, status, {"ETag": etag}, HTTPResponse(BytesIO(text.encode()), preload_content=False))


def test_uploads_do_not_use_trailing_checksums(credentials: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ceph and R2 reject the trailing checksums that boto3 sends over HTTPS by default."""
    sent: list[Any] = []

    def answer(request: Any) -> AWSResponse:
        sent.append(request)
        return response(
            request.url, 200, "<R><UploadId>u</UploadId></R>" if request.url.endswith("uploads") else "<R/>"
        )

    client = make_fake_store(monkeypatch, answer)
    client.put("a", b"1", new=True)
    client.upload("b", MemoryReader(memoryview(bytes(2 * PART_BYTES + 1)), lambda: True))
    assert Counter(request.method for request in sent) == {"PUT": 4, "POST": 2}
    for request in sent:
        names = {name.lower() for name in request.headers}
        assert not names & {"x-amz-trailer", "content-encoding", "x-amz-sdk-checksum-algorithm"}, names
        assert len(request.headers["X-Amz-Content-SHA256"]) == 64, "the store can verify the payload"


@pytest.mark.parametrize(
    ("status", "code", "message", "expected"),
    [
        (403, "AccessDenied", "no s3:DeleteObject", "denied access (no s3:DeleteObject)"),
        (403, "InvalidAccessKeyId", "", "correct the keys AWS_ACCESS_KEY_ID"),
        (403, "QuotaExceeded", "", "is full (QuotaExceeded): free up space"),
        (507, "XMinioStorageFull", "", "is full (XMinioStorageFull): free up space"),
        (403, "InvalidObjectState", "", "is archived: restore it"),
        (400, "PublicEndpointForbidden", "Use a CNAME.", "400 PublicEndpointForbidden: Use a CNAME; look up this code"),
        (
            501,
            "NotImplemented",
            "ListObjectsV2",
            "lacks a required feature (ListObjectsV2): use another object store",
        ),
    ],
)
def test_rejections_include_a_remedy(
    credentials: None, monkeypatch: pytest.MonkeyPatch, status: int, code: str, message: str, expected: str
) -> None:
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    client = make_fake_store(monkeypatch, lambda request: response(request.url, status, body))
    with pytest.raises(StoreRejectedError, match=re.escape(expected)):
        client.put("a", b"1")


@pytest.mark.parametrize("code", ["RequestTimeout", "UserNetworkTooSlow", "IncompleteBody", "BadDigest", None])
def test_bad_request_is_transient_after_a_timeout_or_damage_and_without_a_code(
    credentials: None, monkeypatch: pytest.MonkeyPatch, code: str | None
) -> None:
    body = f"<Error><Code>{code}</Code></Error>" if code else "<html><body>Bad Request</body></html>"
    client = make_fake_store(monkeypatch, lambda request: response(request.url, 400, body))
    with pytest.raises(StoreUnreachableError, match="returned 400"):
        client.put("a", b"1")


def test_upload_without_a_start_time_ages_from_its_first_listing(
    credentials: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = "<R><Upload><Key>a</Key><UploadId>u</UploadId></Upload></R>"
    start = datetime.now(UTC)
    client = make_fake_store(monkeypatch, lambda request: response(request.url, 200, body))
    (upload,) = client.list_incomplete_uploads("")
    assert upload.initiated >= start and client.list_incomplete_uploads("") == (upload,)


@pytest.mark.parametrize(
    ("status", "body", "error", "expected"),
    [
        (201, '{"name": "a"}', StoreUnreachableError, "not its web console"),
        (404, "<Error><Code>NoSuchKey</Code></Error>", StoreRejectedError, "remove the bucket name"),
    ],
)
def test_wrong_endpoint_is_explained(
    credentials: None, monkeypatch: pytest.MonkeyPatch, status: int, body: str, error: type[Exception], expected: str
) -> None:
    client = make_fake_store(monkeypatch, lambda request: response(request.url, status, body))
    with pytest.raises(error, match=expected):
        client.list("a/")


@pytest.mark.parametrize(
    "content",
    ["", "<NextContinuationToken>t</NextContinuationToken>", "<CommonPrefixes><Prefix>a/b/</Prefix></CommonPrefixes>"],
)
def test_listing_that_cannot_be_continued_is_an_error(
    credentials: None, monkeypatch: pytest.MonkeyPatch, content: str
) -> None:
    body = f"<R><IsTruncated>true</IsTruncated>{content}</R>"
    client = make_fake_store(monkeypatch, lambda request: response(request.url, 200, body))
    with pytest.raises(StoreRejectedError, match="returns only a part of the objects under a/"):
        client.list_directories("a/")


def test_proxy_404_does_not_mean_a_missing_object(credentials: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint that is reported missing would be abandoned permanently."""
    client = make_fake_store(monkeypatch, lambda request: response(request.url, 404, "404 page not found"))
    with pytest.raises(StoreUnreachableError):
        client.get("a")


def test_a_broken_tls_record_is_a_broken_connection(credentials: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """botocore does not wrap this error."""

    class Altered(BytesIO):
        def read(self, *_: Any) -> bytes:
            raise SSLError("DECRYPTION_FAILED_OR_BAD_RECORD_MAC")

    broken = HTTPResponse(Altered(b"x"), preload_content=False)
    store = make_fake_store(monkeypatch, lambda request: AWSResponse(request.url, 200, {"ETag": "e"}, broken))
    with pytest.raises(StoreUnreachableError, match="was interrupted"):
        store.get("a")


def test_commit_retries_throttled_record_reads(
    s3: S3Server, credentials: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    ranks = 40
    checkpoint = CheckpointId(10, 1)
    requests = Counter[str]()
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    run = CheckpointRepository(S3Store(s3.config()), PREFIX, compatibility_key="", job_uid="job")
    for rank in range(ranks):
        record = ShardRecord(rank=rank, world_size=ranks, checkpoint=checkpoint, size_bytes=1, crc32s=())
        run.writer.put_shard(record, MemoryReader(memoryview(b"1"), lambda: True))
    original = URLLib3Session.send

    def busy(self: URLLib3Session, request: Any) -> Any:
        requests[request.url] += request.url.startswith(s3.endpoint) and request.url.endswith("5.json")
        return response(request.url, 503) if requests[request.url] == 1 else original(self, request)

    monkeypatch.setattr(URLLib3Session, "send", busy)
    assert run.writer.commit(checkpoint, (attempt_link(1),), ranks) == []
    assert sum(requests.values()) == 2 * 4


def test_shard_is_not_uploaded_again_after_a_lost_completion_response(
    s3: S3Server, run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On some stores, completing a multipart upload takes longer than a proxy's timeout."""
    sent: list[str] = []
    original = URLLib3Session.send

    def time_out_completion(self: URLLib3Session, request: Any) -> Any:
        if request.url.startswith(s3.endpoint):  # uploads of earlier tests may still be retrying
            sent.append(request.method)
        answer = original(self, request)
        is_completion = request.method == "POST" and "uploadId=" in request.url
        return response(request.url, 504) if is_completion and answer.status_code == 200 else answer

    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))
    monkeypatch.setattr(URLLib3Session, "send", time_out_completion)
    put(run, CheckpointId(10, 1), 0, 2 * PART_BYTES + 1)
    assert sent.count("PUT") == 3 + 1, "three parts and the record"


def test_listings_include_all_pages(s3: S3Server, credentials: None) -> None:
    client = S3Store(s3.config())
    keys = [f"paged/{name}/file" for name in "abcde"]
    for key in keys:
        client.put(key, b"x")
    client._client.meta.events.register(
        "provide-client-params.s3.ListObjectsV2", lambda params, **_: params.update(MaxKeys=2)
    )
    assert [entry.key for entry in client.list("paged/")] == keys
    assert client.list_directories("paged/") == tuple("abcde")
