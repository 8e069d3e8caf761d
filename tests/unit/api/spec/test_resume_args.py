"""Tests that `checkpoint.resumeArgs` either reach the training command or are rejected."""

import subprocess

import pytest

from ciuic_api.spec.checkpoint import Checkpoint
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.resume_args import build_resume_args
from ciuic_api.spec.validation import find_setting_errors


def build_spec(*command: str) -> JobSpec:
    return JobSpec(nodes=1, command=command, checkpoint=Checkpoint(resume_args=("--resume", "a b")))


@pytest.mark.parametrize(
    "command",
    [
        ("printf", "%s;"),
        ("sh", "-c", 'printf "%s;" "$@"'),
        ("env", "A=1", "/bin/bash", "-eo", "pipefail", "-c", 'true && printf "%s;" "${@}" | cat'),
        ("bash", "-ec", 'printf "%s;" "$@"', "name"),
    ],
)
def test_command_receives_the_arguments(command: tuple[str, ...]) -> None:
    spec = build_spec(*command)
    assert find_setting_errors(spec) == []
    assert subprocess.check_output((*command, *build_resume_args(spec)), text=True) == "--resume;a b;"


def test_shell_script_that_drops_the_arguments_is_rejected() -> None:
    (error,) = find_setting_errors(build_spec("bash", "-lc", "python train.py"))
    assert '"$@"' in error
    assert find_setting_errors(build_spec("bash", "run.sh", "-c", "config.yaml")) == []
