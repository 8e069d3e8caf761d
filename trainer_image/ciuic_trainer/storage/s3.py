"""S3, as the rest of the agent sees it: a few calls with conditional writes and a few kinds of error.

Synchronous, called from worker threads.
"""

import io
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from typing import IO, Any, TypeVar

from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    ConnectTimeoutError,
    NoCredentialsError,
    ParamValidationError,
    PartialCredentialsError,
    SSLError,
)
from urllib3.exceptions import HTTPError

from ciuic_api.wire.agent_config import ADDRESSING, StoreConfig
from ciuic_trainer.system.redaction import redact

from . import credentials
from .memory_reader import Abandoned

Result = TypeVar("Result")
CONNECT_SECONDS, READ_SECONDS = 3, 10
SEND_SECONDS = 20
"""A store that is busy may take nothing of a part for so long. For urllib3 it is the time to connect as well."""
CONNECT_ATTEMPTS = 2
"""Of a part, where each takes that long."""
JOIN_SECONDS = 300
"""For the answer when all parts of an upload are to become one object, which takes some stores minutes. Who gives up earlier finds
the upload gone, and sends all of it again."""
PART_BYTES = 8 * 1024**2
PARTS_AT_ONCE = 10
"""Of each upload and download: bounds its memory. With 4 an upload had 71 % of the speed of boto3's own, which takes 10."""
PART_ATTEMPTS = 7
"""Up or down. A large shard has thousands of parts, and one that fails costs all of them. When all pods of a large job come at
once, the store may refuse every tenth."""
PART_PAUSE_SECONDS = (0.5, 4.0)
"""Between the first two attempts and, doubled each time, at most."""
DENIED = frozenset(
    {
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "ExpiredToken",
        "InvalidToken",
        "XAdminUserNotFound",  # of versitygw, with status 404
    }
)
FULL = frozenset({"QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded"})
SAID_CHARACTERS = 300
ELSEWHERE = frozenset({"PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"})
CREDENTIALS = (
    "correct the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY of the Secret in checkpoint.secretName; pods take them"
    " within two minutes"
)


class StoreError(Exception):
    """Base of what a call to the store can end with."""


class Unreachable(StoreError):
    """No answer, or the server's own fault: worth trying again."""


class Refused(StoreError):
    """Somebody has to act: credentials, bucket, or a store without conditional writes."""


class Denied(Refused):
    """Of keys that can be renewed, and clocks that can be set, while all wait."""


class Missing(StoreError):
    """No such object."""


class Exists(StoreError):
    """A conditional write met something else than it expected."""


@dataclass(frozen=True)
class Listed:
    key: str
    size_bytes: int
    etag: str
    modified: datetime


@dataclass(frozen=True)
class Unfinished:
    """An upload in parts that was neither completed nor aborted. Its parts cost money, and no listing shows them."""

    key: str
    upload_id: str
    begun: datetime


def pause_seconds(attempts: int) -> float | None:
    """Until a part is tried again, after so many attempts; None: not any more."""
    first, longest = PART_PAUSE_SECONDS
    again = random.uniform(0.5, 1.0) * min(longest, first * 2 ** (attempts - 1))
    return again if attempts < PART_ATTEMPTS else None


def patiently(call: Callable[[], Result], wanted: Callable[[], bool] = lambda: True) -> Result:
    """Tries again while the store does not answer, and the answer is `wanted`: of thousands of requests one is always refused, and
    all that was done for the others would be done again."""
    attempts = 1
    while True:
        try:
            return call()
        except Unreachable:
            pause = pause_seconds(attempts)
            if pause is None or not wanted():
                raise
        time.sleep(pause)
        attempts += 1


