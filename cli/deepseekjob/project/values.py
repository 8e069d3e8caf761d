"""Checks the values of a task without a cluster, whether they come from options or from Python.

Errors name the option.
"""

import math
import posixpath
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path, PurePath

from ciuic_api.names import MAX_JOB_NAME, OBJECT_NAME, RESERVED_ENV
from ciuic_api.schema import parse_quantity
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.watchdog import MAX_RESTARTS
from deepseekjob.errors import ClientError

from .command import split_words
from .durations import parse_duration
from .task import Task

MIN_MEMORY_BYTES = 2**20
"""A smaller amount lacks its unit."""
_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_USUAL_VARIABLE_NAME = re.compile(r"[A-Z]+[0-9]?(_[A-Z0-9]+)*")
MAX_TIME_LIMIT = timedelta(days=1000)
_LABEL_WORD = r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?"
_LABEL = re.compile(rf"([a-z0-9]([a-z0-9.-]{{0,251}}[a-z0-9])?/)?{_LABEL_WORD}=({_LABEL_WORD})?", re.ASCII)


def check_values(task: Task) -> Task:
    """Return the task with numbers converted to text wherever a job needs text. Raises ClientError."""
    if not Path(task.directory).is_dir():
        raise ClientError(f"directory is '{task.directory}', which is not a directory; name that of the project")
    if isinstance(task.gpus, str):
        task = replace(task, gpus=parse_gpus(task.gpus))
    _check_count("--nodes", task.nodes, 1, 4096)
    _check_count("--gpus", task.gpus, 0, 64)
    _check_count("--max-restarts", task.max_restarts, 0, MAX_RESTARTS)
    if task.time_limit is not None:
        parse_time_limit(task.time_limit)
    if task.name is not None and not (OBJECT_NAME.fullmatch(str(task.name)) and len(task.name) <= MAX_JOB_NAME):
        spelling = re.sub("[^a-z0-9]+", "-", str(task.name).lower())[:MAX_JOB_NAME].strip("-") or "my-run"
        raise ClientError(
            f"--name is {task.name!r}, but a name has up to {MAX_JOB_NAME} lowercase letters and digits, with dashes or"
            f" dots between them; write --name {spelling}"
        )
    if task.resume is not None and not (isinstance(task.resume, str) and OBJECT_NAME.fullmatch(task.resume)):
        raise ClientError(
            f"--resume is {task.resume!r}, but it takes the name of a job; `kubectl deepseek list` shows them. Put an"
            " option of your script after --"
        )
    _check_save_paths(task)
    resume_args = task.resume_args
    if isinstance(resume_args, str):
        resume_args = split_words("--resume-args", resume_args)
    if task.accelerator is not None and task.accelerator not in list(Accelerator):
        raise ClientError(f"--accelerator is {task.accelerator!r}; choose one of {', '.join(Accelerator)}")
    if task.cpu is not None:
        task = replace(task, cpu=str(task.cpu))
    if task.memory is not None:
        task = replace(task, memory=_check_memory(str(task.memory)))
    for name, value in (("data", task.data), ("mounts", task.mounts)):
        if isinstance(value, str):
            raise ClientError(f"{name} is the string {value!r}; pass a list, such as [{value!r}]")
    if task.no_requirements and (option := find_package_option(task)):
        raise ClientError(f"{option} and --no-requirements cannot be combined; remove one of them")
    return replace(
        task,
        resume_args=[str(word) for word in resume_args],
        labels=_check_labels(task.labels),
        env=_check_variables("--env", task.env),
        secrets=_check_variables("--secret", task.secrets),
    )


def find_package_option(task: Task) -> str | None:
    """Return an option with which the task selects packages, or None if it has none."""
    if task.extras:
        return "--extra"
    return None if task.requirements is None else "--requirements"


