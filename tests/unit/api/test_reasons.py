"""Tests of the problem catalog and of what is derived from it."""

import re
import shlex

import pytest

from ciuic_api.reasons import WARNINGS, Reason, Severity, Text, suggest_command
from ciuic_api.spec.alerts import AlertRoute
from ciuic_api.status.job import JobStatus
from ciuic_operator.model.plan import Notice, set_warning
from ciuic_operator.model.status import fit_to_schema
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from tests.support.builders import NOW, job, status, world

WITH_COMMAND = [reason for reason in Reason if reason.entry.command is not None]


def test_every_text_is_a_sentence_in_both_languages() -> None:
    for reason in Reason:
        for text in (value for value in vars(reason.entry).values() if isinstance(value, Text)):
            assert text.en.endswith(".") and text.en.isascii(), reason
            assert text.zh.endswith("。") and re.search(r"[\u4e00-\u9fff]", text.zh), reason


def test_every_problem_that_needs_a_user_has_a_remedy() -> None:
    for reason in Reason:
        entry = reason.entry
        if entry.blocks or entry.severity is Severity.CRITICAL or entry.alert:
            assert entry.remedy is not None, reason


def test_all_warnings_fit_in_the_status_and_each_can_alert() -> None:
    before = after = status()
    for reason in WARNINGS:
        after = set_warning(world(job(before)), after, reason, Notice("Something happened."))
    persisted = JobStatus.model_validate(fit_to_schema(after).to_json())
    assert {warning.reason for warning in persisted.warnings} == set(WARNINGS)
    alerts = list(detect_alerts(job(persisted), before, NOW))
    assert [alert.kind for alert in alerts] == list(WARNINGS)
    assert all(AlertRoute(receiver="oncall", when=(alert.reason,)).accepts(alert.kind) for alert in alerts)


def test_warnings_of_healthy_jobs_alert_only_on_request() -> None:
    route = AlertRoute(receiver="oncall")
    assert route.accepts(Reason.SNAPSHOTS_FAILING)
    assert not route.accepts(Reason.TRAINER_WARNING)


@pytest.mark.parametrize("node", ["node7", None])
def test_commands_are_complete(node: str | None) -> None:
    for reason in WITH_COMMAND:
        for command in str(suggest_command(reason, "team", "tiny", node, options=" --context prod")).split(" && "):
            assert command.startswith("kubectl ") and command.endswith(" --context prod")
            assert "{" not in command and "None" not in shlex.split(command)
            assert "--all-namespaces" in command or "describe node" in command or "-n team" in command
            assert "deepseek status" not in command, "that command displays the suggestion"


def test_reason_of_another_version_has_no_command() -> None:
    assert suggest_command("SomethingNew", "team", "tiny") is None