class Store:
    def __init__(self, config: StoreConfig, field: str = "checkpoint.path") -> None:
        """`field` of the job is where the bucket was named."""
        self.bucket = config.bucket
        self._field = field
        self._where = f"bucket {config.bucket}" + (f" at {config.endpoint}" if config.endpoint else "")
        session = credentials.session()
        # How long to try is decided where it is known why.
        self._client = self._connected(session, config, CONNECT_SECONDS)
        self._uploader = self._connected(session, config, SEND_SECONDS)
        self._uploader.meta.events.register("needs-retry.s3", self._part_pause_seconds)
        self._uploader.meta.events.register("before-call.s3.CompleteMultipartUpload", _join_patiently)
        self._uploader.meta.events.register("after-call.s3.UploadPart", self._part_answered)
        self.parts_taken = 0
        """Of all uploads so far: a large one may go well for an hour before it is over."""
        self._transfer = TransferConfig(
            multipart_threshold=2 * PART_BYTES, multipart_chunksize=PART_BYTES, max_concurrency=PARTS_AT_ONCE
        )

    def _connected(self, session: Any, config: StoreConfig, connect_seconds: float) -> Any:
        try:
            return session.client(
                "s3",
                endpoint_url=config.endpoint,
                region_name=config.region or session.region_name or "us-east-1",
                config=Config(
                    connect_timeout=connect_seconds,
                    read_timeout=READ_SECONDS,
                    retries={"total_max_attempts": 1, "mode": "standard"},
                    s3={"addressing_style": ADDRESSING[config.path_style], "payload_signing_enabled": True},
                    max_pool_connections=16,
                    request_checksum_calculation="when_required",  # else a trailer, which many stores refuse over https
                    response_checksum_validation="when_required",  # shards are checked against their manifest
                ),
            )
        except (BotoCoreError, ValueError) as error:
            raise Refused(f"checkpoint.s3 can not be used: {error}") from error

    # --- small objects --------------------------------------------------------------------------------------------

    def get(self, key: str) -> tuple[bytes, str]:
        """Content and ETag. Raises Missing."""
        answer = self._call("get_object", Key=key)
        return self._read(answer, key), str(answer.get("ETag", ""))  # what was put there by other means may have none

    def put(self, key: str, data: bytes, *, new: bool = False, etag: str | None = None) -> str:
        """Returns the ETag. `new`: only where nothing is; `etag`: only over that version. Raises Exists."""
        condition = {"IfNoneMatch": "*"} if new else {"IfMatch": etag} if etag is not None else {}
        answer = self._call("put_object", Key=key, Body=data, **condition)
        return str(answer["ETag"])

    def list(self, prefix: str) -> list[Listed]:
        entries = self._call("list_objects_v2", Prefix=prefix).get("Contents", ())
        return [
            Listed(entry["Key"], int(entry["Size"]), str(entry["ETag"]), entry["LastModified"]) for entry in entries
        ]

    def folders(self, prefix: str) -> tuple[str, ...]:
        """Return the names of the directories directly below `prefix`, which must end with a slash."""
        entries = self._call("list_objects_v2", Prefix=prefix, Delimiter="/").get("CommonPrefixes", ())
        return tuple(entry["Prefix"].removeprefix(prefix).rstrip("/") for entry in entries)

    def delete(self, key: str) -> None:
        """One at a time: not every store knows the call for many."""
        self._call("delete_object", Key=key)

    # --- large objects --------------------------------------------------------------------------------------------

    def upload(self, key: str, body: io.IOBase | IO[bytes]) -> None:
        """In parts, each signed with its SHA-256, which the store checks. What reading `body` raises is passed on."""
        try:
            self._uploader.upload_fileobj(body, self.bucket, key, Config=self._transfer)
        except (ClientError, BotoCoreError, OSError) as error:
            raise self._translated(error, key) from error

    def _part_pause_seconds(
        self, attempts: int, response: Any, caught_exception: Exception | None, operation: Any, **_: object
    ) -> float | None:
        """Asked by botocore after each attempt of a part. None: that is how it ended."""
        error = caught_exception
        if isinstance(error, ConnectTimeoutError) and attempts >= CONNECT_ATTEMPTS:
            return None
        if response is not None and "Error" in response[1]:
            error = ClientError(response[1], operation.name)
            if response[1]["Error"].get("Code") == "NoSuchUpload":
                return None
        if not isinstance(error, (ClientError, BotoCoreError, OSError)):
            return None
        return pause_seconds(attempts) if isinstance(self._translated(error, ""), Unreachable) else None

    def _part_answered(self, http_response: Any, **_: object) -> None:
        self.parts_taken += http_response.status_code < 300

    def unfinished(self, prefix: str) -> tuple[Unfinished, ...]:
        """List incomplete multipart uploads. The result is empty if the store cannot list them or denies access."""
        try:
            found = self._call("list_multipart_uploads", Prefix=prefix).get("Uploads", ())
        except StoreError:
            return ()
        return tuple(Unfinished(entry["Key"], entry["UploadId"], entry["Initiated"]) for entry in found)

    def abort(self, upload: Unfinished) -> None:
        self._call("abort_multipart_upload", Key=upload.key, UploadId=upload.upload_id)

    def ranges(self, parts: Sequence[tuple[str, range]], wanted: Callable[[], bool]) -> Generator[bytes]:
        """Bytes of objects in the order asked for, read by some requests at once; fewer bytes where an object ends early.

        Raises Abandoned when they are not `wanted` any more.
        """
        left = iter(parts)
        coming: deque[Future[bytes]] = deque()
        pool = ThreadPoolExecutor(max_workers=PARTS_AT_ONCE, thread_name_prefix="download")
        try:
            while True:
                if not wanted():
                    raise Abandoned
                while len(coming) < PARTS_AT_ONCE and (part := next(left, None)) is not None:
                    coming.append(pool.submit(self._range, *part, wanted))
                if not coming:
                    return
                yield coming.popleft().result()
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _range(self, key: str, part: range, wanted: Callable[[], bool]) -> bytes:
        def read() -> bytes:
            answer = self._call("get_object", Key=key, Range=f"bytes={part.start}-{part.stop - 1}")
            return self._read(answer, key)

        try:
            return patiently(read, wanted)
        except _NoSuchRange:
            return b""

    # --- errors ---------------------------------------------------------------------------------------------------

    def _read(self, answer: Any, key: str) -> bytes:
        try:
            return bytes(answer["Body"].read())
        except (BotoCoreError, HTTPError, OSError) as error:  # botocore passes some on, as that of a damaged TLS record
            raise Unreachable(f"{self._where} broke off while {key} was read: {error}") from error

    def _call(self, name: str, **arguments: Any) -> Any:
        """Call an S3 operation, merging all pages if it is a listing. Raises StoreError."""
        try:
            if self._client.can_paginate(name):
                return self._client.get_paginator(name).paginate(Bucket=self.bucket, **arguments).build_full_result()
            return getattr(self._client, name)(Bucket=self.bucket, **arguments)
        except (ClientError, BotoCoreError, OSError) as error:
            raise self._translated(error, str(arguments.get("Key", ""))) from error

    def _translated(self, error: Exception, key: str) -> StoreError:
        if isinstance(error, (NoCredentialsError, PartialCredentialsError)):
            return Refused(
                f"no credentials for {self._where}: set checkpoint.secretName to a Secret that has them, or, by hand,"
                " AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        if isinstance(error, ParamValidationError):
            return Refused(f"{self._where} is no place for checkpoints: {error}")
        if isinstance(error, SSLError) and "certificate" in str(error).lower():
            return Refused(f"the certificate of {self._where} is not trusted: {error}")
        if not isinstance(error, ClientError):
            return Unreachable(f"{self._where} does not answer: {error}")
        code = str(error.response.get("Error", {}).get("Code", ""))
        said = redact(str(error.response.get("Error", {}).get("Message") or code))[:SAID_CHARACTERS]
        status = int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
        if code == "NoSuchBucket":
            return Refused(f"{self._where} does not exist: create it, or apply the job anew with another {self._field}")
        if code == "NoSuchKey":  # 404 alone is also what a proxy says whose store is away
            return Missing(f"{key} is not in {self._where}")
        if status == 416:
            return _NoSuchRange(f"{key} in {self._where} is shorter than expected")
        if status in (409, 412):
            return Exists(f"{key} in {self._where} was written by somebody else")
        if code in ELSEWHERE or status == 301:
            return Refused(f"{self._where} is in another region ({code or status}): set checkpoint.s3.region")
        if code == "RequestTimeTooSkewed":
            return Denied(f"{self._where} does not accept this node's clock: set it right")
        if code in FULL or status == 507:
            return Refused(f"{self._where} is full ({code or status}): make room, or raise its quota")
        if code == "SecondLevelDomainForbidden":
            return Refused(f"{self._where} wants the bucket in the host's name: set checkpoint.s3.pathStyle to false")
        if code == "InvalidObjectState":
            return Refused(f"{key} in {self._where} is archived: bring it back there first")
        if code == "AccessDenied":
            return Refused(f"{self._where} denies this to the credentials ({said}): look at the policies of both")
        if code in DENIED or status in (401, 403):
            refusal = Denied if code in DENIED else Refused
            return refusal(f"{self._where} refuses the credentials ({code or status}): {CREDENTIALS}")
        if status == 501 or code == "NotImplemented":
            return Refused(
                f"{self._where} lacks what checkpoints need, mostly conditional writes ({said}): take another store"
            )
        return Unreachable(f"{self._where} answers {status} {code}" + (f": {said}" if said != code else ""))


def _join_patiently(context: dict[str, Any], **_: object) -> None:
    context["read_timeout"] = JOIN_SECONDS


class _NoSuchRange(StoreError):
    """The object ends before this range."""
