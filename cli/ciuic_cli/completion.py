"""Shell completion through kubectl's protocol for plugins.

kubectl runs `kubectl_complete-deepseek` with the words after `deepseek`, of which the last is the one to complete. The
output has one candidate per line, with an optional description after a tab, and ends with a directive.
"""

import enum
import inspect
from collections.abc import Sequence
from pathlib import Path
from typing import Any, get_args

from deepseekjob.cluster import kube
from deepseekjob.errors import ClientError

COMPLETE_FILES = ":0"
NO_FILES = ":4"
JOB_PARAMETERS = ("name", "names", "job_names")


def complete(root: Any, words: Sequence[str]) -> list[str]:
    """Return the output lines for a command line. `root` is the top-level command object of the CLI."""
    *previous, incomplete = words or [""]
    command, values, position, pending = _parse_words(root, previous)
    if pending is None and incomplete.startswith("--") and "=" in incomplete:
        flag, _, incomplete = incomplete.partition("=")
        pending = _get_options(command).get(flag)
    if pending is None and incomplete.startswith("-"):
        candidates = [
            f"{flag}\t{option.help or ''}" for flag, option in _get_options(command).items() if not option.hidden
        ]
    elif pending is None and hasattr(command, "commands"):
        candidates = [f"{name}\t{child.get_short_help_str(80)}" for name, child in command.commands.items()]
    else:
        parameter = pending or _find_argument(command, position)
        if parameter is None:
            return [NO_FILES]
        if Path in _get_types(command, parameter):
            return [COMPLETE_FILES]
        candidates = list_choices(command, parameter) or _list_names(parameter, values)
    return [*(candidate for candidate in candidates if candidate.startswith(incomplete)), NO_FILES]


def list_choices(command: Any, parameter: Any) -> list[str]:
    """Return the values of a parameter whose type is an enum, or an empty list."""
    return [member.value for kind in _get_types(command, parameter) if issubclass(kind, enum.Enum) for member in kind]


def _get_types(command: Any, parameter: Any) -> list[type]:
    """Return the classes in a parameter's annotation. Typer's own representation of them differs between versions."""
    annotated = inspect.signature(command.callback).parameters[parameter.name].annotation
    annotation = get_args(annotated)[0]
    return [kind for kind in get_args(annotation) or (annotation,) if isinstance(kind, type)]


def _find_argument(command: Any, position: int) -> Any:
    """Return the argument at a position, or None. A last argument that takes many values has all later positions."""
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    for index, argument in enumerate(arguments):
        if index == position or argument.nargs == -1:
            return argument
    return None


def _get_options(command: Any) -> dict[str, Any]:
    options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
    return {flag: option for option in options for flag in (*option.opts, *option.secondary_opts)}


def _parse_words(command: Any, words: Sequence[str]) -> tuple[Any, dict[str, str], int, Any]:
    """Return the subcommand, its option values by name, its number of arguments, and the option that awaits a value."""
    values: dict[str, str] = {}
    position = 0
    pending = None
    for word in words:
        flag, separator, value = word.partition("=")
        if pending is not None:
            values[pending.name] = word
            pending = None
        elif (option := _get_options(command).get(flag)) is not None:
            if separator:
                values[option.name] = value
            elif not option.is_flag:
                pending = option
        elif word in getattr(command, "commands", ()):
            command = command.commands[word]
        else:
            position += 1
    return command, values, position, pending


def _list_names(parameter: Any, values: dict[str, str]) -> list[str]:
    """Return the contexts, namespaces, jobs or nodes that a parameter can name."""
    kubeconfig = Path(values["kubeconfig"]) if "kubeconfig" in values else None
    try:
        if parameter.name == "context":
            return kube.list_contexts(kubeconfig)
        if parameter.name not in (*JOB_PARAMETERS, "namespace", "node"):
            return []
        cluster = kube.connect(kubeconfig, values.get("context"), values.get("namespace"))
        if parameter.name in JOB_PARAMETERS:
            objects = cluster.list_jobs()
        elif parameter.name == "namespace":
            objects = cluster.list_objects("/api/v1/namespaces")
        else:
            objects = cluster.list_objects("/api/v1/nodes")
    except ClientError:
        return []  # An error message would be printed into the middle of the user's command line.
    return [entry["metadata"]["name"] for entry in objects]
