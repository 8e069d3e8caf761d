"""Downloads models and datasets from the Hugging Face Hub, or from the mirror in HF_ENDPOINT, into the Hugging Face
cache.

Names that start with `modelscope://` are passed on to `modelscope.py`.
"""

import functools
import glob
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from huggingface_hub import HfApi, constants, get_session, snapshot_download
from huggingface_hub.errors import GatedRepoError, RepositoryNotFoundError, RevisionNotFoundError
from tqdm import tqdm

from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_api.wire.agent_config import CACHE_ENV
from ciuic_trainer.errors import ResourceError
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, CONFIG, FIELD

from . import modelscope
from .download_monitor import monitor_download, remove_orphans
from .model_files import CHAT_TEMPLATES_PATTERN, IGNORED_PATTERNS, PATTERNS

DATASET_FIELD = "dataset ID"


def is_model_id(name: str) -> bool:
    return not name.startswith(("/", "s3://"))


def download_model_files(
    model_id: str, revision: str | None, on_progress: Callable[[], object], field: str = FIELD
) -> Path:
    """Download a model's small files and return their directory, whose name is the commit. Raises ConfigurationError.

    No request is sent if `revision` is a commit whose files are in the cache.
    """
    directory = _download(model_id, revision, PATTERNS, IGNORED_PATTERNS, on_progress, field)
    return _download(model_id, directory.name, [CHAT_TEMPLATES_PATTERN, CONFIG, ADAPTER_CONFIG], (), on_progress, field)


def download_weights(model_id: str, directory: Path, names: Sequence[str], on_progress: Callable[[], object]) -> None:
    """Add weight files to the directory from `download_model_files`. Processes that share it download each only
    once."""
    if missing_bytes := count_missing_bytes(model_id, directory, names):
        with monitor_download(model_id, directory, names, missing_bytes):
            _download(model_id, directory.name, names, (), on_progress)


def count_missing_bytes(model_id: str, directory: Path, names: Sequence[str]) -> int:
    """Return the size of the download that completes some files. No request is sent if all of them are there."""
    missing = [name for name in names if not (directory / name).is_file()]
    if not missing:
        return 0
    remove_orphans(directory)
    sizes = list_file_sizes(model_id, directory.name)
    missing_bytes = sum(sizes.get(name, 0) for name in missing)
    for name in missing:
        with suppress(OSError):  # Only the client of ModelScope continues a file, and it does so under this name.
            missing_bytes -= (directory / f"{name}.incomplete").stat().st_size - 1
    return missing_bytes


@functools.cache
def list_file_sizes(model_id: str, commit: str) -> dict[str, int]:
    """Return the size in bytes of each file of a model. Raises ConfigurationError."""
    if model_id.startswith(MODELSCOPE_SCHEME):
        return {
            name: file.size_bytes for name, file in modelscope.list_files(model_id, "model", commit, FIELD)[1].items()
        }
    with _use_endpoint(model_id, "model", commit, FIELD) as endpoint:
        entries = HfApi(endpoint).list_repo_tree(model_id, revision=commit, recursive=True)
        return {entry.path: getattr(entry, "size", 0) for entry in entries}


def list_dataset_files(dataset_id: str, revision: str | None) -> tuple[str, list[str]]:
    """Return the commit of a dataset's revision, and the paths of its files. Raises ConfigurationError."""
    if dataset_id.startswith(MODELSCOPE_SCHEME):
        commit, files = modelscope.list_files(dataset_id, "dataset", revision, DATASET_FIELD)
        return commit, list(files)
    with _use_endpoint(dataset_id, "dataset", revision, DATASET_FIELD) as endpoint:
        api = HfApi(endpoint)
        commit = str(api.dataset_info(dataset_id, revision=revision).sha)
        return commit, api.list_repo_files(dataset_id, repo_type="dataset", revision=commit)