def parse_gpus(text: str) -> int:
    """Return a number of GPUs. Raises ClientError, with advice for a type as in `H100:8`."""
    if re.fullmatch(r"-?\d+", text):
        return int(text)
    count = text.rpartition(":")[2]
    if not count.isdecimal():
        count = "1"
    raise ClientError(
        f"--gpus is {text!r}, but it takes only a number; write --gpus {count}. To choose the type,"
        " add --class with a class for it (`kubectl get dsjc`), or set podTemplate.spec.nodeSelector in a job file"
    )


def parse_time_limit(value: str | timedelta) -> int:
    """Return a time limit in seconds. Raises ClientError."""
    duration = value if isinstance(value, timedelta) else parse_duration(str(value))
    if duration is None or not timedelta(0) < duration <= MAX_TIME_LIMIT:
        raise ClientError(
            f"--time is '{value}'; write a duration of up to {MAX_TIME_LIMIT.days} days with its unit, such as 90m, 12h"
            " or 2d, or as H:MM:SS or D-HH:MM:SS"
        )
    return math.ceil(duration.total_seconds())


def describe_variable(option: str, name: str) -> str:
    """Return an option with the name of its variable for an error.

    `--secret $TOKEN` has put the value in that place.
    """
    if option == "--secret" and not _USUAL_VARIABLE_NAME.fullmatch(name):
        return f"{option} (its argument is not shown, because it may be the value)"
    return f"{option} {name}"


def _check_count(option: str, value: object, lowest: int, highest: int) -> None:
    if value is not None and not (type(value) is int and lowest <= value <= highest):
        raise ClientError(f"{option} is {value!r}; use a whole number from {lowest} to {highest}")


def _check_save_paths(task: Task) -> None:
    if task.checkpoint_directory and not posixpath.normpath(task.checkpoint_directory).strip("/"):
        raise ClientError("--checkpoint-directory is /, which has all files; name the directory of the saves")
    patterns = [("--checkpoint-exclude", posixpath.normpath(pattern)) for pattern in task.checkpoint_exclude]
    if task.checkpoint_pattern is not None:
        patterns.append(("--checkpoint-pattern", task.checkpoint_pattern))
    for option, pattern in patterns:
        if pattern.startswith(("/", "./")) or pattern.endswith("/"):
            raise ClientError(
                f"{option} is {pattern!r}; write a name or a path relative to the directory of the saves, without a"
                " leading ./ or a slash at either end, such as step-* or runs/cache"
            )


def _check_memory(text: str) -> str:
    with suppress(ValueError, ArithmeticError):  # The validation of the job explains a wrong unit.
        if parse_quantity(text) < MIN_MEMORY_BYTES:
            example = f"{text}Gi" if text.isdecimal() and int(text) else "64Gi"
            raise ClientError(f"--memory is {text}, which Kubernetes reads as less than 1 MiB; write {example}")
    return text


def _check_labels(given: Mapping[str, object]) -> dict[str, str]:
    labels = _convert_to_text("--label", given)
    for key, value in labels.items():
        if not _LABEL.fullmatch(f"{key}={value}"):
            raise ClientError(
                f"--label {key}={value} is not a valid label; use up to 63 letters, digits, dots, dashes and"
                " underscores in the key and in the value, with a letter or digit at both ends"
            )
    return labels


def _check_variables(option: str, variables: Mapping[str, object]) -> dict[str, str]:
    texts = _convert_to_text(option, variables)
    for name in texts:
        if not _VARIABLE_NAME.fullmatch(name):
            raise ClientError(
                f"{describe_variable(option, name)} has an invalid variable name; use letters, digits and _ in it"
            )
        if name in RESERVED_ENV:
            raise ClientError(f"{option} {name} sets a variable that is reserved for starting the ranks; remove it")
    return texts


def _convert_to_text(option: str, values: object) -> dict[str, str]:
    if not isinstance(values, Mapping):
        raise ClientError(f"{option} is a {type(values).__name__}; pass a dictionary of names and values")
    for name, value in values.items():
        if not isinstance(value, str | int | float | PurePath):
            raise ClientError(f"the value of {option} {name} has the type {type(value).__name__}; pass a string")
    return {str(name): str(value) for name, value in values.items()}
