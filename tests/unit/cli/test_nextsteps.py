"""Each reason that stops a job names a command; each command is whole."""

import shlex

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.remediation import NO_ACTION_NEEDED, REMEDIATIONS, find_remediation

WAITING = {
    Reason.CREATING_PODS, Reason.SPARE_PROMOTED, Reason.WAITING_FOR_PODS, Reason.WAITING_FOR_AGENTS, Reason.QUIESCING,
    Reason.RESTORING,
    Reason.SAVING_CHECKPOINT, Reason.SELECTING_CHECKPOINT, Reason.FIRST_START, Reason.NO_CHECKPOINT_YET,
    Reason.SCRIPT_STARTED, Reason.TRAINING, Reason.RESTORE_FAILED, Reason.ROLLED_BACK,
    Reason.STEPS_SKIPPED, Reason.PRECISION_UNAVAILABLE, Reason.DRAINING,
    Reason.CHECKPOINT_INCOMPLETE, Reason.POD_DELETED, Reason.RESTART_REQUESTED, Reason.SUSPENDING, Reason.RESUMED, Reason.COMPLETED,
}  # fmt: skip


def test_every_reason_is_either_waited_for_or_has_its_step() -> None:
    """A new reason must be thought about here."""
    assert set(NO_ACTION_NEEDED) == WAITING | {Reason.UNKNOWN}


@pytest.mark.parametrize("reason", REMEDIATIONS)
def test_a_step_can_be_typed(reason: Reason) -> None:
    step = find_remediation(reason, "team", "tiny", node="node7")
    assert step is not None
    assert "{" not in str(step).replace("'{", "").replace('":{', ""), "a placeholder is left"
    words = shlex.split(step.command)
    assert words[0] == "kubectl"
    for part in step.command.split("&&"):
        assert "--all-namespaces" in part or "describe node" in part or "-n team" in part, "the namespace is missing"
    assert str(step) == (f"{step.prerequisite}, then {step.command}" if step.prerequisite else step.command)


@pytest.mark.parametrize("reason", REMEDIATIONS)
def test_without_a_place_it_can_be_typed_too(reason: Reason) -> None:
    command = find_remediation(reason, "team", "tiny")
    assert command is not None and not {"NODE", "None"} & set(shlex.split(command.command))


def test_whoever_reads_it_may_be_elsewhere() -> None:
    step = find_remediation("Unschedulable", "default", "tiny")
    assert str(step) == "kubectl -n default describe pods -l ciuic.io/job=tiny"
    again = find_remediation("CheckpointsLost", "default", "tiny")
    assert again is not None
    commands = again.with_options(" --context prod").command.split(" && ")
    assert len(commands) == 2 and all(one.endswith(" --context prod") for one in commands)


def test_an_unknown_reason_of_a_newer_operator_is_no_error() -> None:
    assert find_remediation("SomethingNew", "team", "tiny") is None


def test_status_does_not_name_itself() -> None:
    """It shows the step: who reads it has typed that command."""
    assert not [reason for reason, step in REMEDIATIONS.items() if "deepseek status" in step.command]
