"""The summary that replaces a finished job in the cache, until the job or one of its pods changes."""

from dataclasses import dataclass

from ciuic_api.status.job import State


@dataclass(frozen=True, slots=True, kw_only=True)
class FinishedJob:
    namespace: str
    name: str
    uid: str
    version: int
    state: State
    reason: str
    run: tuple[str, str, str] | None
    """The location of the checkpoint run that the job holds until it is deleted."""
