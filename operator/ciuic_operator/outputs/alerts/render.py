"""Renders an alert as plain text in English or Chinese. The texts for each reason come from the problem catalog.

The cause of an occurrence is never translated, because it quotes program output that users search for.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ciuic.protocol.units import format_duration
from ciuic_api.names import LOCAL_OPTION, localize_commands
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason, Severity, Text, suggest_command
from ciuic_api.signatures import find_signature
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.resume import ResumeOutcome

from .model import Alert

HEADLINES = {
    AlertKind.RESTARTING: Text("{job}: restarting ({reason})", "{job}：{reason}，正在重启"),
    AlertKind.RECOVERED: Text("{job}: training resumed after {duration}", "{job}：{duration} 后恢复训练"),
    AlertKind.NO_CHECKPOINT_YET: Text(
        "{job}: no checkpoint yet, restarting from step 0", "{job}：尚无检查点，从第 0 步重新开始"
    ),
    AlertKind.WAITING: Text("{job}: blocked ({reason})", "{job}：任务阻塞，{reason}"),
    AlertKind.FAILED: Text("{job}: failed ({reason})", "{job}：任务失败，{reason}"),
    AlertKind.COMPLETE: Text("{job}: completed", "{job}：训练完成"),
}
RESOLVED_HEADLINES = {
    AlertKind.RESTARTING: Text("{job}: no longer restarting", "{job}：重启已结束"),
    AlertKind.WAITING: Text("{job}: no longer blocked", "{job}：阻塞已解除"),
    AlertKind.FAILED: Text("{job}: the failed job was retried or deleted", "{job}：失败的任务已重试或删除"),
}
RESTARTED_HEADLINE = Text("{job}: the command is running again", "{job}：命令已重新运行")
RESTARTED_ACTION = Text(
    "Attempt {attempt} has started (restart {restarts} of this job). No step has been counted.",
    "第 {attempt} 次尝试已启动（本任务第 {restarts} 次重启），尚未统计到训练步。",
)
"""These replace the texts of a recovery if no step shows that the script trains again."""
WARNING_HEADLINE = Text("{job}: {cause} ({reason})", "{job}：{cause}（{reason}）")
RESOLVED_WARNING_HEADLINE = Text("{job}: {reason} is resolved", "{job}：{reason} 告警已解除")
ACTIONS = {
    AlertKind.RESTARTING: Text(
        "Starting attempt {attempt} (restart {restarts} of this job).",
        "正在启动第 {attempt} 次尝试（本任务第 {restarts} 次重启）。",
    ),
    AlertKind.RECOVERED: Text(
        "Attempt {attempt} is training (restart {restarts} of this job).",
        "第 {attempt} 次尝试已在训练（本任务第 {restarts} 次重启）。",
    ),
    AlertKind.NO_CHECKPOINT_YET: Text("Attempt {attempt} starts at step 0.", "第 {attempt} 次尝试从第 0 步开始。"),
    AlertKind.WAITING: Text(
        "The operator keeps retrying until the problem is fixed.", "在问题解决之前，Operator 会不断重试。"
    ),
    AlertKind.FAILED: Text("The job has stopped and will not be restarted.", "任务已停止，不再重启。"),
}

CAUSE = Text("Cause", "原因")
MEANING = Text("Meaning", "说明")
LOCATION = Text("Location", "位置")
POD = Text("pod {}", "Pod {}")
RANK = Text("rank {}", "rank {}")
NODE = Text("node {}", "节点 {}")
SEPARATOR = Text(", ", "，")
ACTION = Text("Operator action", "处理措施")
DURATION = Text("Duration", "耗时")
RECOVERED_IN = Text("{} from the failure to the next completed step", "从故障到下一个完成的训练步共 {}")
RAN_FOR = Text("{} since the job started", "自启动起共 {}")
IMPACT = Text("Impact", "影响")
LOST = Text(
    "{steps} lost (resumed from step {checkpoint} after reaching step {step}).",
    "丢失 {lost} 步（从第 {step} 步回退到第 {checkpoint} 步）。",
)
NOT_UPLOADED = Text(
    "{steps} not saved in the store (current step {step}, latest checkpoint at step {checkpoint}).",
    "{lost} 步尚未写入存储（当前第 {step} 步，存储中最新检查点为第 {checkpoint} 步）。",
)
NOTHING_LOST = Text("No steps were lost.", "训练进度无损失。")
APPROXIMATE = Text("{} The step numbers are approximate.", "{}步数为估算值。")
RESUME = Text("Resume", "续训校验")
RESUME_OUTCOMES = {
    ResumeOutcome.PENDING: Text("Not verified yet.", "尚未验证。"),
    ResumeOutcome.VERIFIED: Text("Verified (weights and optimizer match).", "已验证（权重和优化器一致）。"),
    ResumeOutcome.LOADED: Text("Loaded, but not verified.", "已加载，但未验证。"),
    ResumeOutcome.MISMATCH: Text("The state differs from the saved one.", "状态与保存时不一致。"),
    ResumeOutcome.UNVERIFIED: Text("Unverified.", "无法验证。"),
    ResumeOutcome.FAILED: Text("Failed.", "失败。"),
}
VERIFIED_WITH_DATA = Text(
    "Verified (weights, optimizer and next batch match).", "已验证（权重、优化器和下一批数据一致）。"
)
DIAGNOSTICS = Text("Diagnostics", "诊断信息")
REMEDY = Text("Remedy", "处理建议")
NEXT = Text("Next step", "下一步")

Row = tuple[str, str]
"""A label and its text."""


@dataclass(frozen=True, kw_only=True)
class RenderedAlert:
    """The parts of an alert as localized, unescaped plain text, in the order in which they are shown."""

    severity: Severity
    headline: str
    cause: Row | None = None
    lines: tuple[Row, ...] = ()
    remedy: Row | None = None
    command: Row | None = None

    def without_details(self) -> "RenderedAlert":
        return RenderedAlert(severity=self.severity, headline=self.headline)


def render_alert(alert: Alert, language: str) -> RenderedAlert:
    command = None
    remedy = None
    if not alert.resolved and alert.kind not in (AlertKind.RECOVERED, AlertKind.COMPLETE):
        options = LOCAL_OPTION if alert.is_local else ""
        command = suggest_command(alert.reason, alert.namespace, alert.job, alert.node, alert.rank, options)
        remedy = _render_remedy(alert, language)
    command = command or f"kubectl deepseek status {alert.job} -n {alert.namespace}"
    if alert.is_local:
        command = localize_commands(command)
        remedy = remedy and localize_commands(remedy)
    return RenderedAlert(
        severity=alert.severity,
        headline=_render_headline(alert, language),
        cause=(CAUSE.translate(language), alert.cause) if alert.cause else None,
        lines=tuple((label.translate(language), text) for label, text in _render_lines(alert, language)),
        remedy=(REMEDY.translate(language), remedy) if remedy else None,
        command=(NEXT.translate(language), command),
    )


def _is_only_restarted(alert: Alert) -> bool:
    return alert.kind is AlertKind.RECOVERED and alert.seconds is None


def _render_headline(alert: Alert, language: str) -> str:
    job = f"{alert.namespace}/{alert.job}"
    if isinstance(alert.kind, Reason):
        template = RESOLVED_WARNING_HEADLINE if alert.resolved else WARNING_HEADLINE
        cause = alert.kind.entry.cause.translate(language).rstrip(".。")
        return template.translate(language).format(job=job, cause=cause, reason=alert.kind)
    if _is_only_restarted(alert):
        return RESTARTED_HEADLINE.translate(language).format(job=job)
    headlines = RESOLVED_HEADLINES if alert.resolved else HEADLINES
    duration = format_duration(alert.seconds or 0)
    return headlines[alert.kind].translate(language).format(job=job, reason=alert.reason, duration=duration)


def _render_lines(alert: Alert, language: str) -> Iterator[tuple[Text, str]]:
    parts = ((RANK, alert.rank), (POD, alert.slot), (NODE, alert.node))
    if location := [text.translate(language).format(value) for text, value in parts if value is not None]:
        yield LOCATION, SEPARATOR.translate(language).join(location)
    reason = Reason.parse(alert.reason)
    if isinstance(alert.kind, Reason):
        action = reason.entry.effect
    else:
        action = RESTARTED_ACTION if _is_only_restarted(alert) else ACTIONS.get(alert.kind)
        if reason is not Reason.UNKNOWN and alert.kind not in (AlertKind.COMPLETE, AlertKind.NO_CHECKPOINT_YET):
            yield MEANING, f"{reason}: {reason.entry.cause.translate(language)}"
    signature = find_signature(alert.signature)
    if signature is not None and language != "en":  # The cause already has the English text.
        yield MEANING, f"{signature.name}: {signature.cause.translate(language)}"
    if action is not None and not alert.resolved:
        yield ACTION, action.translate(language).format(attempt=alert.attempt, restarts=alert.restarts)
    if alert.seconds is not None:
        template = RECOVERED_IN if alert.kind is AlertKind.RECOVERED else RAN_FOR
        yield DURATION, template.translate(language).format(format_duration(alert.seconds))
    if alert.lost_steps is not None:
        yield IMPACT, _render_impact(alert, alert.lost_steps, language)
    if alert.resume is not None:
        outcome = VERIFIED_WITH_DATA if alert.resume.is_data_compared else RESUME_OUTCOMES[alert.resume.outcome]
        yield RESUME, f"{outcome.translate(language)} {alert.resume.cause or ''}".rstrip()
    if alert.diagnostics_uri:
        yield DIAGNOSTICS, alert.diagnostics_uri


def _render_impact(alert: Alert, lost: int, language: str) -> str:
    if not lost:
        template = NOTHING_LOST
    elif alert.kind in (AlertKind.RECOVERED, AlertKind.NO_CHECKPOINT_YET):
        template = LOST
    else:
        template = NOT_UPLOADED
    impact = template.translate(language).format(
        lost=lost, steps=format_count(lost, "step"), step=alert.step, checkpoint=alert.checkpoint_step
    )
    if alert.is_step_approximate:
        return APPROXIMATE.translate(language).format(impact)
    return impact


def _render_remedy(alert: Alert, language: str) -> str | None:
    """Return the remedy.

    A detector's own remedy exists only in English, so other languages get the general one first.
    """
    signature = find_signature(alert.signature)
    if signature is not None and alert.remedy == signature.remedy.en:
        return signature.remedy.translate(language)
    general = Reason.parse(alert.reason).entry.remedy
    if general is None:
        return alert.remedy
    if alert.remedy in (None, general.en):
        return general.translate(language)
    if language == "en":
        return alert.remedy
    return f"{general.translate(language)} {alert.remedy}"
