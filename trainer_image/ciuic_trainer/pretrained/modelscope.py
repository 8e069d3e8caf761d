"""Downloads models and datasets from ModelScope, or from the mirror in MODELSCOPE_ENDPOINT."""

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

import msgspec

from ciuic.ipc.atomic_files import replace_atomically
from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_api.wire.agent_config import CACHE_ENV
from ciuic_trainer.errors import ResourceError

from .revisions import COMMIT

DEFAULT_BRANCH = "master"


class RemoteFile(NamedTuple):
    size_bytes: int
    sha256: str | None


def fetch_commit(name: str, kind: str, revision: str, field: str) -> str:
    """Ask for the commit of a revision. It is the revision if the server names none. Raises ConfigurationError."""
    return _list_files(name, kind, revision, field)[0]


def read_cached_sizes(name: str, kind: str, commit: str) -> dict[str, int] | None:
    """Return the size in bytes of each file of a commit, or None if the cache lacks its listing."""
    if not (COMMIT.fullmatch(commit) and _get_listing_path(name, kind, commit).exists()):
        return None
    return fetch_sizes(name, kind, commit, "")


def fetch_sizes(name: str, kind: str, commit: str, field: str) -> dict[str, int]:
    """Return the size in bytes of each file of a commit. Raises ConfigurationError."""
    return {path: file.size_bytes for path, file in _list_files(name, kind, commit, field)[1].items()}


def _list_files(name: str, kind: str, revision: str, field: str) -> tuple[str, dict[str, RemoteFile]]:
    """Return the commit and the files of a repository, whose `kind` is model or dataset. Raises ConfigurationError.

    The commit is the requested revision if the server names none. No request is sent for a commit that was listed
    before.
    """
    revision = unquote(revision)
    if COMMIT.fullmatch(revision) and (cached := _get_listing_path(name, kind, revision)).exists():
        return revision, msgspec.json.decode(cached.read_bytes(), type=dict[str, RemoteFile])
    with _connect(name, kind, revision, field) as api:
        entries = api.legacy.list_repo_files(name.removeprefix(MODELSCOPE_SCHEME), kind, revision)
        files = _index_files(entries)
        if not COMMIT.fullmatch(revision):
            revision = _find_commit(api, name, kind, entries) or revision
        path = _get_listing_path(name, kind, revision)
        path.parent.mkdir(parents=True, exist_ok=True)
        with replace_atomically(path, has_other_writers=True) as partial:
            partial.write_bytes(msgspec.json.encode(files))
            partial.chmod(0o644)
    return revision, files


def download_files(
    name: str,
    kind: str,
    revision: str,
    patterns: Sequence[str],
    ignored: Sequence[str],
    on_progress: Callable[[], object],
    field: str,
) -> None:
    """Download the matching files that the cache lacks. Raises ConfigurationError."""

    class Heartbeat:
        """Reports received data as progress, so that a long download does not count as a hang."""

        def __init__(self, filename: str, file_size: int) -> None:
            pass

        def update(self, size: int) -> None:
            on_progress()

        def end(self) -> None:
            pass

    commit, files = _list_files(name, kind, revision, field)
    directory = get_directory(name, kind, commit)
    with _connect(name, kind, commit, field) as api:
        directory.mkdir(parents=True, exist_ok=True)
        for path, file in files.items():
            is_wanted = any(fnmatchcase(path, pattern) for pattern in patterns)
            if not is_wanted or any(fnmatchcase(path, pattern) for pattern in ignored):
                continue
            if not (directory / path).exists():
                _link_cached_file(api, name, kind, path, file, directory / path, on_progress)
            # The client would read a cached file again to verify it. It has done so before giving the file its name.
            if not (COMMIT.fullmatch(commit) and (directory / path).is_file()):
                api.downloader.download_file(
                    name.removeprefix(MODELSCOPE_SCHEME),
                    kind,
                    path,
                    revision=commit,
                    cache_dir=_choose_cache_directory(),
                    local_dir=directory,
                    expected_sha256=file.sha256,
                    file_size=file.size_bytes,
                    progress_callbacks=[Heartbeat],
                )
            on_progress()


