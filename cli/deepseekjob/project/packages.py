"""Chooses what the pods install, as a value for `code.requirements`, and says what that leaves out.

Without --requirements, requirements.txt is installed. The Python project is installed instead if there is no such file,
or if the user works with uv or asks for extras.

The pods install before the command starts, so the extras of each `uv run` in the command and its shell scripts are
collected here. A `uv run` at the start of the command then has nothing left to do. It is removed, because only a direct
command has its launcher recognized in advance and can start in a spare pod.
"""

import os
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from ciuic_api.requirements import (
    LOCK_FILE,
    PYPROJECT,
    REPLACE_TORCH,
    SETUP_SCRIPT,
    PythonProject,
    find_uv_calls,
    is_project,
    normalize_name,
    parse_requirement,
    read_requirements_file,
    split_extras,
)
from deepseekjob.cluster.job_summary import get_command
from deepseekjob.cluster.kube import Json
from deepseekjob.errors import ClientError
from deepseekjob.notices import format_names, report_hint, report_warning

from .snapshot import ProjectFiles
from .task import Task

DEFAULT_REQUIREMENTS = "requirements.txt"
OTHER_LISTS = ("poetry.lock", "pdm.lock", "Pipfile", "environment.yml", "environment.yaml")
MAX_LISTED_PACKAGES = 8
UV_FLAGS = ("--frozen", "--locked", "--no-sync", "--active", "--no-dev", "--all-extras", "--quiet", "-q", "--")
UV_VALUE_OPTIONS = ("--extra", "--group", "--python", "-p", "--env-file", "--project", "--package", "--index")
_UV_ADDITION = re.compile(r"-w|--with(-editable|-requirements)?")
_INLINE_DEPENDENCIES = re.compile(r"""^# /// script\n(#.*\n)*?# *dependencies *= *\[[#\s]*["']""", re.MULTILINE)
_UV_SELECTION = re.compile(r"--(?:extra|group)[ =]([\w.-]+)")


def apply_packages(spec: Json, task: Task, files: ProjectFiles, given: str | None) -> None:
    """Set `code.requirements`, and report it. `given` is its value in the job file. Raises ClientError."""
    if task.no_requirements:
        return
    uv_calls = find_uv_calls(files.root, get_command(spec))
    path, extras = split_extras(str(task.requirements or given or ""))
    extras += map(normalize_name, task.extras)
    path = _choose_file(files, path, prefers_project=bool(uv_calls or extras))
    if extras and not is_project(path):
        raise ClientError(f"--extra {extras[0]} needs {PYPROJECT} or {SETUP_SCRIPT}; select one with --requirements")
    for arguments in re.findall(r"\buv run ([^;&|\n]*)", "\n".join(uv_calls)):
        _check_uv_run(arguments.split(), files, path or DEFAULT_REQUIREMENTS)
    if is_project(path):
        project = _read_project(files.root / path)
        extras = _select_extras(project, extras, uv_calls)
        _report_project(project, path, extras, files)
    elif path:
        _report_packages(path, read_requirements_file(files.root / path, report_hint), files.read_text(path))
    if extras:
        spec["code"]["requirements"] = f"{path}[{','.join(extras)}]"
    elif path:
        spec["code"]["requirements"] = path
    spec["command"] = remove_uv_run(spec["command"])
    if not task.requirements and not given:
        _report_unused(files, path)


def _check_uv_run(words: Sequence[str], files: ProjectFiles, path: str) -> None:
    """Refuse packages that uv would fetch itself, without the job's index and without the same versions in all pods."""
    remedy = "add them with `uv add`" if path == PYPROJECT else f"list them in {path}"
    for previous, word in pairwise(("", *words)):
        option = word.partition("=")[0]
        if _UV_ADDITION.fullmatch(option):
            raise ClientError(
                f"the pods do not install the packages of `uv run {option}`; {remedy}, and remove {option}"
            )
        if word.startswith("-") or previous in UV_VALUE_OPTIONS:
            continue
        is_uploaded = word.endswith(".py") and os.path.normpath(word) in files.sizes
        if is_uploaded and _INLINE_DEPENDENCIES.search(files.read_text(word)):
            raise ClientError(
                f"the pods do not install the inline dependencies of {word}; {remedy}, and write `uv run python {word}`"
            )
        return


def _choose_file(files: ProjectFiles, requested: str, *, prefers_project: bool) -> str:
    """Return the file to install, or an empty string if none was requested and the project has none."""
    if requested:
        path = Path(os.path.relpath(files.root / requested, files.root)).as_posix()
        if path not in files.names:
            raise ClientError(
                f"the requirements file {requested} is not among the uploaded files;"
                " it must be in this directory and not be ignored"
            )
        return path
    project_file = _find_project_file(files)
    if project_file and (prefers_project or files.includes(LOCK_FILE)):
        return project_file
    if files.includes(DEFAULT_REQUIREMENTS):
        return DEFAULT_REQUIREMENTS
    return project_file


