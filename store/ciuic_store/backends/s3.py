"""A blocking S3 client with conditional writes, retried multipart transfers and a small set of error types."""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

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
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import (
    CONNECT_SECONDS,
    MAX_PARTS,
    PART_BYTES,
    CopySource,
    IncompleteUpload,
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreAuthenticationError,
    StoreError,
    StoreFullError,
    StoreRejectedError,
    StoreThrottledError,
    StoreUnreachableError,
    UploadBody,
    UploadProgress,
    WriteConflictError,
    call_with_retries,
    compute_backoff_seconds,
)
from ciuic_store.backends.credentials import create_session
from ciuic_store.backends.s3_addressing import VIRTUAL_HOST_CODES, Addressing
from ciuic_store.backends.transfers import RequestBody, TransferCanceledError, bypass_socket_wrappers
from ciuic_store.redaction import redact

READ_SECONDS = 10
SEND_SECONDS = 20
"""Sending a part may stall for this long on a busy store. urllib3 uses the same value as the connect timeout."""
CONNECT_ATTEMPTS = 2
"""A part upload fails after this many attempts if the connection times out."""
PART_RESPONSE_SECONDS = 60
"""The response to a part can take this long, because concurrent parts queue up on a slow link or disk."""
COMPLETE_UPLOAD_SECONDS = 300
"""The timeout for CompleteMultipartUpload. Some stores take minutes, and timing out means uploading everything
again."""
MIN_PART_BYTES = 5 * 1024**2
"""S3 requires this size of each part but the last, and of each object from which it copies a range."""
AUTHENTICATION_CODES = frozenset(
    {
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "ExpiredToken",
        "InvalidToken",
        "InvalidSecurityToken",
        "SecurityTokenExpired",
        "XAdminUserNotFound",  # versitygw returns this with status 404
    }
)
CREATE_IF_ABSENT_HEADERS = (
    {"If-None-Match": "*"},
    {"x-oss-forbid-overwrite": "true"},
    {"x-cos-forbid-overwrite": "true"},
)
UNSUPPORTED_HEADER_STATUSES = frozenset({304, 400, 403, 404, 405, 501})
QUOTA_CODES = frozenset({"QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded"})
LOST_UPLOAD_CODES = frozenset({"NoSuchUpload", "InvalidPart", "InvalidPartOrder", "EntityTooSmall"})
"""The store no longer has the parts of a multipart upload as they were sent, so it must start over."""
TIMEOUT_CODES = frozenset({"RequestTimeout", "UserNetworkTooSlow"})
DAMAGED_UPLOAD_CODES = LOST_UPLOAD_CODES | {"IncompleteBody", "BadDigest", "InvalidDigest", "XAmzContentSHA256Mismatch"}
TOKEN_SERVICE_CODES = frozenset({"Throttling", "IDPCommunicationError"})
"""These come from STS, while a request renews the credentials of a cloud role."""
TRANSIENT_CODES = TIMEOUT_CODES | DAMAGED_UPLOAD_CODES | TOKEN_SERVICE_CODES
"""These come with the status 400, although the same request can succeed later."""
MAX_ERROR_CHARACTERS = 300
WRONG_REGION_CODES = frozenset(
    {"PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"}
)


