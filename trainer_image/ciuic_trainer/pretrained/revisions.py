"""Resolves a revision of a model or a dataset to a commit, or to the cached commit if the hub cannot be used.

As in the Hugging Face cache, a repository's directory has the files of a commit in `snapshots/COMMIT`, and the last
known commit of a branch or a tag in `refs/REVISION`.
"""

import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ciuic.ipc.atomic_files import write_atomically
from ciuic_trainer.errors import ResourceError

COMMIT = re.compile(r"[0-9a-f]{40}")
DEADLINE_SECONDS = 330.0
"""This outlasts the five minutes of the Hub's rate limit, and ends before the watchdog would see a hang."""
DEADLINE_IF_CACHED_SECONDS = 15.0


class UnknownRevisionError(ResourceError):
    """The hub has the repository but not the revision, so the cache must not answer in its place."""


class Resolution(NamedTuple):
    commit: str
    is_from_cache: bool


def resolve_commit(
    label: str, repository: Path, revision: str, fetch: Callable[[], str], is_cached: Callable[[str], bool]
) -> Resolution:
    """Return the commit from `fetch`. If that fails, return the last known commit, provided that `is_cached` holds.

    `label` has the field and the name for messages, and `repository` is the directory in the cache. Raises
    ConfigurationError.
    """
    reference = repository / "refs" / revision
    known = revision
    with suppress(OSError, ValueError):
        known = reference.read_text().strip()
    has_fallback = bool(COMMIT.fullmatch(known)) and is_cached(known)
    try:
        commit = _call_with_deadline(label, fetch, DEADLINE_IF_CACHED_SECONDS if has_fallback else DEADLINE_SECONDS)
    except ResourceError as error:
        if not has_fallback or isinstance(error, UnknownRevisionError):
            raise
        report_fallback(label, known, error)
        return Resolution(known, is_from_cache=True)
    if commit not in (known, revision):
        with suppress(OSError):  # The cache may be read-only.
            reference.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(reference, commit.encode(), has_other_writers=True)
    return Resolution(commit, is_from_cache=False)


def report_fallback(label: str, commit: str, error: ResourceError) -> None:
    cause = " ".join(str(error.__cause__ or error).removeprefix(f"{label}: ").split())  # No remedy is needed.
    print(f"{label}: using the cached commit {commit} ({cause})", file=sys.stderr, flush=True)


def _call_with_deadline(label: str, fetch: Callable[[], str], seconds: float) -> str:
    """A request's timeout covers neither the name lookup nor the pauses that a rate limit demands."""
    result: Future[str] = Future()

    def call() -> None:
        try:
            result.set_result(fetch())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            result.set_exception(error)

    threading.Thread(target=call, name="revision", daemon=True).start()
    try:
        return result.result(seconds)
    except TimeoutError:
        raise ResourceError(f"{label}: the hub has not named its commit within {seconds:g} s") from None
