"""Reads pretrained safetensors files from a directory in the pod, or from S3 through the agent.

From S3, each rank requests only the byte ranges of its partitions, in batches, so the job downloads the model once in total.
"""

import json
import mmap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.storage import data_requests
from ciuic_trainer.storage.data_requests import DataFile, ObjectRange
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.data import remote_files

FIELD = "training.model.pretrained"
CONFIG, INDEX, SINGLE_FILE = "config.json", "model.safetensors.index.json", "model.safetensors"
LENGTH_BYTES = 8
"""A safetensors file starts with its header length, encoded in this many bytes."""
BATCH_BYTES = 32 * 1024**2
PREFETCH_BATCHES = 2
"""At most this many batches of weights are downloading or waiting on disk at a time."""


class WeightFiles(Protocol):
    name: str
    config: Path
    """The local path of the model's config.json, or of the directory that contains it."""

    def names(self) -> Sequence[str]: ...

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        """Yield the content of each requested byte range, in order."""


def open_weights(path: str | None, env: RankEnv) -> WeightFiles | None:
    if path is None:
        return None
    if not path.startswith(remote_files.S3):
        return LocalWeightFiles(Path(path))
    return RemoteWeightFiles(
        path.rstrip("/"), remote_files.require_download_dir(env, FIELD, path), f"weights-{env.local_rank}"
    )


class LocalWeightFiles:
    def __init__(self, directory: Path) -> None:
        self.name = str(directory)
        self.config = directory
        self._directory = directory
        self._mapped: dict[str, memoryview] = {}

    def names(self) -> Sequence[str]:
        return sorted(file.name for file in self._directory.glob("*.safetensors"))

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        for piece in pieces:
            if piece.file not in self._mapped:
                with (self._directory / piece.file).open("rb") as opened:  # PyTorch needs a writable buffer.
                    self._mapped[piece.file] = memoryview(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY))
            yield self._mapped[piece.file][piece.start : piece.end]


class RemoteWeightFiles:
    def __init__(self, url: str, directory: Path, requester: str) -> None:
        self.name = url
        self._directory = directory
        self._requester = requester
        self._batches = 0
        self.config = self._download_file(CONFIG)

    def names(self) -> Sequence[str]:
        """Return the safetensors file names from the model's index, or the single default file if there is no index."""
        index = DataFile(name=f"{self._requester}-{INDEX}", url=f"{self.name}/{INDEX}", optional=True)
        data_requests.request_files(self._directory, self._requester, [index])
        text = remote_files.wait_for_download(self._directory, index.name, FIELD).read_bytes()
        return sorted(set(json.loads(text)["weight_map"].values())) if text else [SINGLE_FILE]

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        batches = []
        for batch in _batches(pieces):
            self._batches += 1
            batches.append(DataFile(name=f"{self._requester}-{self._batches}", url=self.name, pieces=tuple(batch)))
        for number, file in enumerate(batches):
            data_requests.request_files(self._directory, self._requester, batches[number : number + PREFETCH_BATCHES])
            data = memoryview(bytearray(remote_files.wait_for_download(self._directory, file.name, FIELD).read_bytes()))
            for piece in file.pieces:
                yield data[: piece.size_bytes]
                data = data[piece.size_bytes :]
        data_requests.request_files(self._directory, self._requester, ())

    def _download_file(self, name: str) -> Path:
        """Download a small file completely, keep it on disk and return its path."""
        file = DataFile(name=f"{self._requester}-{name}", url=f"{self.name}/{name}")
        data_requests.request_files(self._directory, file.name, [file])
        return remote_files.wait_for_download(self._directory, file.name, FIELD)


def _batches(pieces: Sequence[ObjectRange]) -> Iterator[list[ObjectRange]]:
    batch: list[ObjectRange] = []
    size_bytes = 0
    for piece in pieces:
        if batch and size_bytes + piece.size_bytes > BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
        batch.append(piece)
        size_bytes += piece.size_bytes
    if batch:
        yield batch


def read_headers(files: WeightFiles) -> Iterator[tuple[str, int, dict[str, Any]]]:
    """Yield the name, data offset in bytes and parsed header of each safetensors file."""
    names = files.names()
    if not names:
        raise ConfigurationError(f"{FIELD}: {files.name} holds no safetensors files; mount the model directory there")
    lengths = [
        int.from_bytes(data, "little") for data in files.read([ObjectRange(name, 0, LENGTH_BYTES) for name in names])
    ]
    ends = [LENGTH_BYTES + length for length in lengths]
    texts = files.read([ObjectRange(name, LENGTH_BYTES, end) for name, end in zip(names, ends, strict=True)])
    for name, end, text in zip(names, ends, texts, strict=True):
        yield name, end, json.loads(bytes(text))
