"""The meaning of `code.requirements`, which the client checks and the agent installs.

The value is a pip requirements file, or the pyproject.toml or setup.py of a Python project. The latter may be followed
by extras and dependency groups in brackets, as in `pyproject.toml[train,cpu]`.
"""

import os
import re
import shlex
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name

from ciuic_api.decoding import OnNote, read_text

PYPROJECT = "pyproject.toml"
SETUP_SCRIPT = "setup.py"
LOCK_FILE = "uv.lock"
REPLACE_TORCH = "# deepseekjob: replace-torch"
"""This comment in the file allows pip to replace the image's PyTorch."""

_UV_CALL = re.compile(r"\buv (?:run|sync)\b.*")
_PROJECT = re.compile(r"((?:.*/)?(?:pyproject\.toml|setup\.py))(?:\[(.*)\])?")
_PATH_OPTION = re.compile(r"(-r|--requirement|-c|--constraint|-f|--find-links)[ =]*(.+)")


def normalize_name(name: str) -> str:
    return canonicalize_name(name.strip())


def split_extras(value: str) -> tuple[str, list[str]]:
    """Return the path and the extras in a value of `code.requirements`."""
    match = _PROJECT.fullmatch(value)
    return (match[1], _split_names(match[2])) if match else (value, [])


def parse_requirement(line: str) -> tuple[str, list[str]]:
    """Return the normalized name and the extras in a requirement. The name is empty for a path, a URL or an option."""
    requirement = _read_requirement(line)
    if requirement is None:
        return "", []
    return normalize_name(requirement.name), sorted(map(normalize_name, requirement.extras))


def get_marker(line: str) -> str:
    """Return the condition of a requirement with its semicolon, or an empty string."""
    requirement = _read_requirement(line)
    return f"; {requirement.marker}" if requirement and requirement.marker else ""


def _read_requirement(line: str) -> Requirement | None:
    try:
        return Requirement(line.partition(" --")[0].strip())  # Options of pip, such as --hash, may follow.
    except InvalidRequirement:
        return None


def read_requirements_file(file: Path, on_note: OnNote = lambda note: None, seen: set[Path] | None = None) -> list[str]:
    """Return the requirements and options in a pip requirements file, and in the local files that it includes.

    The lines have no comments, and mean the same in a file in another directory. Raises OSError.
    """
    seen = set() if seen is None else seen
    if file.resolve() in seen:
        return []
    seen.add(file.resolve())
    text = re.sub(r"(?m)(^|[ \t])#.*", "", read_text(file, on_note, is_strict=False))
    lines = []
    for line in map(str.strip, re.sub(r"\\\r?\n", "", text).splitlines()):
        option = _PATH_OPTION.fullmatch(line)
        if option and os.path.exists(path := file.parent / option[2].strip("\"'")):  # noqa: PTH110 - Path may raise
            if option[1] in ("-r", "--requirement") and path.is_file():
                lines += read_requirements_file(path, on_note, seen)
            else:
                lines.append(f"{option[1]} {shlex.quote(str(path.absolute()))}")
        elif line:
            lines.append(line)
    return lines


def _split_names(text: str | None) -> list[str]:
    return [normalize_name(name) for name in (text or "").split(",") if name.strip()]


def is_project(path: str) -> bool:
    return _PROJECT.fullmatch(path) is not None


def find_uv_calls(root: Path, command: Sequence[str]) -> list[str]:
    """Return the calls of uv in a command and in the shell scripts below `root` that it names, also through other
    scripts."""
    texts = [" ".join(command)]
    seen = set()
    calls = []
    for text in texts:
        text = re.sub(r"(?m)^\s*#.*", "", text).replace("\\\n", " ")
        calls += _UV_CALL.findall(text)
        for name in re.findall(r"[\w./-]+\.sh\b", text):
            path = Path(os.path.normpath(root / name))
            if path not in seen and path.is_relative_to(root) and os.path.isfile(path):  # noqa: PTH113 - Path may raise
                seen.add(path)
                texts.append(read_text(path, is_strict=False))
    return calls


@dataclass(frozen=True)
class PythonProject:
    """The metadata of a Python project that can be read without building it."""

    directory: Path
    settings: dict[str, Any]
    """The content of pyproject.toml, which is empty if there is only setup.py."""

    @classmethod
    def read(cls, directory: Path) -> "PythonProject":
        """Raises ValueError if pyproject.toml is not valid TOML."""
        file = directory / PYPROJECT
        return cls(directory, tomllib.loads(file.read_text(encoding="utf-8")) if file.is_file() else {})

    def get(self, *keys: str) -> Any:
        """Return a nested setting, or None."""
        value: Any = self.settings
        for key in keys:
            value = value.get(key) if isinstance(value, dict) else None
        return value

    def get_table(self, *keys: str) -> dict[str, Any]:
        """Return a table whose keys are names of packages, extras or groups, with these names normalized."""
        return {normalize_name(name): value for name, value in (self.get(*keys) or {}).items()}

    @property
    def extras(self) -> dict[str, list[str]]:
        return self.get_table("project", "optional-dependencies")

    @property
    def groups(self) -> dict[str, list[Any]]:
        return self.get_table("dependency-groups")

    @property
    def is_package(self) -> bool:
        """Whether the project itself is built.

        Many only list dependencies, and have a layout that no backend accepts.
        """
        if (choice := self.get("tool", "uv", "package")) is not None:
            return bool(choice)
        settings = (self.get("build-system"), self.get("tool", "setuptools"), self.get("project", "dynamic"))
        return any(settings) or (self.directory / SETUP_SCRIPT).is_file()

    def list_group_requirements(self, names: Iterable[str]) -> list[str]:
        """Return the requirements of the dependency groups among `names`, and of the groups that these include."""
        pending = [name for name in names if name not in self.extras]
        lines = []
        for name in pending:
            for entry in self.groups.get(name, ()):
                if isinstance(entry, str):
                    lines.append(entry)
                elif (included := normalize_name(entry["include-group"])) not in pending:
                    pending.append(included)
        return lines
