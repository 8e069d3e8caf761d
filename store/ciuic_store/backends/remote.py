"""Serves a store over a byte stream, so that a client outside the cluster can use a volume or a private bucket.

The kubectl plugin creates a pod whose main process is `wait`, starts `serve` in it or in a pod of the job with exec,
and talks to its standard input and output. Each message is a 4-byte length followed by MessagePack. A request is a
method name with its arguments, and a response is an error name (or None) with a value. One request is answered at a
time.

The pod must not outlive its client, which may be killed or lose its network. The client therefore sends a request at
least every KEEPALIVE_SECONDS, and `wait` exits when there has been none for IDLE_SECONDS.
"""

import builtins
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Protocol, TypeVar

import msgspec

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends import base
from ciuic_store.backends.base import IncompleteUpload, ObjectInfo, Store, StoreError, StoreUnreachableError
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import list_blocks

KEEPALIVE_SECONDS = 20.0
IDLE_SECONDS = 120.0
ACTIVITY_FILE = Path("/tmp/last-request")
CHUNK_BYTES = 1024**2
BATCH_OBJECTS = 32
LENGTH_BYTES = 4
MAX_MESSAGE_BYTES = 1024**3
ERRORS = {
    name: value for name, value in vars(base).items() if isinstance(value, type) and issubclass(value, StoreError)
}
FORWARDED_METHODS = ("get", "list", "list_directories", "delete", "list_incomplete_uploads")
Result = TypeVar("Result")


class Stream(Protocol):
    """A connection to `serve`. Its methods raise StoreUnreachableError if it is broken."""

    def read(self, size_bytes: int, /) -> bytes:
        """Return exactly this many bytes."""

    def write(self, data: bytes, /) -> object: ...

    def close(self) -> None: ...


def _encode_message(value: object) -> bytes:
    body = msgspec.msgpack.encode(value)
    return len(body).to_bytes(LENGTH_BYTES) + body