def download_dataset_files(
    dataset_id: str, commit: str, names: Sequence[str], on_progress: Callable[[], object]
) -> Path:
    """Download files of a dataset and return their directory. Raises ConfigurationError."""
    if dataset_id.startswith(MODELSCOPE_SCHEME):
        directory = modelscope.get_directory(dataset_id, "dataset", commit)
    else:
        cache = _choose_cache_directory() or Path(constants.HF_HUB_CACHE)
        directory = cache / f"datasets--{dataset_id.replace('/', '--')}" / "snapshots" / commit
    remove_orphans(directory)
    patterns = [glob.escape(name) for name in names]
    with monitor_download(dataset_id, directory, names, None):
        return _download(dataset_id, commit, patterns, (), on_progress, DATASET_FIELD, "dataset")


def _download(
    model_id: str,
    revision: str | None,
    patterns: Sequence[str],
    ignored: Sequence[str],
    on_progress: Callable[[], object],
    field: str = FIELD,
    kind: str = "model",
) -> Path:
    if model_id.startswith(MODELSCOPE_SCHEME):
        return modelscope.download_files(model_id, kind, revision, patterns, ignored, on_progress, field)
    lock = threading.Lock()

    class Heartbeat(tqdm):  # type: ignore[misc]
        """Reports received data as progress, so that a long download does not count as a hang."""

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options | {"disable": True})

        def update(self, n: float | None = 1) -> None:
            with lock:
                on_progress()

    with _use_endpoint(model_id, kind, revision, field) as endpoint:
        return Path(
            snapshot_download(
                model_id,
                repo_type=kind,
                revision=revision,
                endpoint=endpoint,
                cache_dir=_choose_cache_directory(),
                allow_patterns=list(patterns),
                ignore_patterns=list(ignored),
                tqdm_class=Heartbeat,
            )
        )


def _keep_next_page_on_server(response: Any) -> None:
    """Make the client ask the same server for a listing's next page. A mirror may pass on the hub's own address."""
    if link := response.links.get("next"):
        url = response.url.copy_with(query=urlsplit(link["url"]).query.encode())
        response.headers["Link"] = f'<{url}>; rel="next"'


@contextmanager
def _use_endpoint(model_id: str, kind: str, revision: str | None, field: str) -> Iterator[str]:
    """Yield the endpoint, and convert the client's errors to ConfigurationError."""
    endpoint = (os.environ.get("HF_ENDPOINT") or constants.ENDPOINT).rstrip("/")
    hooks = get_session().event_hooks["response"]
    if _keep_next_page_on_server not in hooks:
        hooks.append(_keep_next_page_on_server)
    try:
        yield endpoint
    except GatedRepoError as error:
        raise ResourceError(
            f"{field}: access to {model_id} is restricted; accept its license, and set the variable HF_TOKEN"
        ) from error
    except RepositoryNotFoundError as error:
        raise ResourceError(
            f"{field}: {endpoint} has no {kind} {model_id}; correct the name, set HF_TOKEN for a private {kind}, or use"
            " an absolute path for a directory"
        ) from error
    except RevisionNotFoundError as error:
        if kind == "model":
            field = "training.model.revision"
        raise ResourceError(
            f"{field}: {model_id} has no revision {revision} at {endpoint}; use an existing branch, tag or commit"
        ) from error
    except Exception as error:  # The HTTP and Xet clients raise their own error types.
        cause = " ".join(str(error.__cause__ or error).split())
        remedy = "check the network and the free disk space, set HF_ENDPOINT to a mirror"
        if "CERTIFICATE_VERIFY_FAILED" in cause:
            remedy = "if the server or a proxy has a private CA, set SSL_CERT_FILE to a file with its certificate"
        raise ResourceError(
            f"{field}: cannot download {model_id} from {endpoint}: {cause}; {remedy},"
            f" or name a copy of the {kind} in a directory or in S3"
        ) from error


def _choose_cache_directory() -> Path | None:
    """Return the user's Hugging Face cache, or else a directory in the job's cache volume. None selects the default."""
    places = {"HF_HUB_CACHE": "", "HUGGINGFACE_HUB_CACHE": "", "HF_HOME": "hub", CACHE_ENV: "huggingface/hub"}
    for variable, subdirectory in places.items():
        if directory := os.environ.get(variable):
            return Path(directory, subdirectory)
    return None
