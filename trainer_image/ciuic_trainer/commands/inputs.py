"""Fetches the pretrained model's files and the tokenizer for offline commands, which access S3 directly."""

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path

from ciuic_api.training.model import Model
from ciuic_store.backends.factory import open_store
from ciuic_store.data_requests import RUN_SCHEME, ObjectRange
from ciuic_store.run_options import locate_url
from ciuic_trainer.model.weight_files import LocalWeightFiles, WeightFiles, list_weight_files
from ciuic_trainer.pretrained import hub
from ciuic_trainer.pretrained.folders import LocalFolder, ReadableFolder
from ciuic_trainer.pretrained.model_files import compute_revision, copy_model_files


class StoreFolder:
    def __init__(self, options: argparse.Namespace, url: str) -> None:
        config = locate_url(options, url)
        self._store, self._prefix = open_store(config), f"{config.prefix}/"

    def list_files(self) -> list[str]:
        return [entry.key.removeprefix(self._prefix) for entry in self._store.list(self._prefix)]

    def read(self, names: Sequence[str]) -> list[bytes]:
        return [self._store.get(self._prefix + name)[0] for name in names]


class StoreWeightFiles:
    def __init__(self, options: argparse.Namespace, url: str, names: list[str]) -> None:
        self.name, self.names = url, names
        config = locate_url(options, url)
        self._store, self._prefix = open_store(config), config.prefix

    def read(self, pieces: Sequence[ObjectRange]) -> Iterator[memoryview]:
        parts = [(f"{self._prefix}/{piece.file}", range(piece.start, piece.end)) for piece in pieces]
        return (memoryview(bytearray(data)) for data in self._store.read_ranges(parts, lambda: True))


def open_source_weights(options: argparse.Namespace, name: str, directory: Path) -> WeightFiles:
    """Open the weights of the pretrained model whose small files are in `directory`. Raises ConfigurationError."""
    names = list_weight_files(directory)
    if hub.is_model_id(name):
        return LocalWeightFiles(name, hub.download_weights(name, directory.name, names, lambda: None))
    return StoreWeightFiles(options, name, names) if name.startswith("s3://") else LocalWeightFiles(name, Path(name))


def open_input(options: argparse.Namespace, path: str) -> ReadableFolder:
    if path.startswith(RUN_SCHEME):
        return StoreFolder(options, f"{options.run.rstrip('/')}/{path.removeprefix(RUN_SCHEME)}")
    return StoreFolder(options, path) if path.startswith("s3://") else LocalFolder(Path(path))


def fetch_pretrained(
    options: argparse.Namespace, model: Model, saved_revision: str | None, scratch: Path
) -> tuple[Path, str] | tuple[None, None]:
    """Return a directory with the pretrained model's small files, and its revision. Raises ConfigurationError."""
    name = model.pretrained
    if name is None:
        return None, None
    if hub.is_model_id(name):
        directory = hub.download_model_files(name, saved_revision or model.revision, lambda: None)
        return directory, directory.name
    directory = copy_model_files(open_input(options, name), scratch / "pretrained")
    return directory, compute_revision(name, directory, saved_revision)
