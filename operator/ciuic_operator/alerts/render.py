"""Renders an alert as plain text in English or Chinese.

The status message is never translated, because it quotes program output that users search for.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.remediation import Remediation, find_remediation
from ciuic_api.spec.alerts import AlertKind

from .model import Alert, Severity


@dataclass(frozen=True, kw_only=True)
class Locale:
    """The labels and `str.format` templates for alerts in one language."""

    headlines: Mapping[AlertKind, str]
    resolved_headlines: Mapping[AlertKind, str]
    """The headline templates for resolved alerts."""
    actions: Mapping[AlertKind, str]
    """Descriptions of the action that the operator takes for each kind of alert."""
    reason: str
    location: str
    slot: str
    rank: str
    node: str
    separator: str
    """The separator between the slot, rank and node in an alert's location."""
    action: str
    duration: str
    recovered_in: str
    ran_for: str
    impact: str
    lost: str
    not_uploaded: str
    """The template for completed steps that no checkpoint in S3 covers yet."""
    nothing_lost: str
    diagnostics: str
    details: str
    next: str
    then: str
    """The text that joins a manual prerequisite to the suggested command."""
    many: str
    more: str
    dropped: str
    meanings: Mapping[Reason, str]
    prerequisites: Mapping[Reason, str]
    """Translations of the manual steps that users must complete before running a suggested command."""

    def describe_reason(self, reason: str) -> str:
        return next((text for known, text in self.meanings.items() if known == reason), "")


@dataclass(frozen=True, kw_only=True)
class RenderedAlert:
    """The parts of an alert as localized, unescaped plain text."""

    severity: Severity
    headline: str
    lines: tuple[tuple[str, str], ...] = ()
    """The lines below the alert's headline, as (label, text) pairs."""
    details: tuple[str, str] | None = None
    """The status message as a (label, text) pair. It is truncated first if the alert is too long."""
    next: tuple[str, str, str] | None = None
    """The suggested next step, as (label, manual prerequisite, command)."""

    def without_details(self) -> "RenderedAlert":
        return replace(self, lines=(), details=None, next=None)


def render_alert(alert: Alert, locale: Locale) -> RenderedAlert:
    name = f"{alert.namespace}/{alert.job}"
    headline = (locale.resolved_headlines if alert.resolved else locale.headlines)[alert.kind]
    return RenderedAlert(
        severity=alert.severity,
        headline=headline.format(job=name, reason=alert.reason, duration=format_duration(alert.seconds or 0)),
        lines=tuple(_render_lines(alert, locale)),
        details=(locale.details, alert.message) if alert.message else None,
        next=(locale.next, *_render_remediation(alert, locale)),
    )


def _render_lines(alert: Alert, locale: Locale) -> list[tuple[str, str]]:
    lines: list[tuple[str, str]] = []
    meaning = locale.describe_reason(alert.reason)
    if meaning and alert.kind not in (AlertKind.COMPLETE, AlertKind.NO_CHECKPOINT_YET):
        lines.append((locale.reason, f"{alert.reason}: {meaning}"))
    locations = ((locale.slot, alert.slot), (locale.rank, alert.rank), (locale.node, alert.node))
    location = locale.separator.join(text.format(value) for text, value in locations if value is not None)
    if location:
        lines.append((locale.location, location))
    if not alert.resolved and (action := locale.actions.get(alert.kind)):
        lines.append((locale.action, action.format(attempt=alert.attempt, restarts=alert.restarts)))
    if alert.seconds is not None:
        template = locale.recovered_in if alert.kind is AlertKind.RECOVERED else locale.ran_for
        lines.append((locale.duration, template.format(duration=format_duration(alert.seconds))))
    if (lost := alert.lost_steps) is not None:
        text = locale.lost if alert.kind in (AlertKind.RECOVERED, AlertKind.NO_CHECKPOINT_YET) else locale.not_uploaded
        cost = text.format(
            lost=lost, steps=format_count(lost, "step"), step=alert.step, checkpoint=alert.checkpoint_step
        )
        lines.append((locale.impact, cost if lost else locale.nothing_lost))
    if alert.diagnostics_uri:
        lines.append((locale.diagnostics, alert.diagnostics_uri))
    return lines


def _render_remediation(alert: Alert, locale: Locale) -> tuple[str, str]:
    """Return the manual prerequisite and suggested command for an alert. The default command shows the job's status."""
    show_status = Remediation(f"kubectl deepseek status {alert.job} -n {alert.namespace}")
    step = show_status
    if not alert.resolved and alert.kind not in (AlertKind.RECOVERED, AlertKind.COMPLETE):
        step = find_remediation(alert.reason, alert.namespace, alert.job, alert.node, alert.rank) or show_status
    if not step.prerequisite:
        return "", step.command
    prerequisite = next(
        (text for known, text in locale.prerequisites.items() if known == alert.reason), step.prerequisite
    )
    return prerequisite, step.command


def format_duration(seconds: int) -> str:
    """Format a duration with at most two units, for example 42 s, 3 min 5 s or 3 d 4 h."""
    for size, unit, small, small_unit in ((86400, "d", 3600, "h"), (3600, "h", 60, "min"), (60, "min", 1, "s")):
        if seconds >= size:
            rest = seconds % size // small
            return f"{seconds // size} {unit} {rest} {small_unit}" if rest else f"{seconds // size} {unit}"
    return f"{seconds} s"
