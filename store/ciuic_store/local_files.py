"""Writes files from a store to a local directory.

Everything that can write to the store chooses the names, so they are not trusted:

- Files are written only below the destination, and never through a symbolic link.
- Names with control characters, including those that change the direction of text, are left out.
- Conflicts are found before the first byte is written. An existing file is replaced only with `--force`, unless
  its checksums show that it needs no change.

The files get their names only when all of them are complete, so an interrupted download leaves neither a truncated file
nor a mix of two models. Until then, each is a hidden partial file that is named after its version. The next download
of that version continues it.
"""

import hashlib
import os
import posixpath
import re
import sys
import threading
import uuid
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path, PurePath

from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.locations import StoredFile
from ciuic_store.manifest import BLOCK_BYTES
from ciuic_store.parts import FileTree, FileVersion
from ciuic_store.selection import ExportError

CONCURRENT_FILES = 4
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ufffd]")
"""An S3 listing may show U+FFFD in place of a control character. No object has the listed name then."""
_PARTIAL = re.compile(r"\.(?P<name>[0-9a-f]{16})-[0-9a-f]{16}\.partial")


def write_files(
    files: Sequence[StoredFile],
    destination: Path,
    *,
    force: bool = False,
    are_changing: bool = False,
    report_bytes: Callable[[int], object] = lambda _: None,
) -> list[StoredFile]:
    """Write files below `destination` and return those that it now has. Raises ExportError, OSError or StoreError.

    With `are_changing`, a file that has become shorter or was deleted is left out with a warning.
    """
    safe = _select_safe_files(files)
    missing = []
    for file in safe:
        _check_path(destination, file.name, force=True)
        if _is_present(file, destination / file.name):
            report_bytes(file.size_bytes)
        else:
            _check_path(destination, file.name, force=force)
            missing.append(file)
    partials = {file.name: _locate_partial(file, destination) for file in missing if not file.link}
    _delete_other_versions(set(partials.values()))
    is_canceled = threading.Event()
    changed = set[str]()

    def write(file: StoredFile) -> None:
        try:
            is_complete = _fill_partial(file, partials[file.name], report_bytes, is_canceled)
        except ObjectNotFoundError:
            if not are_changing:
                raise
            is_complete = False
        if is_complete or is_canceled.is_set():
            return
        partials[file.name].unlink()
        if not are_changing:
            raise ExportError(f"{file.name!r} changed in the store during the download; run the command again")
        _warn(f"{file.name!r} is left out, because the job has just replaced or deleted it")
        changed.add(file.name)

    try:
        with ThreadPoolExecutor(CONCURRENT_FILES) as pool:
            try:
                list(pool.map(write, [file for file in missing if not file.link]))
            finally:
                is_canceled.set()
        for file in sorted(missing, key=lambda file: bool(file.link)):
            if file.name in changed:
                continue
            _check_path(destination, file.name, force=force)  # Two names may differ only in case.
            path = destination / file.name
            if file.link:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.unlink(missing_ok=True)
                path.symlink_to(file.link)
            else:
                partials[file.name].replace(path)
    except BaseException:
        for file in missing:
            if not file.link and not file.has_version:
                with suppress(OSError):
                    partials[file.name].unlink()
        raise
    return [file for file in safe if file.name not in changed]


def _is_present(file: StoredFile, path: Path) -> bool:
    """Return whether a path provably has the content of a file. Equal sizes and times would not prove that."""
    if path.is_symlink():
        return str(path.readlink()) == file.link
    if file.link or not path.is_file() or path.stat().st_size != file.size_bytes:
        return False
    return _count_verified_bytes(file, path) == file.size_bytes


def _count_verified_bytes(file: StoredFile, path: Path) -> int:
    """Return the size of the first blocks of a local file that have the checksums of the stored one."""
    verified_bytes = 0
    with path.open("rb") as local:
        for crc32 in file.crc32s:
            block = local.read(BLOCK_BYTES)
            if len(block) != min(BLOCK_BYTES, file.size_bytes - verified_bytes) or zlib.crc32(block) != crc32:
                break
            verified_bytes += len(block)
    return verified_bytes


