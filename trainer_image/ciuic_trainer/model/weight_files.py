"""Reads pretrained safetensors files from a directory in the pod, or from S3.

From S3, each rank requests only the byte ranges of its partitions, in batches, so the job downloads the model once in
total.
"""

import json
import mmap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from ciuic_trainer.errors import LFS_POINTER, ConfigurationError, LfsPointerError, MissingInputError
from ciuic_trainer.storage import ObjectRange, RemoteFolder

FIELD = "training.model.pretrained"
CONFIG = "config.json"
INDEX = "model.safetensors.index.json"
SINGLE_FILE = "model.safetensors"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_FILE = "adapter_model.safetensors"
LENGTH_BYTES = 8
"""A safetensors file starts with its header length, encoded in this many bytes."""
MAX_HEADER_BYTES = 100_000_000
"""This is the limit of the safetensors format."""
BATCH_BYTES = 32 * 1024**2


class WeightFiles(Protocol):
    name: str
    names: list[str]
    """The names of the safetensors files."""

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        """Yield the content of each requested byte range, in order.

        In a job, all ranks must call this together and consume the whole result, even those that need no range.
        """


def list_weight_files(directory: Path) -> list[str]:
    """Return the safetensors file names from the index in a model directory, or the default name if there is no
    index."""
    if not (directory / INDEX).exists():
        return [SINGLE_FILE]
    try:
        return sorted(set(json.loads((directory / INDEX).read_bytes())["weight_map"].values()))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigurationError(f"{FIELD}: {INDEX} is malformed ({error!r}); copy the model again") from error


class LocalWeightFiles:
    def __init__(self, name: str, directory: Path, names: list[str] | None = None) -> None:
        self.name = name
        self.names = list_weight_files(directory) if names is None else names
        self._directory = directory
        self._mapped: dict[str, memoryview] = {}
        if missing := [file for file in self.names if not (directory / file).is_file()]:
            raise MissingInputError(
                f"{FIELD}: {name} has no {missing[0]}; use a complete copy of the model with safetensors weights. To"
                " convert .bin weights, load the model with transformers and call save_pretrained"
            )

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        for piece in pieces:
            if piece.file not in self._mapped:
                if not (self._directory / piece.file).stat().st_size:  # An empty file cannot be mapped.
                    raise _explain_truncation(self, piece.file)
                with (self._directory / piece.file).open("rb") as opened:  # PyTorch needs a writable buffer.
                    self._mapped[piece.file] = memoryview(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY))
            yield self._mapped[piece.file][piece.start : piece.end]


class RemoteWeightFiles:
    def __init__(self, folder: RemoteFolder, names: list[str]) -> None:
        self.name = folder.url
        self.names = names
        self._folder = folder

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        for batch in split_batches(pieces, BATCH_BYTES):
            for content in self._folder.read_ranges(batch):
                yield memoryview(bytearray(content))


def split_batches(pieces: Sequence[ObjectRange], limit_bytes: int) -> Iterator[list[ObjectRange]]:
    batch: list[ObjectRange] = []
    size_bytes = 0
    for piece in pieces:
        if batch and size_bytes + piece.size_bytes > limit_bytes:
            yield batch
            batch = []
            size_bytes = 0
        batch.append(piece)
        size_bytes += piece.size_bytes
    if batch:
        yield batch


def read_headers(files: WeightFiles) -> Iterator[tuple[str, int, dict[str, Any]]]:
    """Yield the name, data offset in bytes and parsed header of each safetensors file."""
    names = files.names
    starts = [bytes(data) for data in files.read([ObjectRange(name, 0, LENGTH_BYTES) for name in names])]
    for name, start in zip(names, starts, strict=True):
        if start == LFS_POINTER[:LENGTH_BYTES]:
            raise LfsPointerError(f"{FIELD}: {files.name}/{name}")
    ends = [LENGTH_BYTES + int.from_bytes(start, "little") for start in starts]
    for name, end in zip(names, ends, strict=True):
        if end > MAX_HEADER_BYTES:
            raise _explain_truncation(files, name)
    texts = files.read([ObjectRange(name, LENGTH_BYTES, end) for name, end in zip(names, ends, strict=True)])
    for name, end, text in zip(names, ends, texts, strict=True):
        try:
            header = dict(json.loads(bytes(text)))
        except (ValueError, TypeError) as error:
            raise _explain_truncation(files, name) from error
        yield name, end, header


def require_complete_files(files: WeightFiles) -> None:
    """Raise ConfigurationError unless each file has a header, and the last byte that its header announces."""
    last_bytes = []
    for name, start, header in read_headers(files):
        header.pop("__metadata__", None)
        end = start + max((entry["data_offsets"][1] for entry in header.values()), default=0)
        last_bytes.append(ObjectRange(name, end - 1, end))
    for piece, content in zip(last_bytes, list(files.read(last_bytes)), strict=True):
        if not content:
            raise _explain_truncation(files, piece.file)


def _explain_truncation(files: WeightFiles, name: str) -> ConfigurationError:
    return ConfigurationError(f"{FIELD}: {name} in {files.name} is truncated or damaged; copy or download it again")