class S3Store(Store):
    def __init__(
        self, config: StoreConfig, field: str = "checkpoint.path", keys: Mapping[str, str] | None = None
    ) -> None:
        """Create a client for one bucket.

        `field` is the job field that names the bucket, for use in error messages. `keys` has the content of a Secret
        with credentials, for a process that has not mounted it.
        """
        super().__init__(config.concurrency)
        self.bucket = config.bucket
        self._field = field
        self.location = f"bucket {config.bucket}"
        if config.endpoint:
            self.location += f" at {config.endpoint}"
        try:
            session, self._provider = create_session(keys, config.region)
        except (BotoCoreError, ValueError) as error:
            raise StoreRejectedError(f"the credentials for {self.location} cannot be used: {error}") from error
        self._addressing = Addressing(config.bucket)
        self._send = self._addressing.send
        # Each timeout has its own client, because botocore before 1.44 has no timeout for a single request.
        self._client = self._create_client(session, config, CONNECT_SECONDS, READ_SECONDS)
        self._uploader = self._create_client(session, config, SEND_SECONDS, READ_SECONDS)
        self._part_uploader = self._create_client(session, config, SEND_SECONDS, PART_RESPONSE_SECONDS)
        self._assembler = self._create_client(session, config, SEND_SECONDS, COMPLETE_UPLOAD_SECONDS)
        self._client.meta.events.register("before-parameter-build.s3.PutObject", _extract_extra_headers)
        self._client.meta.events.register("before-call.s3.PutObject", _add_extra_headers)
        for client in (self._uploader, self._part_uploader, self._assembler):
            client.meta.events.register("needs-retry.s3", self._get_retry_delay)
        self._create_headers: dict[str, str] = {}
        self._upload_first_seen: dict[str, datetime] = {}
        self._can_copy = True

    def _create_client(self, session: Any, config: StoreConfig, connect_seconds: float, read_seconds: float) -> Any:
        options: dict[str, object] = {"payload_signing_enabled": True}
        if config.path_style is not None:  # Any value would override the user's AWS file.
            options["addressing_style"] = "path" if config.path_style else "virtual"
        try:
            client = session.client(
                "s3",
                endpoint_url=config.endpoint,
                region_name=config.region or session.region_name or "us-east-1",
                config=Config(
                    connect_timeout=connect_seconds,
                    read_timeout=read_seconds,
                    # botocore's retries are disabled, because only the caller knows how long retrying is useful.
                    retries={"total_max_attempts": 1, "mode": "standard"},
                    s3=options,
                    max_pool_connections=config.concurrency + 16,
                    request_checksum_calculation="when_required",  # many stores reject checksum trailers over HTTPS
                    response_checksum_validation="when_required",  # shards are checked against their manifest
                ),
            )
        except (BotoCoreError, ValueError) as error:
            raise StoreRejectedError(f"checkpoint.s3 cannot be used: {error}") from error
        self._addressing.attach(client)
        return client

    # --- Small objects ---

    def get_uri(self, key: str) -> str:
        return f"s3://{self.bucket}/{key}"

    def get(self, key: str) -> tuple[bytes, str]:
        """Return the content and ETag of an object. Raises ObjectNotFoundError if it does not exist."""
        response = self._call("get_object", Key=key)
        etag = str(response.get("ETag", ""))  # Files added outside the S3 API may have no ETag.
        return self._read(response, key), etag

    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        self._call("put_object", Key=key, Body=data, ExtraHeaders=self._create_headers if new else {})

    def detect_create_if_absent(self, key: str) -> None:
        """Select the first header that works.

        Stores ignore or reject the others, and versioned OSS buckets ignore all.
        """
        for headers in CREATE_IF_ABSENT_HEADERS:
            create = partial(self._call, "put_object", Key=key, Body=b"probe", ExtraHeaders=headers)
            try:
                if self._try_create_if_absent(key, create):
                    self._create_headers = headers
                    self.has_create_if_absent = True
                    return
            except StoreError as error:
                cause = error.__cause__
                if not isinstance(cause, ClientError) or _get_status(cause) not in UNSUPPORTED_HEADER_STATUSES:
                    raise

    def list(self, prefix: str) -> list[ObjectInfo]:
        return [
            ObjectInfo(entry["Key"], int(entry["Size"]), str(entry["ETag"]), entry["LastModified"])
            for page in self._list_pages(Prefix=prefix)
            for entry in page.get("Contents", ())
        ]

    def list_directories(self, prefix: str) -> tuple[str, ...]:
        """Return the names of the directories directly below `prefix`, which must end with a slash."""
        pages = self._list_pages(Prefix=prefix, Delimiter="/")
        # A page that continues after a directory may begin with it again, because its keys sort after its name.
        paths = dict.fromkeys(entry["Prefix"] for page in pages for entry in page.get("CommonPrefixes", ()))
        return tuple(path.removeprefix(prefix).rstrip("/") for path in paths)

    def _list_pages(self, **query: str) -> Iterator[Any]:
        """Yield all pages of a listing, or raise StoreError.

        Some stores answer ListObjectsV2 in the format of ListObjects, which has no token. botocore's paginator would
        then end after the first page without an error.
        """
        page = self._call("list_objects_v2", **query)
        positions = set()
        while page.get("IsTruncated"):
            yield page
            token = page.get("NextContinuationToken")
            names = [entry["Key"] for entry in page.get("Contents", ())]
            names += [entry["Prefix"] for entry in page.get("CommonPrefixes", ())]
            position = token or page.get("NextMarker") or max(names, default="")
            if not position or position in positions:
                raise StoreRejectedError(
                    f"{self.location} returns only a part of the objects under {query['Prefix']}, and no next page:"
                    " check that checkpoint.s3.endpoint is the store's S3 API, and that no proxy changes the query"
                )
            positions.add(position)
            if token:
                page = self._call("list_objects_v2", **query, ContinuationToken=token)
            else:
                page = self._call("list_objects", **query, Marker=position)
        yield page

    def delete(self, key: str) -> None:
        """Delete one object. Batch deletion is not used because some stores do not support it."""
        with suppress(ObjectNotFoundError):  # AWS reports success for a missing key, but not every store does.
            self._call("delete_object", Key=key)

    # --- Large objects ---

    def _upload(self, key: str, body: UploadBody) -> None:
        """Upload an object. Each request is signed with a SHA-256 of its content, which the store verifies."""
        try:
            if body.size_bytes > PART_BYTES:
                self._upload_multipart(key, body)
            else:
                content = RequestBody(body.read_range(range(body.size_bytes)), body.is_needed)
                self._send(self._uploader.put_object, Key=key, Body=content)
        except (ClientError, BotoCoreError, OSError) as error:
            raise self._translate_error(error, key) from error

    def _upload_multipart(self, key: str, body: UploadBody) -> None:
        def write(target: dict[str, str], index: int, _: int, part: RequestBody) -> str:
            return str(self._send(self._part_uploader.upload_part, **target, PartNumber=index + 1, Body=part)["ETag"])

        self._write_multipart(body.progress, lambda target: self._write_parts(body, partial(write, target)))

    def _write_multipart(
        self, progress: UploadProgress, write_parts: Callable[[dict[str, str]], Sequence[str]]
    ) -> None:
        """`write_parts` gets the arguments that name the upload, and returns the ETags of its parts.

        After an error, the caller must continue or discard the upload.
        """
        if progress.incomplete is None:
            upload_id = self._send(self._uploader.create_multipart_upload, Key=progress.key)["UploadId"]
            progress.incomplete = IncompleteUpload(progress.key, upload_id, datetime.now(UTC))
        target = {"Key": progress.key, "UploadId": progress.incomplete.upload_id}
        try:
            parts = [{"PartNumber": number, "ETag": etag} for number, etag in enumerate(write_parts(target), 1)]
            self._send(self._assembler.complete_multipart_upload, **target, MultipartUpload={"Parts": parts})
            progress.incomplete = None
        except ClientError as error:
            if error.response.get("Error", {}).get("Code") in LOST_UPLOAD_CODES:
                progress.parts.clear()
            raise

    def copy(self, key: str, sources: Sequence[CopySource], on_progress: Callable[[], None]) -> bool:
        # Only the last part may be small, so the small pieces at the end of a log become one.
        large = list(itertools.takewhile(lambda item: len(item.span) >= MIN_PART_BYTES, sources))
        rest = sources[len(large) :]
        parts = [[source] for source in large] + ([list(rest)] if rest else [])
        if not self._can_copy or len(parts) > MAX_PARTS or sum(len(item.span) for item in rest) > PART_BYTES:
            return False
        progress = UploadProgress(key, sum(len(item.span) for item in sources), may_continue=False)

        def copy_part(target: dict[str, str], item: tuple[int, Sequence[CopySource]]) -> str:
            etag = self._copy_part({**target, "PartNumber": item[0]}, item[1])
            on_progress()
            return etag

        try:
            if len(sources) == 1 and sources[0].is_whole:
                origin = {"Bucket": self.bucket, "Key": sources[0].key}
                response = self._send(self._assembler.copy_object, Key=key, CopySource=origin)
                if not response.get("CopyObjectResult"):
                    raise KeyError("CopyObjectResult")
            else:
                items = list(enumerate(parts, 1))
                self._write_multipart(progress, lambda target: list(self._pool.map(partial(copy_part, target), items)))
        except (ClientError, KeyError):  # Some stores take the request for an upload, and answer without a result.
            self._can_copy = False
            return False
        except (BotoCoreError, OSError) as error:
            raise self._translate_error(error, key) from error
        finally:
            self._discard(progress)
        on_progress()
        return True

    def _copy_part(self, arguments: dict[str, object], sources: Sequence[CopySource]) -> str:
        source = sources[0]
        if len(sources) > 1 or (not source.is_whole and len(source.span) <= MIN_PART_BYTES):
            data = b"".join(self._read_range(item.key, item.span, lambda: True) for item in sources)
            return str(self._send(self._part_uploader.upload_part, **arguments, Body=data)["ETag"])
        if not source.is_whole:
            arguments["CopySourceRange"] = f"bytes={source.span.start}-{source.span.stop - 1}"
        origin = {"Bucket": self.bucket, "Key": source.key}
        response = self._send(self._assembler.upload_part_copy, **arguments, CopySource=origin)
        return str(response["CopyPartResult"]["ETag"])

    def _get_retry_delay(
        self, attempts: int, response: Any, caught_exception: Exception | None, operation: Any, **_: object
    ) -> float | None:
        """Handle botocore's `needs-retry` event: return the seconds to wait before retrying a part, or None to stop."""
        error = caught_exception
        if isinstance(error, BotoCoreError) and isinstance(error.kwargs.get("error"), TransferCanceledError):
            raise TransferCanceledError
        if isinstance(error, ConnectTimeoutError) and attempts >= CONNECT_ATTEMPTS:
            return None
        if response is not None and "Error" in response[1]:
            error = ClientError(response[1], operation.name)
            if response[1]["Error"].get("Code") == "NoSuchUpload":
                return None
        if not isinstance(error, (ClientError, BotoCoreError, OSError)):
            return None
        if not isinstance(self._translate_error(error, ""), StoreUnreachableError):
            return None
        return compute_backoff_seconds(attempts)

    def list_incomplete_uploads(self, prefix: str) -> tuple[IncompleteUpload, ...]:
        """List incomplete multipart uploads. The result is empty if the store cannot list them or denies access."""
        try:
            uploads = self._call("list_multipart_uploads", Prefix=prefix).get("Uploads", ())
        except StoreError:
            return ()
        # SeaweedFS omits the start time. An upload is at least as old as the first listing that showed it.
        now = datetime.now(UTC)
        seen = {entry["UploadId"]: self._upload_first_seen.get(entry["UploadId"], now) for entry in uploads}
        self._upload_first_seen = seen
        return tuple(
            IncompleteUpload(entry["Key"], entry["UploadId"], entry.get("Initiated", seen[entry["UploadId"]]))
            for entry in uploads
        )

    def abort(self, upload: IncompleteUpload) -> None:
        try:
            self._call("abort_multipart_upload", Key=upload.key, UploadId=upload.upload_id)
        except StoreError as error:  # A lifecycle rule or a repeated request may have aborted it already.
            cause = error.__cause__
            if not isinstance(cause, ClientError) or cause.response.get("Error", {}).get("Code") != "NoSuchUpload":
                raise

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        def read() -> bytes:
            response = self._call("get_object", Key=key, Range=f"bytes={part.start}-{part.stop - 1}")
            return self._read(response, key)

        try:
            return call_with_retries(read, is_needed)
        except _NoSuchRange:
            return b""

    # --- Errors ---

    def _read(self, response: Any, key: str) -> bytes:
        with suppress(AttributeError):
            bypass_socket_wrappers(response["Body"]._raw_stream._fp)
        try:
            return bytes(response["Body"].read())
        except (BotoCoreError, HTTPError, OSError) as error:  # botocore does not wrap all urllib3 errors
            raise StoreUnreachableError(
                f"the download of {key} from {self.location} was interrupted: {error}"
            ) from error

    def _call(self, name: str, **arguments: Any) -> Any:
        """Call an S3 operation, merging all pages if it lists uploads. Raises StoreError."""
        try:
            if name == "list_multipart_uploads":
                paginate = self._client.get_paginator(name).paginate
                return self._send(lambda **query: paginate(**query).build_full_result(), **arguments)
            return self._send(getattr(self._client, name), **arguments)
        except (ClientError, BotoCoreError, OSError) as error:
            raise self._translate_error(error, str(arguments.get("Key", ""))) from error
        except ResponseParserError as error:  # A proxy can also cause this during an outage.
            raise StoreUnreachableError(
                f"{self.location} did not return an S3 response:"
                " check that checkpoint.s3.endpoint is the store's S3 API and not its web console"
            ) from error

    def _translate_error(self, error: Exception, key: str) -> StoreError:
        if isinstance(error, (NoCredentialsError, PartialCredentialsError)):
            return StoreRejectedError(
                f"no credentials for {self.location}: in a cluster, set checkpoint.secretName to a Secret that has"
                " them, or give the job's service account a cloud role. Elsewhere, set"
                " AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        if isinstance(error, ParamValidationError):
            return StoreRejectedError(f"{self.location} is not a valid checkpoint location: {error}")
        if isinstance(error, SSLError) and "certificate" in str(error).lower():
            return StoreRejectedError(f"the certificate of {self.location} is not trusted: {error}")
        if isinstance(error, SSLError):
            return StoreUnreachableError(
                f"{self.location} is unreachable over HTTPS: {error}. If the store serves plain HTTP, its endpoint must"
                " begin with http://"
            )
        if isinstance(error, ClientError):
            return self._translate_response(error, key)
        return StoreUnreachableError(f"{self.location} is unreachable: {error}")

    def _translate_response(self, error: ClientError, key: str) -> StoreError:
        """Classify an error response. Only one that no rule explains is taken to be transient."""
        code = str(error.response.get("Error", {}).get("Code", ""))
        detail = redact(str(error.response.get("Error", {}).get("Message") or code))[:MAX_ERROR_CHARACTERS]
        status = _get_status(error)
        if code == "NoSuchBucket":
            return StoreRejectedError(f"{self.location} does not exist: create it, or correct {self._field}")
        if code == "NoSuchKey" and error.operation_name in ("ListObjects", "ListObjectsV2"):
            return StoreRejectedError(
                f"{self.location} cannot be listed: remove the bucket name or path from checkpoint.s3.endpoint"
            )
        if code == "NoSuchKey":  # A bare 404 can also come from a proxy whose backend is down.
            return ObjectNotFoundError(f"{key} is not in {self.location}")
        if status == 416:
            return _NoSuchRange(f"{key} in {self.location} is shorter than expected")
        if status in (409, 412):
            return WriteConflictError(f"{key} in {self.location} was written by another client")
        if code in WRONG_REGION_CODES or status == 301:
            return StoreRejectedError(
                f"{self.location} is in another region ({code or status}): set checkpoint.s3.region"
            )
        if code == "RequestTimeTooSkewed":
            return StoreAuthenticationError(
                f"{self.location} rejected the request because this node's clock is wrong: synchronize the clock"
            )
        if code in QUOTA_CODES or status == 507:
            return StoreFullError(f"{self.location} is full ({code or status}): free up space or raise its quota")
        if code in VIRTUAL_HOST_CODES:
            return StoreRejectedError(
                f"{self.location} requires virtual-hosted-style URLs ({code}): remove checkpoint.s3.pathStyle and the"
                " addressing_style of your AWS configuration file, and use an endpoint without the bucket name"
            )
        if code == "InvalidObjectState":
            return StoreRejectedError(f"{key} in {self.location} is archived: restore it from the archive first")
        if code == "AccessDenied":
            return StoreRejectedError(
                f"{self.location} denied access ({detail}): check the bucket policy and the user's permissions"
            )
        if code in AUTHENTICATION_CODES or status in (401, 403):
            error_type = StoreAuthenticationError if code in AUTHENTICATION_CODES else StoreRejectedError
            return error_type(f"{self.location} rejected the credentials ({code or status}): {self._provider.advice}")
        if status == 501 or code == "NotImplemented":
            return StoreRejectedError(f"{self.location} lacks a required feature ({detail}): use another object store")
        message = f"{self.location} returned {status} {code}"
        if detail != code:
            message += f": {detail}"
        # A response without an S3 error, such as a proxy's page, has its status as the code.
        if status == 400 and code not in ("", "400", *TRANSIENT_CODES):
            return StoreRejectedError(f"{message.rstrip('.')}; look up this code in the store's documentation")
        return StoreThrottledError(message) if status in (429, 503) else StoreUnreachableError(message)


def _get_status(error: ClientError) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _extract_extra_headers(params: dict[str, Any], context: dict[str, Any], **_: object) -> None:
    """Hide the argument `ExtraHeaders` from botocore's validation, which knows only the headers of AWS."""
    context["extra_headers"] = params.pop("ExtraHeaders", {})


def _add_extra_headers(params: dict[str, Any], context: dict[str, Any], **_: object) -> None:
    params["headers"].update(context["extra_headers"])


class _NoSuchRange(StoreError):
    """The requested byte range starts after the end of the object."""