def _locate_partial(file: StoredFile, destination: Path) -> Path:
    version = repr((file.size_bytes, file.crc32s, file.etag)) if file.has_version else uuid.uuid4().hex
    digests = [hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16] for text in (file.name, version)]
    return (destination / file.name).with_name(f".{digests[0]}-{digests[1]}.partial")


def _delete_other_versions(partials: set[Path]) -> None:
    """Delete what interrupted downloads have left of other versions of the same files."""
    names = {match["name"] for path in partials if (match := _PARTIAL.fullmatch(path.name))}
    for directory in {path.parent for path in partials}:
        for path in directory.glob(".*.partial"):
            match = _PARTIAL.fullmatch(path.name)
            if match and match["name"] in names and (path not in partials or path.is_symlink()):
                path.unlink()


def _fill_partial(
    file: StoredFile, path: Path, report_bytes: Callable[[int], object], is_canceled: threading.Event
) -> bool:
    """Write what a partial file lacks, and return whether the store has provided exactly that many bytes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    flags = os.O_CREAT | getattr(os, "O_NOFOLLOW", 0)
    with open(path, "r+b", opener=lambda name, default: os.open(name, default | flags, 0o666)) as output:
        position = output.seek(0, os.SEEK_END)
        if position > file.size_bytes:
            position = output.truncate(0)
        elif file.crc32s:
            position = _count_verified_bytes(file, path)
        elif position < file.size_bytes:
            position -= position % BLOCK_BYTES
        report_bytes(output.seek(position))
        if position == file.size_bytes:
            return True
        for chunk in file.read(position):
            if is_canceled.is_set() or output.tell() + len(chunk) > file.size_bytes:
                return False
            report_bytes(output.write(chunk))
        return output.tell() == file.size_bytes


def _select_safe_files(files: Sequence[StoredFile]) -> list[StoredFile]:
    """Leave out, with a warning, misleading names, and the names and links that do not stay below the destination."""
    root = f"/{uuid.uuid4().hex}"  # No link can name this directory, so one that leaves it never returns.
    named = [file for file in files if is_safe_name(file.name)]
    tree = FileTree({f"{root}/{file.name}": FileVersion(file.size_bytes, 0, file.link) for file in named})
    safe = []
    for file in files:
        path = f"{root}/{file.name}"
        if _CONTROLS.search(file.name):
            _warn(f"{file.name!r} is left out, because its name has a control character; rename it in the job")
        elif not is_plain_path(file.name) or tree.is_directory(path) or _PARTIAL.fullmatch(posixpath.basename(path)):
            _warn(f"{file.name!r} is left out, because it is not a valid name for a file in the destination")
        elif file.link and not tree.is_inner_link(path, [root]):
            _warn(f"the link {file.name!r} is left out, because {file.link!r} is not a downloaded file")
        else:
            safe.append(file)
    return safe


def is_selected(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a file, or a directory above it, matches a pattern.

    `*` also matches slashes. No pattern selects all.
    """
    paths = [posixpath.normpath(pattern) for pattern in patterns]
    return not paths or any(fnmatchcase(name, path) or fnmatchcase(name, f"{path}/*") for path in paths)


def is_safe_name(name: str) -> bool:
    return is_plain_path(name) and not _CONTROLS.search(name)


def is_plain_path(name: str) -> bool:
    """Return whether this system splits a name only at its slashes, into components that each lead one level down."""
    parts = name.split("/")
    return "\0" not in name and not {"", ".", ".."} & set(parts) and all(PurePath(part).name == part for part in parts)


def _check_path(destination: Path, name: str, *, force: bool) -> None:
    path = destination / name
    for parent in (destination / parent for parent in PurePath(name).parents[:-1]):
        if parent.is_symlink() or (parent.exists() and not parent.is_dir()):
            raise ExportError(
                f"{str(parent)!r} is a link or a file, but must be a directory; choose another destination"
            )
    if path.is_dir() and not path.is_symlink():
        raise ExportError(f"{str(path)!r} is a directory, but must be a file; choose another destination")
    if os.path.lexists(path) and not force:
        raise ExportError(f"{str(path)!r} already exists; choose another destination, or add --force to replace files")


def _warn(message: str) -> None:
    print(f"warning: {message}", file=sys.stderr)
