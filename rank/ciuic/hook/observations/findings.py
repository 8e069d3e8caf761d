"""Reports what weakens the job's protection. The agent turns each finding into a warning in the job's status."""

from __future__ import annotations

from ciuic.protocol.records import Finding

from ..patching import guarded
from .record import MAX_ENTRIES, Record

CauseAndRemedy = tuple[str, str]
"""A cause and its remedy, both as complete sentences."""


class Findings:
    """The warnings of this process about saves and resumes."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.reset()

    def reset(self) -> None:
        self.inexact_setting: CauseAndRemedy | None = None
        """The last warning about a setting that makes a resume of the running stage inexact."""

    def begin_stage(self) -> None:
        """Forget the setting of the previous stage. Its warnings stay in the record."""
        self.inexact_setting = None

    @guarded
    def warn(self, cause: str, remedy: str, *, affects_resume: bool = False) -> None:
        """Report a setting, and remember it if it makes a resume inexact."""
        if affects_resume:
            self.inexact_setting = cause, remedy
        self.add(Finding(cause, remedy, affects_resume))

    def add(self, finding: Finding) -> None:
        """Report a finding, unless it is known or the record is full."""
        findings = self._record.observations.findings
        if self._record.is_enabled and finding not in findings and len(findings) < MAX_ENTRIES:
            self._record.update(findings=(*findings, finding))

    def require(self, framework: str, owner: object, name: str) -> bool:
        """Return whether a module or class has a function, and warn if it does not.

        The framework is then a fork or an unknown version.
        """
        if callable(getattr(owner, name, None)):
            return True
        self.warn(
            f"This version of {framework} has no function {getattr(owner, '__name__', owner)}.{name}, so its saves or"
            " steps are not observed.",
            "Use another version. Alternatively, set checkpoint.directory in a new job, and checkpoint.completionMarker"
            " to the file that is written last.",
        )
        return False
