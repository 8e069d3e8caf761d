"""The models of the problems in a job's status. What all occurrences of a problem share is in `ciuic_api.reasons`."""

from typing import Annotated

from pydantic import Field

from ciuic_api.schema import OMIT_IF_EMPTY, Schema, Truncated

MESSAGE_MAX = 2048
REMEDY_MAX = 512
MAX_FINDINGS = 4

DiagnosticsURI = Annotated[str | None, Field(alias="diagnosticsURI"), Truncated(1280)]


class Problem(Schema):
    """One occurrence of a problem: its cause, its location and its remedy."""

    reason: str
    """The machine-readable name of the problem. See docs/reference/reasons.md."""
    cause: Annotated[str, Truncated(MESSAGE_MAX)]
    """The cause of the problem. It begins with the most specific information, such as the exception."""
    remedy: Annotated[str | None, Truncated(REMEDY_MAX)] = None
    """The action that solves the problem. Absent if no action is needed."""
    rank: int | None = None
    """The global rank that has the problem, if known."""
    slot: int | None = None
    """The index of the first pod that has the problem, if known."""
    pod: Annotated[str | None, Truncated(253)] = None
    """The name of that pod, if known."""
    node: str | None = None
    """The node that has the problem, if known."""
    diagnostics_uri: DiagnosticsURI = None
    """The location in the store of the ranks' stack traces and last log lines, with one JSON file per pod."""

    @property
    def location(self) -> str | None:
        """The known parts of the location, such as `rank 3, pod tiny-1-1, node gpu-07`.

        A pod without a name has its index.
        """
        parts = {"rank": self.rank, "pod": self.pod or self.slot, "node": self.node}
        return ", ".join(f"{name} {value}" for name, value in parts.items() if value is not None) or None

    def describe(self, *, with_remedy: bool = True) -> str:
        """Return the cause, the location and the remedy as one message, in this order."""
        location = f"Location: {self.location}." if self.location is not None else None
        return " ".join(filter(None, (self.cause, location, self.remedy if with_remedy else None)))


SPEC_NOT_APPLIED = "SpecNotApplied"
"""This finding of SpecIgnored means that a part of the spec cannot be applied. A failed job is then not retried."""
RETRY_NOT_REQUESTED = "RetryNotRequested"
"""This finding of SpecIgnored means that the edit of a failed job is valid, and applies once the user asks for a
retry."""


class JobWarning(Problem):
    """A problem that does not change the job's state. It is removed when it clears."""

    since: str
    """When the warning appeared, in RFC 3339 format."""
    findings: Annotated[tuple[str, ...], Truncated(MAX_FINDINGS), OMIT_IF_EMPTY] = ()
    """Stable identifiers of the separate problems in `cause`. Only a new one repeats the alert."""
