"""Opens token datasets from a directory in the pod, or from S3 through the node's disk cache."""

import os
import tempfile
import threading
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import numpy as np

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.model import Model
from ciuic_api.wire.agent_config import CACHE_ENV
from ciuic_store.backends.base import PART_BYTES, StoreError
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.storage import S3_SCHEME, RemoteFolder, open_remote_folder

from .cache import RESERVATION_SECONDS, RemoteShard, ShardCache
from .dataset import DTYPE, MANIFEST, Manifest, Split, TokenFiles, Tokens, TokenShard, parse_manifest, read_manifest

FIELD = "training.data.path"


def require_compatible_sources(sources: Sequence[TokenFiles], model: Model) -> None:
    """Raise ConfigurationError unless all sources share a tokenizer that fits the model's vocabulary."""
    first = sources[0]
    vocabulary_size = model.dimensions().vocabulary_size
    for files in sources:
        if model.pretrained is not None:
            # A published tokenizer can have more tokens than its model, such as the image token of Gemma 3.
            highest = files.manifest.highest_token or files.manifest.vocabulary_size - 1
            if highest >= vocabulary_size:
                raise ConfigurationError(
                    f"{FIELD}: {files.name} has token IDs up to {highest}, but {model.pretrained} has only"
                    f" {vocabulary_size} tokens; use the model's tokenizer, and remove tokens that the model lacks"
                )
        elif files.manifest.vocabulary_size > vocabulary_size:
            raise ConfigurationError(
                f"the vocab_size of training.model is {vocabulary_size}, but the tokens of {files.name} need"
                f" {files.manifest.vocabulary_size}; raise it"
            )
        if files.manifest.tokenizer_crc32 != first.manifest.tokenizer_crc32:
            raise ConfigurationError(
                f"training.data.sources: {files.name} uses a different tokenizer than {first.name}; recreate it"
                " with `ciuic-tokenize --tokenizer`"
            )
        if files.manifest.end_token != first.manifest.end_token:
            raise ConfigurationError(
                f"training.data.sources: {files.name} uses a different end-of-document token than {first.name};"
                " recreate it with the same `--end-token`"
            )


def compute_data_digest(sources: Sequence[TokenFiles]) -> str:
    """Return a fingerprint of all data sources, which checkpoints store to detect changed data on restore."""
    return " ".join(files.manifest.digest() for files in sources)


def open_dataset(path: str, env: RankEnv) -> TokenFiles | None:
    """Open a tokenized dataset, or return None if `path` has no manifest. Raises ConfigurationError."""
    if not path.startswith(S3_SCHEME):
        if not os.path.exists(Path(path, MANIFEST)):  # noqa: PTH110 - never raises
            return None
        return LocalFiles(Path(path))
    folder = open_remote_folder(path, env, FIELD)
    content = folder.read_optional(MANIFEST)
    if not content:
        return None
    cache = ShardCache(Path(os.environ.get(CACHE_ENV) or tempfile.gettempdir(), "ciuic-tokens"), env.cache_bytes)
    return RemoteFiles(folder, parse_manifest(content, f"{folder.url}/{MANIFEST}"), cache)


class LocalFiles:
    """Reads token shards from a local directory.

    File sizes are checked at startup. Checksums are verified on first use, so that startup does not read the whole
    dataset.
    """

    def __init__(self, directory: Path, name: str | None = None) -> None:
        self.name = name or str(directory)
        self.manifest = read_manifest(directory)
        self._directory = directory
        self._expected: dict[Split, tuple[str, ...]] = {}
        self._tokens: dict[str, Tokens] = {}
        """Only the shards in use stay mapped, because each mapping holds an open file."""
        self._verified: set[str] = set()
        for shard in self.manifest.all_files():
            _require_size(directory / shard.file, shard)

    def tokens(self, shard: TokenShard) -> Tokens:
        if shard.file not in self._tokens:
            path = self._directory / shard.file
            if shard.file in self._verified:
                self._tokens[shard.file] = _map_shard(path)
            else:
                self._tokens[shard.file] = _map_and_verify(path, shard)
                self._verified.add(shard.file)
        return self._tokens[shard.file]

    def prefetch(self, split: Split, shards: Sequence[TokenShard]) -> None:
        files = tuple(shard.file for shard in shards)
        if files != self._expected.get(split):
            self._expected[split] = files
            self._tokens = _drop_unneeded(self._tokens, self._expected)


