"""An in-memory S3 server with one bucket, which answers in the dialect of a vendor. It checks no signatures.

The traits follow the named sources, and have not been compared with the real services. Where no source is named, a
dialect answers as AWS does, except that it ignores conditional writes. The server has no clock: a trait that lasts a
moment ends after one request has met it, or with `let_time_pass`.
"""

import hashlib
import socket
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from unittest import mock
from urllib.parse import parse_qsl, unquote, urlsplit

from ciuic_api.wire.agent_config import StoreConfig

BUCKET = "bucket"


class Dialect(NamedTuple):
    create_header: str = ""
    """The header that prevents overwriting an object, if any."""
    conditional_status: int = 0
    """The status with which If-None-Match and If-Match are rejected, if they are."""
    path_style_code: str = ""
    """The error code for a request with the bucket in its path, if that is refused."""
    has_list_v2: bool = True
    """Otherwise, ListObjectsV2 is answered in the format of ListObjects."""
    lists_late: bool = False
    """Whether a new object is absent from the first listing that should have it."""
    refuses_missing_delete: bool = False
    limits_changes: bool = False
    """Whether a change that follows another change of the same object is throttled."""
    page_size: int = 1000


VENDORS = {
    "aws": Dialect("If-None-Match"),
    "gcs": Dialect(
        refuses_missing_delete=True,  # Google's page "Delete an object" for the XML API
        limits_changes=True,  # github.com/delta-io/delta-rs/issues/2451
    ),
    "oss": Dialect(
        "x-oss-forbid-overwrite",  # Alibaba's page "PutObject"
        conditional_status=400,
        path_style_code="SecondLevelDomainForbidden",  # github.com/treeverse/lakeFS/issues/3490
    ),
    "cos": Dialect(
        "x-cos-forbid-overwrite",  # Tencent's page "PUT Object"
        path_style_code="PathStyleDomainForbidden",  # github.com/gobackup/gobackup/issues/268
        has_list_v2=False,  # Tencent's page "GET Bucket" has only `marker`.
        lists_late=True,  # the same page
    ),
    "obs": Dialect(
        path_style_code="VirtualHostDomainRequired",  # Only users report this code, with status 403.
        has_list_v2=False,  # github.com/minio/minio-go/issues/1703
    ),
    "tos": Dialect(path_style_code="InvalidPathAccess"),  # github.com/apache/opendal/issues/6549
}

CONDITIONAL_WRITES = {
    "refuses": Dialect(conditional_status=501),
    "ignores": Dialect(),
    "bare-etag": VENDORS["aws"],
    "oss": VENDORS["oss"],
    "cos": VENDORS["cos"]._replace(lists_late=False),
}
"""One dialect for each way to treat a conditional write."""