def _find_project_file(files: ProjectFiles) -> str:
    """Return the file that describes a project, or an empty string. Many pyproject.toml files only configure tools."""
    if files.includes(PYPROJECT):
        project = _read_project(files.root / PYPROJECT)
        if project.get("project") or project.get("build-system") or project.groups:
            return PYPROJECT
    if files.includes(SETUP_SCRIPT):
        return SETUP_SCRIPT
    return ""


def _read_project(file: Path) -> PythonProject:
    try:
        return PythonProject.read(file.parent)
    except ValueError as error:
        raise ClientError(f"{PYPROJECT} is not valid: {error}; correct it, or add --no-requirements") from error


def _select_extras(project: PythonProject, requested: Sequence[str], uv_calls: Sequence[str]) -> list[str]:
    """Return the extras and groups to install. Those that the user has named replace those of the calls of uv."""
    known = [*project.extras, *project.groups]
    names = list(requested)
    is_complete = project.get("project") and "optional-dependencies" not in (project.get("project", "dynamic") or ())
    if is_complete and (unknown := [name for name in names if name not in known]):
        raise ClientError(f"{PYPROJECT} has no extra or group {unknown[0]}; it has {', '.join(known) or 'none'}")
    if not requested:
        # The options of the script that uv starts look the same, so only names that the project has are taken.
        found = map(normalize_name, _UV_SELECTION.findall("\n".join(uv_calls)))
        names = [name for name in found if name in known]
        if any("--all-extras" in call for call in uv_calls):
            names += project.extras
    defaults = project.get("tool", "uv", "default-groups") or ()
    if defaults == "all":
        names += project.groups
    else:
        names += map(normalize_name, defaults)
    return list(dict.fromkeys(names))


def remove_uv_run(command: Sequence[str]) -> list[str]:
    """Return the command that a leading `uv run` starts.

    If uv has more to do than to install, the command is unchanged.
    """
    words = list(command[2:])
    if list(command[:2]) != ["uv", "run"]:
        return list(command)
    while words:
        if words[0] in ("--extra", "--group"):
            del words[:2]
        elif words[0] in UV_FLAGS or _UV_SELECTION.fullmatch(words[0]):
            del words[0]
        elif words[0] == "-m" or words[0].endswith(".py"):
            return ["python", *words]
        elif words[0].startswith("-"):
            break
        else:
            return words
    return list(command)


def _report_project(project: PythonProject, path: str, extras: Sequence[str], files: ProjectFiles) -> None:
    """Say what the pods install from a Python project, and where that differs from what uv or pip would do here."""
    lines = [*(project.get("project", "dependencies") or ()), *project.list_group_requirements(extras)]
    for name in extras:
        lines += project.extras.get(name, ())
    lock = Path(path).with_name(LOCK_FILE).as_posix()
    is_locked = files.includes(lock)
    subject = path
    if extras:
        subject += f" with {', '.join(extras)}"
    if is_locked:
        subject += f", in the versions of {lock}"
    _report_packages(subject, lines, files.read_text(path))
    if not is_locked and (files.root / lock).exists():
        report_warning(f"{lock} is ignored, so its versions are not used; to use them, run `git add --force {lock}`")
    if unused := [name for name in (*project.extras, *project.groups) if name not in extras]:
        report_hint(f"Not installed: the extras and groups {', '.join(unused)}. Add one with --extra NAME.")
    packages = {parse_requirement(line)[0] for line in lines}
    if is_locked:
        locked = files.read_text(lock)
        if missing := sorted(name for name in packages if f'name = "{name}"' not in locked):
            report_warning(f"{lock} lacks {', '.join(missing)}, which will not be installed; run `uv lock`")
    _warn_about_indexes(project, path, packages)


def _warn_about_indexes(project: PythonProject, path: str, packages: set[str]) -> None:
    for name, sources in project.get_table("tool", "uv", "sources").items():
        if not isinstance(sources, list):
            sources = [sources]
        has_index = any("index" in source for source in sources)
        if has_index and name in packages and not name.startswith(("torch", "triton", "pytorch-triton")):
            report_warning(
                f"{path} takes {name} from its own index, but the pods search only the job's; if that lacks {name} or"
                " has another package with this name, add the index to packageIndex in the job or its class"
            )


def _report_packages(subject: str, lines: Sequence[str], text: str) -> None:
    names = dict.fromkeys(parse_requirement(line)[0] for line in lines)
    names.pop("", None)  # Paths and options name no package.
    if names:
        subject += f": {format_names(list(names), MAX_LISTED_PACKAGES)}"
    report_hint(f"Each pod installs {subject}.")
    if "torch" in names and REPLACE_TORCH not in text:
        report_hint("If the image has PyTorch, that version is kept, whichever one the project asks for.")


def _report_unused(files: ProjectFiles, chosen: str) -> None:
    for name in (DEFAULT_REQUIREMENTS, _find_project_file(files)):
        if name and name != chosen and files.includes(name):
            report_hint(f"Not installed: {name}. To install it instead, add --requirements {name}.")
    if unsupported := [name for name in OTHER_LISTS if files.includes(name)]:
        report_hint(
            f"Not installed: {', '.join(unsupported)}. To use such a list, export it to {DEFAULT_REQUIREMENTS}."
        )
