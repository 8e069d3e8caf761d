"""Shortens an automatic save to one copy of each tensor, into memory that an earlier save has allocated.

Most of an ordinary save is spent on allocating pages and on checksums. A *pooled* file overwrites a file of the save
before the last one, and leaves the checksum to the agent. It is in the framework's own format, so it is loaded as
usual.

Each process keeps a hard link to its files in a pool. One whose other links are gone is free. The process holds neither
a mapping nor a descriptor between saves, so the agent can return the memory to the job at any time.

Invariants
----------
- Only files below the directory of the running automatic save are pooled. Whatever cannot be pooled is written as
  usual.
- A file is complete when its call returns, so no later step can change it.
- A process reuses only its own files. The script may still map those that it was restored from.
"""

from __future__ import annotations

import ctypes
import functools
import io
import json
import os
import pickle
import re
import struct
import sys
import threading
import uuid
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ciuic.system.huge_pages import HUGE_PAGE_BYTES, allocate_huge_pages

from ..patching import after_fork, log, passing_errors

CHUNK_BYTES = 16 * 2**20
"""Two pinned buffers of this size carry the data from a GPU. One is filled while the other is written."""
_SAFETENSORS_TYPES = {
    **{f"torch.float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"torch.int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    "torch.bfloat16": "BF16",
    "torch.uint8": "U8",
    "torch.bool": "BOOL",
    "torch.float8_e4m3fn": "F8_E4M3",
    "torch.float8_e5m2": "F8_E5M2",
}


class PooledFile(io.BufferedWriter):
    """A file that is overwritten in place, and cut off at its position when it is closed."""

    def __init__(self, path: str | Path) -> None:
        super().__init__(io.FileIO(os.open(path, os.O_RDWR | os.O_CREAT, 0o666), "w"))
        self._allocated_bytes = os.fstat(self.fileno()).st_size

    def write_tensor(self, data: Any) -> None:
        """Write a flat tensor of bytes. A large file gets huge pages as it grows, from which later saves gain too."""
        end = self.tell() + len(data)
        if end > max(self._allocated_bytes, HUGE_PAGE_BYTES):
            end += -end % HUGE_PAGE_BYTES
            allocate_huge_pages(self.fileno(), self._allocated_bytes, end)
            self._allocated_bytes = end
        self.writelines(read_chunks(data))

    def close(self) -> None:
        try:
            if not self.closed:
                self.truncate()
        finally:
            super().close()


class _Skeleton:
    """Receives the output of `torch.save` without tensor data, and notes the gaps that are left for it."""

    def __init__(self, file: PooledFile) -> None:
        self.flush = file.flush
        self._file = file
        self._key = -1
        self.gaps: dict[int, tuple[int, int]] = {}
        """The offset and the size for each storage. Their order in the file differs between versions of PyTorch."""

    def write(self, data: bytes) -> int:
        if name := re.fullmatch(rb"archive/data/(\d+)", data):
            self._key = int(name[1])
        return self._file.write(data)

    def seek(self, size_bytes: int, whence: int) -> None:
        self.gaps[self._key] = self._file.tell(), size_bytes
        self._file.seek(size_bytes, whence)


class _StorageFinder(pickle.Pickler):
    """Finds the storages of an object in the order in which `torch.save` numbers them."""

    def __init__(self, protocol: int) -> None:
        super().__init__(io.BytesIO(), protocol)
        self.storages: dict[int, Any] = {}

    def persistent_id(self, item: Any) -> int | None:
        torch = sys.modules["torch"]
        if isinstance(item, torch.storage.TypedStorage):
            item = item._untyped_storage
        if not isinstance(item, torch.UntypedStorage):
            return None
        self.storages.setdefault(item._cdata, item)
        return 0


class PooledWriter:
    """The pooled files of this process. A framework's writer threads may use it at the same time."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._directory: Path | None = None
        self._pool = Path()
        self.has_fallen_back = False
        """Whether the last automatic save has written a file with the ordinary `torch.save`."""
        self._owner = uuid.uuid4().hex
        self._lock = threading.Lock()
        self._thread = threading.local()

    @contextmanager
    def pooling(self, directory: Path, pool: Path) -> Iterator[None]:
        """Pool the files that a block writes below `directory`. `pool` is on the same volume."""
        self._directory = directory
        self._pool = pool
        self.has_fallen_back = False
        try:
            yield
        finally:
            self._directory = None

    def is_pooled(self, path: object) -> bool:
        return self._directory is not None and isinstance(path, (str, Path)) and self._directory in Path(path).parents

    @passing_errors()
    def open(self, path: str | Path) -> PooledFile:
        """Open a pooled path for writing, with the pages of a free file whose name differed only in its numbers."""
        key = zlib.crc32(re.sub(r"\d+", "", str(path)).encode())
        pool = self._pool / f"{self._owner}-{key}"
        with self._lock, suppress(OSError):  # The agent may delete the pool at any time.
            pool.mkdir(parents=True, exist_ok=True)
            free = [file for file in pool.iterdir() if file.stat().st_nlink == 1]
            # The files of a save are written in the same order each time, so the oldest has the right size.
            file = min(free, key=lambda file: file.stat().st_mtime_ns, default=pool / uuid.uuid4().hex)
            file.touch()
            os.link(file, path)
        return PooledFile(path)

    @passing_errors()
    def refuse_nested_save(self) -> None:
        """End the pooled save of an object that calls `torch.save` while it is pickled.

        That call would lack its data.
        """
        if getattr(self._thread, "is_pickling", False):
            raise pickle.PicklingError("an object calls torch.save while it is saved")

    @passing_errors()
    def save_object(self, save: Callable[..., None], content: object, target: Any, protocol: int) -> bool:
        """Do the work of `torch.save`, or return False if the caller must. `target` is a path or an open file."""
        if self._directory is None:
            return False
        if self.is_pooled(target):
            with self.open(target) as file:
                return self.save_object(save, content, file, protocol)
        stream = target if isinstance(target, PooledFile) else getattr(target, "raw", None)  # DCP wraps its streams.
        if not isinstance(stream, PooledFile):
            return False
        start = stream.tell()
        self._thread.is_pickling = True
        try:
            self._write_object(save, content, stream, protocol)
        except Exception as error:  # noqa: BLE001 - the ordinary save raises it again if it is a real one
            _log_once(f"an automatic save takes longer, because a file cannot be pooled: {type(error).__name__}")
            self.has_fallen_back = True
            stream.seek(start)
            return False
        finally:
            self._thread.is_pickling = False
        return True

    def _write_object(self, save: Callable[..., None], content: object, file: PooledFile, protocol: int) -> None:
        torch: Any = sys.modules["torch"]
        finder = _StorageFinder(protocol)
        skeleton = _Skeleton(file)
        finder.dump(content)
        storages = {key: storage for key, storage in enumerate(finder.storages.values()) if storage.nbytes()}
        with torch.serialization.skip_data():
            save(content, skeleton, pickle_protocol=protocol)
        sizes = {key: size_bytes for key, (_, size_bytes) in skeleton.gaps.items()}
        if sizes != {key: storage.nbytes() for key, storage in storages.items()}:
            raise ValueError("the tensors do not fit the gaps")
        end = file.tell()
        for key, (offset, _) in skeleton.gaps.items():
            storage = storages[key]
            file.seek(offset)
            file.write_tensor(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage))
        file.seek(end)

    @passing_errors()
    def save_tensors(self, tensors: Mapping[str, Any], path: Any, metadata: Mapping[str, str] | None) -> bool:
        """Do the work of `safetensors.torch.save_file`, or return False if the caller must."""
        if not self.is_pooled(path) or not all(map(_is_plain, tensors.values())):
            return False
        # Wider types come first, so that every tensor is aligned.
        ordered = sorted(tensors.items(), key=lambda item: -item[1].element_size())
        header: dict[str, Any] = {"__metadata__": metadata} if metadata else {}
        end = 0
        for name, tensor in ordered:
            start = end
            end = end + tensor.numel() * tensor.element_size()
            kind = _SAFETENSORS_TYPES[str(tensor.dtype)]
            header[name] = {"dtype": kind, "shape": list(tensor.shape), "data_offsets": [start, end]}
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)
        with self.open(path) as file:
            file.write(struct.pack("<Q", len(text)) + text)
            for _, tensor in ordered:
                if tensor.numel():
                    flat = tensor.detach().as_strided([tensor.numel()], [1])
                    file.write_tensor(flat.view(sys.modules["torch"].uint8))
        return True


def _is_plain(tensor: Any) -> bool:
    torch = sys.modules["torch"]
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout is not torch.strided:
        return False
    return str(tensor.dtype) in _SAFETENSORS_TYPES and tensor.device.type != "meta" and bool(tensor.is_contiguous())


def read_chunks(data: Any) -> Iterator[memoryview]:
    """Yield a flat tensor of bytes in host memory. Each chunk is valid until the next one is requested.

    Like `Tensor.cpu`, this follows the work on the current stream.
    """
    if not data.is_cuda:
        for chunk in data.split(CHUNK_BYTES):
            on_host = chunk.cpu()  # The view does not keep this copy alive.
            yield _view_bytes(on_host)
        return
    torch: Any = sys.modules["torch"]
    stream = torch.cuda.current_stream(data.device)
    previous = None
    buffers = torch.empty(2, CHUNK_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)  # PyTorch caches them.
    for number, chunk in enumerate(data.split(CHUNK_BYTES)):
        current = buffers[number % 2, : len(chunk)].copy_(chunk, non_blocking=True)
        if previous is not None:
            yield _view_bytes(previous)
        stream.synchronize()
        previous = current
    yield _view_bytes(previous)


def _view_bytes(data: Any) -> memoryview:
    # `Tensor.numpy` would forbid resizing the storage for good, which FSDP and offloading do.
    return memoryview((ctypes.c_char * len(data)).from_address(data.data_ptr()))


_log_once = functools.cache(log)
pooled_writer = PooledWriter()
after_fork(pooled_writer.reset)