class DialectServer(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, dialect: Dialect) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.dialect = dialect
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.unlisted: set[str] = set()
        self.just_changed: set[str] = set()
        self.path_style_requests = 0
        self.lock = threading.Lock()

    def config(self, path_style: bool | None = None) -> StoreConfig:
        endpoint = f"http://localhost:{self.server_port}"  # An IP address cannot have virtual hosts.
        return StoreConfig(bucket=BUCKET, prefix="runs", endpoint=endpoint, path_style=path_style)

    def let_time_pass(self) -> None:
        self.unlisted.clear()
        self.just_changed.clear()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: DialectServer

    def _respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.lock:
            status, data = self._execute(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("ETag", f'"{_compute_etag(body or data)}"')
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_POST = do_DELETE = _respond

    def log_message(self, format: str, *args: object) -> None:
        pass

    def _execute(self, body: bytes) -> tuple[int, bytes]:
        server = self.server
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        key = unquote(url.path[1:])
        if not self.headers["Host"].startswith(f"{BUCKET}."):
            server.path_style_requests += 1
            if server.dialect.path_style_code:
                return _build_error(403, server.dialect.path_style_code)
            key = key.partition("/")[2]
        if "x-amz-copy-source" in self.headers or ("uploads" in query and not key):
            return _build_error(501, "NotImplemented")
        if "uploads" in query or "uploadId" in query:
            return self._upload(key, query, body)
        if self.command == "GET":
            return self._get(key) if key else self._list(query)
        if server.dialect.limits_changes:
            if key in server.just_changed:
                server.just_changed.remove(key)
                return _build_error(429, "SlowDown")
            server.just_changed.add(key)
        if self.command == "PUT":
            return self._put(key, body)
        if server.objects.pop(key, None) is None and server.dialect.refuses_missing_delete:
            return _build_error(404, "NoSuchKey")
        return 204, b""

    def _get(self, key: str) -> tuple[int, bytes]:
        data = self.server.objects.get(key)
        if data is None:
            return _build_error(404, "NoSuchKey")
        if "Range" not in self.headers:
            return 200, data
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        return (206, data[first : last + 1]) if first < len(data) else _build_error(416, "InvalidRange")

    def _put(self, key: str, body: bytes) -> tuple[int, bytes]:
        dialect = self.server.dialect
        objects = self.server.objects
        if dialect.conditional_status and ("If-Match" in self.headers or "If-None-Match" in self.headers):
            return _build_error(dialect.conditional_status, "NotImplemented")
        if dialect.create_header in self.headers and key in objects:
            if dialect.create_header == "If-None-Match":
                return _build_error(412, "PreconditionFailed")
            return _build_error(409, "FileAlreadyExists")
        if dialect.lists_late and key not in objects:
            self.server.unlisted.add(key)
        objects[key] = body
        return 200, b""

    def _upload(self, key: str, query: dict[str, str], body: bytes) -> tuple[int, bytes]:
        uploads = self.server.uploads
        if "uploads" in query:
            upload_id = uuid.uuid4().hex
            uploads[upload_id] = {}
            return 200, f"<Result><UploadId>{upload_id}</UploadId></Result>".encode()
        if query["uploadId"] not in uploads:
            return _build_error(404, "NoSuchUpload")
        if self.command == "PUT":
            uploads[query["uploadId"]][int(query["partNumber"])] = body
            return 200, b""
        parts = uploads.pop(query["uploadId"])
        if self.command == "DELETE":
            return 204, b""
        self._put(key, b"".join(parts[number] for number in sorted(parts)))
        return 200, b"<Result/>"

    def _list(self, query: dict[str, str]) -> tuple[int, bytes]:
        server = self.server
        prefix = query["prefix"]
        is_v2 = server.dialect.has_list_v2 and "list-type" in query
        after = query.get("continuation-token" if is_v2 else "marker", "")
        keys = {key for key in server.objects if key.startswith(prefix) and key > after}
        entries = {}
        for key in sorted(keys - server.unlisted):
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                entries[f"{prefix}{name}/"] = f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
            else:
                data = server.objects[key]
                entries[key] = (
                    f"<Contents><Key>{key}</Key><Size>{len(data)}</Size><ETag>{_compute_etag(data)}</ETag>"
                    "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
                )
        server.unlisted -= keys
        page = list(entries)[: server.dialect.page_size]
        end = "<IsTruncated>false</IsTruncated>"
        if len(page) < len(entries):
            tag = "NextContinuationToken" if is_v2 else "NextMarker"
            end = f"<IsTruncated>true</IsTruncated><{tag}>{page[-1]}</{tag}>"
        return 200, f"<ListBucketResult>{''.join(entries[name] for name in page)}{end}</ListBucketResult>".encode()


def _compute_etag(data: bytes) -> str:
    return hashlib.md5(data).hexdigest()


def _build_error(status: int, code: str) -> tuple[int, bytes]:
    return status, f"<Error><Code>{code}</Code></Error>".encode()


@contextmanager
def serve_dialect(dialect: Dialect) -> Iterator[DialectServer]:
    """Run the server, and let this process resolve its virtual host."""
    resolve = socket.getaddrinfo

    def resolve_virtual_host(host, *arguments, **options):
        return resolve("127.0.0.1" if host == f"{BUCKET}.localhost" else host, *arguments, **options)

    with DialectServer(dialect) as server, mock.patch("socket.getaddrinfo", resolve_virtual_host):
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
