"""Downloads models and datasets from the Hugging Face Hub, or from the mirror in HF_ENDPOINT, with the Hub's client."""

import errno
import functools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from huggingface_hub import (
    HfApi,
    RepoFile,
    constants,
    get_cached_repo_tree,
    get_session,
    set_client_factory,
    snapshot_download,
)
from huggingface_hub.errors import (
    CachedRepoTreeNotFoundError,
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    LocalEntryNotFoundError,
    OfflineModeIsEnabled,
    RepositoryNotFoundError,
    RevisionNotFoundError,
)
from huggingface_hub.utils import (  # type: ignore[attr-defined, unused-ignore]
    build_hf_headers,
    hf_raise_for_status,
    http_backoff,
    httpx,
    validate_repo_id,
)
from tqdm import tqdm

from ciuic_api.wire.agent_config import CACHE_ENV
from ciuic_trainer.errors import ResourceError

from .revisions import COMMIT, UnknownRevisionError

DEFAULT_BRANCH = "main"
REQUEST_TIMEOUT = httpx.Timeout(60.0, connect=15.0)
"""This applies to the requests for which the client would wait forever."""
_DISK_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EROFS})


def fetch_commit(name: str, kind: str, revision: str, field: str) -> str:
    """Ask for the commit of a revision. `kind` is model or dataset. Raises ConfigurationError."""
    with _connect(name, kind, revision, field) as endpoint:
        # The client's own methods do not wait for a rate limit here.
        response = http_backoff(
            "GET",
            f"{endpoint}/api/{kind}s/{name}/revision/{quote(revision, safe='')}",
            headers=build_hf_headers(),
            retry_on_exceptions=(),
            retry_on_status_codes=429,
        )
        hf_raise_for_status(response)
        try:
            commit: str = response.json()["sha"]
        except (ValueError, KeyError, TypeError):
            commit = ""
        if not COMMIT.fullmatch(str(commit)):
            raise httpx.ProtocolError(f"the response names no commit: {response.text[:200]}")
        return commit


def read_cached_sizes(name: str, kind: str, commit: str) -> dict[str, int] | None:
    """Return the size in bytes of each file of a commit, or None if the cache lacks its full listing."""
    try:
        files = get_cached_repo_tree(name, repo_type=kind, revision=commit, cache_dir=_choose_cache_directory())
    except (CachedRepoTreeNotFoundError, HFValidationError):
        return None
    return {file.path: file.size for file in files}


def fetch_sizes(name: str, kind: str, commit: str, field: str) -> dict[str, int]:
    """Ask for the size in bytes of each file of a commit. Raises ConfigurationError."""
    with _connect(name, kind, commit, field) as endpoint:
        entries = HfApi(endpoint).list_repo_tree(name, repo_type=kind, revision=commit, recursive=True)
        return {entry.path: entry.size for entry in entries if isinstance(entry, RepoFile)}


def download_files(
    name: str,
    kind: str,
    commit: str,
    patterns: Sequence[str],
    ignored: Sequence[str],
    on_progress: Callable[[], object],
    field: str,
) -> None:
    """Download the matching files that the cache lacks, and the commit's listing. Raises ConfigurationError."""
    lock = threading.Lock()

    class Heartbeat(tqdm):  # type: ignore[misc]
        """Reports received data as progress, so that a long download does not count as a hang."""

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options | {"disable": True})

        def update(self, n: float | None = 1) -> None:
            with lock:
                on_progress()

    with _connect(name, kind, commit, field) as endpoint:
        snapshot_download(
            name,
            repo_type=kind,
            revision=commit,
            endpoint=endpoint,
            cache_dir=_choose_cache_directory(),
            allow_patterns=list(patterns),
            ignore_patterns=list(ignored),
            tqdm_class=Heartbeat,
        )


def get_directory(name: str, kind: str, commit: str) -> Path:
    return _choose_cache_directory() / f"{kind}s--{name.replace('/', '--')}" / "snapshots" / commit