def _link_cached_file(
    api: Any, name: str, kind: str, path: str, file: RemoteFile, target: Path, on_progress: Callable[[], object]
) -> None:
    """Reuse an identical file that another program has downloaded. The client keeps it by branch, not by commit."""
    from modelscope_hub.errors import CacheNotFound

    with suppress(CacheNotFound, OSError):
        cached = api.downloader.download_file(
            name.removeprefix(MODELSCOPE_SCHEME), kind, path, cache_dir=_choose_cache_directory(), local_files_only=True
        )
        digest = hashlib.sha256()
        with cached.open("rb") as stream:
            while block := stream.read(16 * 1024**2):
                digest.update(block)
                on_progress()
        if digest.hexdigest() == file.sha256:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.hardlink_to(cached.resolve())


def _index_files(entries: Sequence[dict[str, Any]]) -> dict[str, RemoteFile]:
    return {
        entry["Path"]: RemoteFile(entry["Size"], entry.get("Sha256") or None)
        for entry in entries
        if entry.get("Type") != "tree" and not {"", ".."} & set(entry["Path"].split("/"))
    }


def _find_commit(api: Any, name: str, kind: str, entries: Sequence[dict[str, Any]]) -> str | None:
    """Return a commit that has exactly these files. The API names only the commit that last changed each file."""
    from modelscope_hub.errors import InvalidParameter, NotExistError

    newest = max(entries, key=lambda entry: entry.get("CommittedDate") or 0, default={})
    commit: str = newest.get("Revision") or ""
    if not COMMIT.fullmatch(commit):
        return None
    try:
        committed = api.legacy.list_repo_files(name.removeprefix(MODELSCOPE_SCHEME), kind, commit)
    except (InvalidParameter, NotExistError):
        return None
    if _index_files(committed) != _index_files(entries):
        return None
    return commit


@contextmanager
def _connect(name: str, kind: str, revision: str, field: str) -> Iterator[Any]:
    """Yield a client, and convert its errors to ConfigurationError."""
    from modelscope_hub import HubApi, HubConfig
    from modelscope_hub.errors import AuthenticationError, NotExistError, PermissionDeniedError

    config = HubConfig()
    try:
        yield HubApi(config)
    except (AuthenticationError, PermissionDeniedError) as error:
        raise ResourceError(
            f"{field}: access to {name} is restricted; request access, and set the variable MODELSCOPE_API_TOKEN"
        ) from error
    except NotExistError as error:
        raise ResourceError(
            f"{field}: {config.endpoint} has no {kind} {name.removeprefix(MODELSCOPE_SCHEME)} with the revision"
            f" {revision}; correct the name or the revision, or set MODELSCOPE_API_TOKEN for a private {kind}"
        ) from error
    except Exception as error:  # The HTTP client raises its own error types.
        raise ResourceError(
            f"{field}: cannot download {name} from {config.endpoint}: {' '.join(str(error).split())}; check the network"
            f" and the free disk space, set MODELSCOPE_ENDPOINT to a mirror, or name a copy of the {kind} in a"
            " directory or in S3"
        ) from error


def get_directory(name: str, kind: str, revision: str) -> Path:
    repository = name.removeprefix(MODELSCOPE_SCHEME).replace("/", "--")
    return _choose_cache_directory() / f"{kind}s" / repository / "snapshots" / quote(revision, safe="")


def _get_listing_path(name: str, kind: str, revision: str) -> Path:
    directory = get_directory(name, kind, revision)
    return directory.parent.parent / "listings" / f"{directory.name}.json"


def _choose_cache_directory() -> Path:
    """Return the user's ModelScope cache, or else a directory in the job's cache volume or the temporary directory."""
    if directory := os.environ.get("MODELSCOPE_CACHE"):
        return Path(directory)
    return Path(os.environ.get(CACHE_ENV) or tempfile.gettempdir(), "modelscope")
