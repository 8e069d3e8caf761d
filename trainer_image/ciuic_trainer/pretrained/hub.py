"""Provides models and datasets from the cache of their hub, and downloads what it lacks.

Names that start with `modelscope://` belong to `modelscope.py`, and all others to `hugging_face.py`. The two modules
have the same functions.
"""

import functools
import glob
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_trainer.errors import ResourceError
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, CONFIG, FIELD

from . import hugging_face, modelscope
from .download_monitor import monitor_download, remove_orphans
from .model_files import CHAT_TEMPLATES_PATTERN, IGNORED_PATTERNS, PATTERNS, has_essential_files, is_model_file
from .revisions import COMMIT, Resolution, report_fallback, resolve_commit

DATASET_FIELD = "dataset ID"


def is_model_id(name: str) -> bool:
    return not name.startswith(("/", "s3://"))


def download_model_files(
    model_id: str, revision: str | None, on_progress: Callable[[], object], field: str = FIELD
) -> Path:
    """Download a model's small files and return their directory, whose name is the commit. Raises ConfigurationError.

    No request is sent if `revision` is a commit whose files are in the cache. If the hub cannot be used, the files that
    transformers caches are enough.
    """
    client = _choose_client(model_id)
    get_directory: Callable[[str], Path] = functools.partial(client.get_directory, model_id, "model")

    def is_usable(commit: str) -> bool:
        return has_essential_files(get_directory(commit), client.read_cached_sizes(model_id, "model", commit))

    if revision and COMMIT.fullmatch(revision) and (listing := client.read_cached_sizes(model_id, "model", revision)):
        wanted = [name for name in listing if is_model_file(name) or name == ADAPTER_CONFIG]
        if wanted and not _list_missing(get_directory(revision), wanted):
            return get_directory(revision)
    commit, is_from_cache = _resolve(model_id, "model", revision, is_usable, field)
    if not is_from_cache:
        try:
            client.download_files(model_id, "model", commit, PATTERNS, IGNORED_PATTERNS, on_progress, field)
            others = [CHAT_TEMPLATES_PATTERN, CONFIG, ADAPTER_CONFIG]
            client.download_files(model_id, "model", commit, others, (), on_progress, field)
        except ResourceError as error:
            if not is_usable(commit):
                raise
            report_fallback(f"{field}: {model_id}", commit, error)
    return get_directory(commit)


def download_weights(model_id: str, directory: Path, names: Sequence[str], on_progress: Callable[[], object]) -> None:
    """Add weight files to the directory from `download_model_files`. Processes that share it download each only
    once."""
    if missing_bytes := count_missing_bytes(model_id, directory, names):
        with monitor_download(model_id, directory, names, missing_bytes):
            _choose_client(model_id).download_files(model_id, "model", directory.name, names, (), on_progress, FIELD)


def count_missing_bytes(model_id: str, directory: Path, names: Sequence[str]) -> int:
    """Return the size of the download that completes some files. No request is sent if all of them are there."""
    missing = _list_missing(directory, names)
    if not missing:
        return 0
    remove_orphans(directory)
    sizes = list_file_sizes(model_id, directory.name)
    missing_bytes = sum(sizes.get(name, 0) for name in missing)
    for name in missing:
        with suppress(OSError):  # Only the client of ModelScope continues a file, and it does so under this name.
            missing_bytes -= (directory / f"{name}.incomplete").stat().st_size - 1
    return missing_bytes


def list_file_sizes(name: str, commit: str, kind: str = "model", field: str = FIELD) -> dict[str, int]:
    """Return the size in bytes of each file of a commit, from the cache if possible. Raises ConfigurationError."""
    client = _choose_client(name)
    sizes: dict[str, int] = client.read_cached_sizes(name, kind, commit) or client.fetch_sizes(
        name, kind, commit, field
    )
    return sizes


def list_dataset_files(dataset_id: str, revision: str | None) -> tuple[str, list[str]]:
    """Return the commit of a dataset's revision, and the paths of all its files. Raises ConfigurationError.

    Without the hub, this needs the cached listing. The cached files could be only a part of the dataset.
    """

    def is_listed(commit: str) -> bool:
        return _choose_client(dataset_id).read_cached_sizes(dataset_id, "dataset", commit) is not None

    if revision and COMMIT.fullmatch(revision) and is_listed(revision):
        commit = revision
    else:
        commit = _resolve(dataset_id, "dataset", revision, is_listed, DATASET_FIELD).commit
    return commit, list(list_file_sizes(dataset_id, commit, "dataset", DATASET_FIELD))


def download_dataset_files(
    dataset_id: str, commit: str, names: Sequence[str], on_progress: Callable[[], object]
) -> Path:
    """Return a dataset's directory once it has all of these files. Raises ConfigurationError.

    No request is sent if the cache has them, and the listing.
    """
    client = _choose_client(dataset_id)
    directory: Path = client.get_directory(dataset_id, "dataset", commit)
    remove_orphans(directory)
    patterns = [glob.escape(name) for name in names]
    with monitor_download(dataset_id, directory, names, None):
        client.download_files(dataset_id, "dataset", commit, patterns, (), on_progress, DATASET_FIELD)
    # If the Hub's client cannot list the commit, it returns whatever the cache has.
    if missing := _list_missing(directory, names):
        raise ResourceError(f"{DATASET_FIELD}: {missing[0]} of {dataset_id} was not downloaded; try again later")
    return directory


def _resolve(name: str, kind: str, revision: str | None, is_cached: Callable[[str], bool], field: str) -> Resolution:
    client = _choose_client(name)
    revision = revision or client.DEFAULT_BRANCH
    repository = client.get_directory(name, kind, client.DEFAULT_BRANCH).parents[1]
    fetch = functools.partial(client.fetch_commit, name, kind, revision, field)
    return resolve_commit(f"{field}: {name}", repository, revision, fetch, is_cached)


def _choose_client(name: str) -> Any:
    return modelscope if name.startswith(MODELSCOPE_SCHEME) else hugging_face


def _list_missing(directory: Path, names: Sequence[str]) -> list[str]:
    return [name for name in names if not (directory / name).is_file()]