@contextmanager
def _connect(name: str, kind: str, revision: str, field: str) -> Iterator[str]:
    """Yield the endpoint, and convert the client's errors to ConfigurationError."""
    endpoint = (os.environ.get("HF_ENDPOINT") or constants.ENDPOINT).rstrip("/")
    if not os.environ.get("HF_HUB_DISABLE_XET"):
        # Xet transfers bypass a mirror, or fail if it lacks Xet's API.
        constants.HF_HUB_DISABLE_XET = bool(os.environ.get("HF_ENDPOINT"))
    try:
        validate_repo_id(name)
        _add_client_hooks()
        yield endpoint
    except RevisionNotFoundError as error:
        if kind == "model":
            field = "training.model.revision"
        raise UnknownRevisionError(
            f"{field}: {name} has no revision {revision} at {endpoint}; use an existing branch, tag or commit"
        ) from error
    except Exception as error:  # The HTTP and Xet clients raise their own error types.
        raise ResourceError(f"{field}: {_explain(error, name, kind, endpoint)}") from error


def _explain(error: BaseException, name: str, kind: str, endpoint: str) -> str:
    """Return the client's message, with the remedy for its cause if one is known."""
    text = str(error) or type(error).__name__
    if isinstance(error, LocalEntryNotFoundError) and error.__cause__ is not None:
        error = error.__cause__
        if str(error) not in text:
            text += f" ({error})"
    problem = f"cannot download {name} from {endpoint}: {' '.join(text.split()).rstrip('.')}"
    if isinstance(error, HfHubHTTPError):
        status = error.response.status_code
        reply = f" (HTTP {status}: {error.server_message or error.response.reason_phrase})"
        if status == 401 and "Authorization" in error.response.request.headers:
            return f"{endpoint} has refused the token for {name}; set HF_TOKEN to a valid one{reply}"
        if isinstance(error, GatedRepoError):
            return f"access to {name} is restricted; accept its license, and set the variable HF_TOKEN{reply}"
        if isinstance(error, RepositoryNotFoundError):
            return (
                f"{endpoint} has no {kind} {name}; correct the name, set HF_TOKEN for a private {kind}, or use an"
                f" absolute path for a directory{reply}"
            )
    if remedy := _choose_remedy(error):
        return f"{problem}; {remedy}, or name a copy of the {kind} in a directory or in S3"
    return problem


def _choose_remedy(error: BaseException) -> str:
    if isinstance(error, OfflineModeIsEnabled):
        return "download it once without HF_HUB_OFFLINE"
    if isinstance(error, HfHubHTTPError):
        is_temporary = error.response.status_code == 429 or error.response.is_server_error
        return "try again later" if is_temporary else ""
    if "CERTIFICATE_VERIFY_FAILED" in str(error):
        return "if the server or a proxy has a private CA, set SSL_CERT_FILE to a file with its certificate"
    if isinstance(error, httpx.TransportError):
        if os.environ.get("HF_ENDPOINT"):
            return "check the network, the proxy and HF_ENDPOINT"
        return "check the network and the proxy, set HF_ENDPOINT to a mirror"
    if isinstance(error, OSError) and error.errno in _DISK_ERRORS:
        return f"check the free space and the permissions of {_choose_cache_directory()}"
    if "hf_xet" in str(error) and constants.HF_HUB_DISABLE_XET:  # The client needs Xet for very large files.
        return "set HF_HUB_DISABLE_XET=0"
    return ""


@functools.cache
def _add_client_hooks() -> None:
    """Set a factory, because the client replaces its session after a connection error."""
    hooks = get_session().event_hooks
    hooks = {"request": [*hooks["request"], _limit_wait], "response": [*hooks["response"], _keep_next_page_on_server]}
    set_client_factory(functools.partial(httpx.Client, event_hooks=hooks, follow_redirects=True, timeout=None))


def _limit_wait(request: Any) -> None:
    if request.extensions["timeout"]["read"] is None:
        request.extensions["timeout"] = REQUEST_TIMEOUT.as_dict()


def _keep_next_page_on_server(response: Any) -> None:
    """Make the client ask the same server for a listing's next page. A mirror may pass on the hub's own address."""
    if link := response.links.get("next"):
        url = response.url.copy_with(query=urlsplit(link["url"]).query.encode())
        response.headers["Link"] = f'<{url}>; rel="next"'


def _choose_cache_directory() -> Path:
    """Return the user's Hugging Face cache, or else a directory in the job's cache volume, or else the default."""
    places = {"HF_HUB_CACHE": "", "HUGGINGFACE_HUB_CACHE": "", "HF_HOME": "hub", CACHE_ENV: "huggingface/hub"}
    chosen = (Path(os.environ[variable], below) for variable, below in places.items() if os.environ.get(variable))
    return next(chosen, Path(constants.HF_HUB_CACHE)).expanduser().resolve()
