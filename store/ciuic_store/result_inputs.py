"""Gives a later job all results of an earlier one, or refuses to give it any.

`ciuic_store.results` makes no plain copy of some stored files, because of their content, count or size, and names them
in its listing. They are read from the run's chunks instead. The listing is not trusted: it can only select files of the
run that it belongs to.
"""

import posixpath
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import msgspec

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import (
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreAuthenticationError,
    StoreRejectedError,
    call_with_retries,
)
from ciuic_store.backends.s3 import S3Store
from ciuic_store.locations import Block
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, list_blocks
from ciuic_store.omissions import Cause, Omission, describe_omission
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.layout import RESULTS_DIRECTORY, RESULTS_LISTING, RESULTS_RECORD
from ciuic_store.selection import ExportError
from ciuic_store.snapshots import checksum
from ciuic_store.versions import VersionFile, merge_parts, open_newest_version

MAX_INDEXED_FILES = 500_000
"""The indexes of all pods must fit into the memory of one."""
MAX_NAMED_FILES = 5
_WITHHELD = (Cause.CREDENTIAL, Cause.OBJECT_LIMIT, Cause.LARGE_SAVE)
_UNKNOWN_TIME = datetime.fromtimestamp(0, UTC)


class IncompleteResultsError(StoreRejectedError):
    """Some results of an earlier job cannot be read. The message names them."""


def _explain_loss(uri: str, omission: Omission) -> IncompleteResultsError:
    return IncompleteResultsError(f"the results in {uri} lack {describe_omission(omission, MAX_NAMED_FILES)}")


class _Listing(msgspec.Struct, frozen=True):
    attempt: int = 0
    omitted: tuple[Omission, ...] = ()
    withheld: tuple[str, ...] | None = None
    """Earlier releases name these files only in `omitted`."""

    def list_withheld(self, start: str) -> list[str]:
        names = self.withheld
        if names is None:
            names = tuple(name for omission in self.omitted if omission.reason in _WITHHELD for name in omission.names)
        return [name for name in names if name.startswith(start)]

    def find_loss(self, start: str) -> Omission | None:
        """Return files that no reader can get, and whose names begin with `start` as far as is known."""
        for omission in self.omitted:
            if omission.reason in _WITHHELD:
                is_lost = self.withheld is None and omission.count > len(omission.names)
            else:
                is_lost = not omission.is_expected and omission.reason != Cause.CREDENTIAL_NAME
            # What a pod has not stored is named by its path in the pod.
            if is_lost and (not start or any(f"/{start}" in f"/{name}/" for name in omission.names)):
                return omission
        return None


def _decode_listing(content: bytes) -> _Listing:
    try:
        return msgspec.json.decode(content, type=_Listing)
    except (ValueError, msgspec.DecodeError):
        return _Listing()


def _list_roots(key: str) -> list[str]:
    """Return the directories above a key that are named like results. Each ends with a slash."""
    parts = key.split("/")[:-1]
    return ["/".join(parts[:end]) + "/" for end, part in enumerate(parts, 1) if part == RESULTS_DIRECTORY]


def is_withheld(store: Store, key: str) -> bool:
    """Return whether a key without an object is a withheld result, or a directory of such. Raises StoreError."""
    for root in _list_roots(key.rstrip("/")):
        with suppress(ObjectNotFoundError):
            listing = _decode_listing(call_with_retries(partial(store.get, root + RESULTS_LISTING))[0])
            name = key[len(root) :].rstrip("/")
            if any(f"{other}/".startswith(f"{name}/") for other in listing.list_withheld(name)):
                return True
    return False


def _name_files(names: Sequence[str], reason: str) -> Omission:
    return Omission(reason, len(names), tuple(names))