class RemoteFiles:
    """Reads token shards from S3. A background thread downloads the announced ones into the cache."""

    def __init__(self, folder: RemoteFolder, manifest: Manifest, cache: ShardCache) -> None:
        self.name = folder.url
        self.manifest = manifest
        self._folder = folder
        self._cache = cache
        self._shards = {shard.file: self._locate(shard) for shard in manifest.all_files()}
        self._expected: dict[Split, tuple[str, ...]] = {}
        """This is replaced as a whole, because the thread reads it."""
        self._tokens: dict[str, Tokens] = {}
        self._expectation_changed = threading.Event()
        threading.Thread(target=self._prefetch_forever, name="token prefetch", daemon=True).start()

    def tokens(self, shard: TokenShard) -> Tokens:
        if shard.file not in self._tokens:
            try:
                with self._folder.wait_for(partial(self._cache.open, self._shards[shard.file])) as file:
                    self._tokens[shard.file] = _map_shard(file)
            except OSError as error:
                raise ResourceError(
                    f"spec.cache cannot be used: {error}; check the permissions of the volume"
                ) from error
        return self._tokens[shard.file]

    def prefetch(self, split: Split, shards: Sequence[TokenShard]) -> None:
        files = tuple(shard.file for shard in shards)
        if files != self._expected.get(split):
            self._expected = self._expected | {split: files}
            self._tokens = _drop_unneeded(self._tokens, self._expected)
            self._expectation_changed.set()

    def _locate(self, shard: TokenShard) -> RemoteShard:
        key = self._folder.prefix + shard.file
        size_bytes = 4 * shard.tokens

        def download() -> Iterator[bytes]:
            starts = range(0, size_bytes, PART_BYTES)
            parts = [(key, range(start, min(start + PART_BYTES, size_bytes))) for start in starts]
            return self._folder.store.read_ranges(parts, lambda: True)

        return RemoteShard(f"{self.name}/{shard.file}", size_bytes, shard.crc32, download)

    def _prefetch_forever(self) -> None:
        while True:
            self._expectation_changed.clear()
            shards = [self._shards[file] for files in self._expected.values() for file in files]
            self._cache.reserve(shards)
            with suppress(StoreError, OSError):  # `tokens` reports the error if it lasts until the shard is read.
                if self._cache.prefetch_next(shards):
                    continue
            self._expectation_changed.wait(RESERVATION_SECONDS / 6)


def _drop_unneeded(tokens: dict[str, Tokens], expected: Mapping[Split, tuple[str, ...]]) -> dict[str, Tokens]:
    needed = {file for files in expected.values() for file in files}
    return {file: array for file, array in tokens.items() if file in needed}


def _require_size(path: Path, shard: TokenShard) -> None:
    try:
        size_bytes = path.stat().st_size
    except OSError as error:
        raise ConfigurationError(f"training.data.path: {path} cannot be read: {error}") from error
    if size_bytes != 4 * shard.tokens:
        raise _mismatch_error(path, f"{size_bytes} bytes, expected {4 * shard.tokens}")


def _map_shard(file: Path | BinaryIO) -> Tokens:
    """Memory-map a shard as a plain ndarray, which is ten times faster to slice than np.memmap."""
    return np.asarray(np.memmap(file, dtype=DTYPE, mode="r"))


def _map_and_verify(path: Path, shard: TokenShard) -> Tokens:
    try:
        tokens = _map_shard(path)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"training.data.path: {path} cannot be read: {error}") from error
    if (checksum := zlib.crc32(tokens.data)) != shard.crc32:
        raise _mismatch_error(path, f"checksum {checksum:08x}, expected {shard.crc32:08x}")
    return tokens


def _mismatch_error(path: Path, detail: str) -> ConfigurationError:
    return ConfigurationError(
        f"training.data.path: {path} does not match its manifest ({detail}); recreate the dataset with `ciuic-tokenize`"
    )
