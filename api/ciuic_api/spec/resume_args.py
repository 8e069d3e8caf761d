"""Passes `checkpoint.resumeArgs` to a command. A shell would silently drop words that follow `sh -c SCRIPT`."""

import re
from collections.abc import Sequence

from ciuic_api.launchers import SHELLS

from .job import JobSpec

_ALL_PARAMETERS = re.compile(r"\$\{?[@*]")


def build_resume_args(spec: JobSpec) -> tuple[str, ...]:
    """Return the words to append to the command when a checkpoint was restored."""
    if spec.checkpoint is None or spec.checkpoint.resume_args is None:
        return ()
    if _find_shell_script(spec.full_command) == len(spec.full_command) - 1:
        return ("sh", *spec.checkpoint.resume_args)  # The first word after the script becomes $0.
    return spec.checkpoint.resume_args


def find_resume_args_error(spec: JobSpec) -> str | None:
    """Return an error message if the command would not receive its resume arguments."""
    position = _find_shell_script(spec.full_command)
    if position is None or not build_resume_args(spec) or _ALL_PARAMETERS.search(spec.full_command[position]):
        return None
    return (
        'checkpoint.resumeArgs would be ignored, because the shell script in command does not use "$@"; add it to the'
        ' training command, as in `python train.py "$@"`'
    )


def _find_shell_script(command: Sequence[str]) -> int | None:
    """Return the position of the script in a command such as `bash -lc SCRIPT`, or None for any other command."""
    shell = next((index for index, word in enumerate(command) if word.rpartition("/")[2] in SHELLS), None)
    if shell is None:
        return None
    has_script = False
    for index in range(shell + 1, len(command)):
        word = command[index]
        if word.startswith(("-", "+")):
            has_script |= re.fullmatch(r"-[a-zA-Z]*c[a-zA-Z]*", word) is not None
        elif word not in SHELLS and not re.fullmatch(r"[-+][a-z]*[oO]", command[index - 1]):  # `-o` takes a value.
            return index if has_script else None
    return None
