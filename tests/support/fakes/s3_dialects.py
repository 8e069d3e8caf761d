"""An in-memory S3 server for small objects. The bucket name selects how it treats conditional writes."""

import hashlib
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit


class Dialect(NamedTuple):
    create_header: str = ""
    """The header that prevents overwriting an object, if any."""
    conditional_status: int = 0
    """The status with which If-None-Match and If-Match are rejected, if they are."""


DIALECTS = {
    "refuses": Dialect(conditional_status=501),
    "ignores": Dialect(),
    "bare-etag": Dialect("If-None-Match"),
    "oss": Dialect("x-oss-forbid-overwrite", conditional_status=400),
    "cos": Dialect("x-cos-forbid-overwrite"),
}


class _Server(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.buckets: dict[str, dict[str, bytes]] = {name: {} for name in DIALECTS}
        self.lock = threading.Lock()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def _respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.lock:
            status, data = self._execute(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("ETag", f'"{_compute_etag(body or data)}"')
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_DELETE = _respond

    def log_message(self, format: str, *args: object) -> None:
        pass

    def _execute(self, body: bytes) -> tuple[int, bytes]:
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path[1:]).partition("/")
        objects = self.server.buckets[bucket]
        if self.command == "PUT":
            return self._put(bucket, key, body)
        if self.command == "DELETE":
            objects.pop(key, None)
            return 204, b""
        if not key:
            return _list_objects(objects, dict(parse_qsl(url.query, keep_blank_values=True)))
        if key not in objects:
            return _build_error(404, "NoSuchKey")
        if "Range" not in self.headers:
            return 200, objects[key]
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        return 206, objects[key][first : last + 1]

    def _put(self, bucket: str, key: str, body: bytes) -> tuple[int, bytes]:
        dialect = DIALECTS[bucket]
        objects = self.server.buckets[bucket]
        expected_etag = self.headers["If-Match"]
        if dialect.conditional_status and (expected_etag or "If-None-Match" in self.headers):
            return _build_error(dialect.conditional_status, "NotImplemented")
        if bucket == "bare-etag" and expected_etag not in (None, _compute_etag(objects.get(key, b""))):
            return _build_error(412, "PreconditionFailed")
        if dialect.create_header in self.headers and key in objects:
            if dialect.create_header == "If-None-Match":
                return _build_error(412, "PreconditionFailed")
            return _build_error(409, "FileAlreadyExists")
        objects[key] = body
        return 200, b""


def _list_objects(objects: dict[str, bytes], query: dict[str, str]) -> tuple[int, bytes]:
    if "uploads" in query:
        return _build_error(501, "NotImplemented")
    prefix = query["prefix"]
    keys = sorted(key for key in objects if key.startswith(prefix))
    if "delimiter" in query:
        directories = sorted({key.removeprefix(prefix).partition("/")[0] for key in keys})
        entries = [f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>" for name in directories]
    else:
        entries = [
            f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size><ETag>{_compute_etag(objects[key])}</ETag>"
            "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys
        ]
    return 200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()


def _compute_etag(data: bytes) -> str:
    return hashlib.md5(data).hexdigest()


def _build_error(status: int, code: str) -> tuple[int, bytes]:
    return status, f"<Error><Code>{code}</Code></Error>".encode()


@contextmanager
def serve_dialects() -> Iterator[str]:
    """Run the server and yield its endpoint."""
    with _Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