class RemoteStore(Store):
    """Connects on the first request, and again after a connection has broken."""

    def __init__(self, connect: Callable[[], Stream], root_uri: str) -> None:
        """`root_uri` is `s3://BUCKET` or `pvc://CLAIM`."""
        super().__init__(concurrency=2)
        self.location = self._root_uri = root_uri
        self._connect = connect
        self._stream: Stream | None = None
        self._lock = threading.RLock()
        self._closed = threading.Event()
        threading.Thread(target=self._keep_alive, name="store-keepalive", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._disconnect()

    def get_uri(self, key: str) -> str:
        return f"{self._root_uri}/{key}"

    def get(self, key: str) -> tuple[bytes, str]:
        return self._call(tuple[bytes, str], "get", key)

    def get_all(self, keys: Sequence[str]) -> Generator[bytes]:
        for start in range(0, len(keys), BATCH_OBJECTS):
            yield from self._call(builtins.list[bytes], "get_all", keys[start : start + BATCH_OBJECTS])

    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        self._call(object, "put", key, data, new)

    def list(self, prefix: str) -> builtins.list[ObjectInfo]:
        return self._call(builtins.list[ObjectInfo], "list", prefix)

    def list_directories(self, prefix: str) -> tuple[str, ...]:
        return self._call(tuple[str, ...], "list_directories", prefix)

    def delete(self, key: str) -> None:
        self._call(object, "delete", key)

    def list_incomplete_uploads(self, prefix: str) -> tuple[IncompleteUpload, ...]:
        return self._call(tuple[IncompleteUpload, ...], "list_incomplete_uploads", prefix)

    def abort(self, upload: IncompleteUpload) -> None:
        self._call(object, "abort", upload)

    def _upload(self, key: str, body: RangeReader) -> None:
        with self._lock:  # The server has one spool file.
            for block in list_blocks(body.size_bytes, CHUNK_BYTES):
                self._call(object, "spool", block.start, body.read_range(block))
            self._call(object, "upload", key, body.size_bytes)

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        return self._call(bytes, "read_range", key, part.start, part.stop)

    def _call(self, result_type: type[Result], method: str, *arguments: object) -> Result:
        with self._lock:
            if self._closed.is_set():
                raise StoreError(f"the connection to {self.location} is closed")
            stream = self._stream = self._stream or self._connect()
            try:
                stream.write(_encode_message((method, arguments)))
                size_bytes = int.from_bytes(stream.read(LENGTH_BYTES))
                if size_bytes > MAX_MESSAGE_BYTES:
                    raise StoreError(f"{self.location} returned more than {MAX_MESSAGE_BYTES:,} bytes at once")
                response = stream.read(size_bytes)
            except BaseException:
                self._disconnect()  # The rest of this response would be taken for the next one.
                raise
        try:
            error, value = msgspec.msgpack.decode(response, type=tuple[str | None, Any])
            if error is not None:
                raise ERRORS.get(error, StoreError)(str(value))
            return msgspec.convert(value, result_type)
        except msgspec.DecodeError as invalid:
            raise StoreUnreachableError(f"the response for {self.location} is invalid: {invalid}") from invalid

    def _disconnect(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            stream.close()

    def _keep_alive(self) -> None:
        while not self._closed.wait(KEEPALIVE_SECONDS):
            with self._lock, suppress(StoreError):
                if self._stream is not None:
                    self._call(object, "ping")


def serve(
    open_store: Callable[[], Store], requests: IO[bytes], responses: IO[bytes], on_request: Callable[[], None]
) -> None:
    """Answer requests until their stream ends."""
    store: Store | None = None
    with tempfile.TemporaryFile() as spool:
        while header := requests.read(LENGTH_BYTES):
            method, arguments = msgspec.msgpack.decode(requests.read(int.from_bytes(header)))
            on_request()
            response: tuple[str | None, object]
            try:
                store = store or open_store()
                response = None, _answer(store, spool, method, arguments)
            except (StoreError, OSError) as error:
                response = type(error).__name__, str(error)
            responses.write(_encode_message(response))
            responses.flush()


def _answer(store: Store, spool: IO[bytes], method: str, arguments: Sequence[Any]) -> object:
    match method, *arguments:
        case name, key if name in FORWARDED_METHODS:
            return getattr(store, name)(key)
        case "get_all", keys:
            return tuple(store.get_all(keys))
        case "put", key, data, new:
            store.put(key, data, new=new)
        case "abort", upload:
            store.abort(msgspec.convert(upload, IncompleteUpload))
        case "read_range", key, start, stop:
            return b"".join(store.read_ranges([(key, range(start, stop))], lambda: True))
        case "spool", offset, chunk:
            spool.seek(offset)
            spool.write(chunk)
        case "upload", key, size_bytes:
            spool.truncate(size_bytes)
            store.upload(key, spool)
        case ("ping",):
            pass
        case _:
            raise StoreError(
                f"the agent image does not support the request {method}; use the plugin of the same version"
            )
    return None


def wait_until_idle() -> None:
    ACTIVITY_FILE.touch()
    while (idle_seconds := time.time() - ACTIVITY_FILE.stat().st_mtime) < IDLE_SECONDS:
        time.sleep(IDLE_SECONDS - idle_seconds)


def _record_request() -> None:
    with suppress(OSError):  # A pod of the job has no such file, and must not get one.
        os.utime(ACTIVITY_FILE)


def print_owner(run: Path) -> None:
    """Print `UID:GID` of a run's directory if it exists and this process cannot write to it."""
    with suppress(OSError):
        if not os.access(run, os.W_OK):
            status = run.stat()
            print(f"{status.st_uid}:{status.st_gid}")


def yield_to_training() -> None:
    """Give this process the lowest priority, and make it the first that the kernel kills if its pod runs out of
    memory."""
    os.nice(19)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def main(arguments: Sequence[str]) -> None:
    """Run `wait`, or `owner CONFIG` or `serve CONFIG` with a StoreConfig as JSON."""
    if arguments[0] == "wait":
        wait_until_idle()
        return
    config = msgspec.json.decode(arguments[1], type=StoreConfig)
    if arguments[0] == "owner":
        print_owner(Path(config.directory or "", config.prefix))
        return
    yield_to_training()
    from ciuic_store.backends.factory import open_store  # Importing boto3 is slow, and the client does not need it.

    serve(lambda: open_store(config), sys.stdin.buffer, sys.stdout.buffer, _record_request)


if __name__ == "__main__":
    main(sys.argv[1:])