def resolve_link(file: VersionFile) -> str:
    """Return the name of a link's target."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(file.name), file.link))


class InputStore(S3Store):
    """A bucket in which the withheld results appear as objects. An object of the same name takes precedence.

    Listing and reading raise IncompleteResultsError if they concern results that cannot be read.
    """

    def __init__(self, config: StoreConfig, field: str) -> None:
        super().__init__(config, field)
        # A read of a run waits for the threads of its client, so it cannot use the client in whose thread it runs.
        self._connect = partial(S3Store, config, field)
        self._withheld: dict[str, VersionFile] = {}
        self._opened: set[tuple[str, int]] = set()
        """The root and the attempt of each version whose files are in `_withheld`."""
        self._lock = threading.RLock()

    def get(self, key: str) -> tuple[bytes, str]:
        try:
            return super().get(key)
        except ObjectNotFoundError:
            if (file := self._find_withheld(key)) is None:
                raise
        blocks = (self._read_withheld(key, span) for span in list_blocks(file.size_bytes))
        return b"".join(blocks), _describe(key, file).etag

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        try:
            return super()._read_range(key, part, is_needed)
        except ObjectNotFoundError:
            if self._find_withheld(key) is None:
                raise
        return self._read_withheld(key, part)

    def _find_withheld(self, key: str) -> VersionFile | None:
        with self._lock:
            for root in () if key in self._withheld else _list_roots(key):
                listing = self._read_listing(root) or _Listing()
                name = key.removeprefix(root)
                if name in listing.list_withheld(name):
                    self._open_version(root, listing, [name])
            return self._withheld.get(key)

    def _read_withheld(self, key: str, part: range) -> bytes:
        file = self._withheld[key]
        span = range(file.size_bytes)[part.start : part.stop]
        if not span:
            return b""
        is_block = span.start % BLOCK_BYTES == 0 and span.stop == min(span.start + BLOCK_BYTES, file.size_bytes)
        try:
            if is_block:  # Only a whole block has a checksum.
                return b"".join(file.location.read([Block(file.stored_name, span)]))
            return file.location.read_span(file.stored_name, span)
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            omission = _name_files([file.name], f"it has no plain copy, and the stored one is damaged ({error})")
            raise _explain_loss(self.get_uri(key.removesuffix(file.name)), omission) from error

    def _read_listing(self, root: str) -> _Listing | None:
        content = self._read_optional(root + RESULTS_LISTING)
        return None if content is None else _decode_listing(content)

    def _read_optional(self, key: str) -> bytes | None:
        try:
            return call_with_retries(partial(super().get, key))[0]
        except StoreAuthenticationError:
            raise
        except ObjectNotFoundError:
            return None
        except StoreRejectedError:  # The keys may allow only a part of the directory, which need not hold results.
            return b""

    def _open_version(self, root: str, listing: _Listing, needed: Sequence[str]) -> None:
        with self._lock:
            if (root, listing.attempt) not in self._opened:
                try:
                    files = self._merge_version(root, listing.attempt)
                except StoreAuthenticationError:
                    raise
                except (DamagedCheckpointError, ExportError, ObjectNotFoundError, StoreRejectedError) as error:
                    omission = _name_files(needed, f"it has no plain copy, and the run cannot be read ({error})")
                    raise _explain_loss(self.get_uri(root), omission) from error
                self._withheld = {key: file for key, file in self._withheld.items() if not key.startswith(root)} | {
                    root + name: files[name] for name in listing.list_withheld("") if name in files
                }
                self._opened.add((root, listing.attempt))
            if missing := [name for name in needed if root + name not in self._withheld]:
                reason = "it has no plain copy, and the stored one was deleted or replaced"
                raise _explain_loss(self.get_uri(root), _name_files(missing, reason))

    def _merge_version(self, root: str, attempt: int) -> dict[str, VersionFile]:
        """Return the files that an attempt has left, with the content of their targets for links."""
        prefix = root.removesuffix(f"/{RESULTS_DIRECTORY}/")
        run = CheckpointRepository(self._connect(), prefix, compatibility_key="")
        version = call_with_retries(partial(open_newest_version, run, attempt, max_files=MAX_INDEXED_FILES))
        if version.problems:
            raise ExportError(version.problems[0])
        files = merge_parts(version) if version.attempt == attempt else []
        regular = {file.name: file for file in files if not file.link}
        links = ((file.name, regular.get(resolve_link(file))) for file in files if file.link)
        return regular | {name: target._replace(name=name) for name, target in links if target is not None}

    def _list_withheld(self, prefix: str, keys: Iterable[str]) -> list[ObjectInfo]:
        suffix = f"/{RESULTS_DIRECTORY}/{RESULTS_LISTING}"
        below = [key.removesuffix(RESULTS_LISTING) for key in keys if key.endswith(suffix)]
        objects = []
        for root in {*_list_roots(prefix), *below}:
            listing = self._read_listing(root)
            if listing is None:
                if self._read_optional(root.removesuffix(f"{RESULTS_DIRECTORY}/") + RESULTS_RECORD):
                    raise IncompleteResultsError(f"a job has not finished writing {self.get_uri(root)}")
                continue
            start = prefix[len(root) :]
            if loss := listing.find_loss(start):
                raise _explain_loss(self.get_uri(root), loss)
            if names := listing.list_withheld(start):
                self._open_version(root, listing, names)
                objects += [_describe(root + name, self._withheld[root + name]) for name in names]
        return objects

    def list(self, prefix: str) -> list[ObjectInfo]:
        plain = {entry.key: entry for entry in super().list(prefix)}
        objects = {entry.key: entry for entry in self._list_withheld(prefix, plain)} | plain
        return [objects[key] for key in sorted(objects)]


def _describe(key: str, file: VersionFile) -> ObjectInfo:
    etag = f"{checksum.crc32(repr(file.entry.crc32s).encode()):08x}"
    return ObjectInfo(key, file.size_bytes, etag, _UNKNOWN_TIME)


def check_mounted_results(path: str, is_needed: Callable[[str], bool]) -> None:
    """Raise IncompleteResultsError if a reader of a volume, which has only the plain copies, would miss a file.

    `is_needed` gets the path of each missing file that begins with `path`.
    """
    path = posixpath.normpath(path)
    for root in _list_roots(f"{path}/"):
        with suppress(OSError):
            listing = _decode_listing(Path(root, RESULTS_LISTING).read_bytes())
            start = path[len(root) :]
            if loss := listing.find_loss(start):
                raise _explain_loss(root, loss)
            if names := [name for name in listing.list_withheld(start) if is_needed(root + name)]:
                raise _explain_loss(root, _name_files(names, "it has no plain copy, so only download gives it"))
