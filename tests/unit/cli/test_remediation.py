"""Every reason that needs user action suggests a complete command."""

import shlex

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.remediation import NO_ACTION_NEEDED, REMEDIATIONS, find_remediation

WAITING = {
    Reason.CREATING_PODS, Reason.SPARE_PROMOTED, Reason.WAITING_FOR_PODS, Reason.WAITING_FOR_AGENTS, Reason.QUIESCING,
    Reason.RUNNING_PREFLIGHT, Reason.PREPARING_MOVE,
    Reason.UPDATING, Reason.UPDATED, Reason.RETRYING, Reason.RECORDS_TOO_LONG,
    Reason.QUEUED, Reason.REQUEUING, Reason.PREEMPTED, Reason.SHRINKING, Reason.GROWING,
    Reason.RESTORING, Reason.LAUNCHER_DETECTED,
    Reason.SAVING_CHECKPOINT, Reason.SELECTING_CHECKPOINT, Reason.FIRST_START, Reason.NO_CHECKPOINT_YET,
    Reason.SCRIPT_STARTED, Reason.TRAINING, Reason.RESTORE_FAILED, Reason.ROLLED_BACK,
    Reason.STEPS_SKIPPED, Reason.PRECISION_UNAVAILABLE, Reason.DRAINING,
    Reason.CHECKPOINT_INCOMPLETE, Reason.POD_DELETED, Reason.RESTART_REQUESTED, Reason.SUSPENDING, Reason.RESUMED, Reason.COMPLETED,
}  # fmt: skip


def test_every_reason_has_a_remediation_or_needs_none() -> None:
    """Adding a reason requires deciding whether it needs a remediation."""
    assert set(NO_ACTION_NEEDED) == WAITING | {Reason.UNKNOWN}


@pytest.mark.parametrize("reason", REMEDIATIONS)
def test_remediation_is_a_complete_command(reason: Reason) -> None:
    step = find_remediation(reason, "team", "tiny", node="node7")
    assert step is not None
    assert "{" not in str(step).replace("'{", "").replace('":{', ""), "a placeholder is left"
    arguments = shlex.split(step.command)
    assert arguments[0] == "kubectl"
    for part in step.command.split("&&"):
        assert "--all-namespaces" in part or "describe node" in part or "-n team" in part, "the namespace is missing"
    assert str(step) == (f"{step.prerequisite}, then {step.command}" if step.prerequisite else step.command)


@pytest.mark.parametrize("reason", REMEDIATIONS)
def test_remediation_works_without_node_or_rank(reason: Reason) -> None:
    command = find_remediation(reason, "team", "tiny")
    assert command is not None and not {"NODE", "None"} & set(shlex.split(command.command))


def test_remediation_includes_namespace_and_context() -> None:
    step = find_remediation("Unschedulable", "default", "tiny")
    assert str(step) == "kubectl -n default describe pods -l ciuic.io/job=tiny"
    again = find_remediation("CheckpointsLost", "default", "tiny")
    assert again is not None
    commands = again.with_options(" --context prod").command.split(" && ")
    assert len(commands) == 2 and all(command.endswith(" --context prod") for command in commands)


def test_unknown_reason_has_no_remediation() -> None:
    assert find_remediation("SomethingNew", "team", "tiny") is None


def test_remediation_never_suggests_the_status_command() -> None:
    """The status command displays the suggestion, so the user has already run it."""
    assert not [reason for reason, step in REMEDIATIONS.items() if "deepseek status" in step.command]


def test_invalid_spec_is_corrected_without_deleting_the_job() -> None:
    step = find_remediation("InvalidSpec", "team", "tiny")
    assert str(step) == "correct the field, then kubectl -n team apply -f FILE"
