"""Turns the dependencies of a Python project into lines of a pip requirements file. See docs/design/scripts.md."""

import re
from collections.abc import Sequence
from importlib import metadata

from ciuic_agent.project.errors import PreparationError
from ciuic_api.requirements import LOCK_FILE, PYPROJECT, PythonProject, get_marker, normalize_name, parse_requirement

MATCHED_LIBRARIES = (
    "accelerate",
    "datasets",
    "huggingface-hub",
    "peft",
    "tokenizers",
    "torchao",
    "transformers",
    "trl",
)
"""Libraries import these whenever they are installed, and they work only with each other's releases of about the same
time."""

_EXTRA_MARKER = re.compile(r"""\bextra\s*==\s*["']([^"']+)["']""")
_TRUE_MARKER = 'python_version > "0"'


def list_dependencies(project: PythonProject, built: metadata.Distribution | None, names: Sequence[str]) -> list[str]:
    """Return what a project without a lock needs with some extras and groups.

    `built` is the project, if it is a package.
    """
    own_name = project.get("project", "name")
    common = project.get("project", "dependencies")
    extras = project.extras
    if built is not None:  # Only its metadata has the dependencies that setup.py computes.
        own_name = built.name
        common = []
        extras = {normalize_name(name): [] for name in built.metadata.get_all("Provides-Extra") or ()}
        for line in built.requires or ():
            if marker := _EXTRA_MARKER.search(line):
                extras.setdefault(normalize_name(marker[1]), []).append(_EXTRA_MARKER.sub(_TRUE_MARKER, line))
            else:
                common.append(line)
    if unknown := [name for name in names if name not in extras and name not in project.groups]:
        known = ", ".join([*extras, *project.groups]) or "none"
        raise PreparationError(
            f"The project has no extra {unknown[0]}.",
            f"Correct the name in code.requirements. The project has: {known}.",
        )

    pending = [*(common or ()), *project.list_group_requirements(names)]
    for name in names:
        pending += extras.pop(name, ())
    lines = []
    for line in pending:
        name, wanted = parse_requirement(line)
        if name != normalize_name(own_name or ""):
            lines.append(_apply_source(project, line))
            continue
        for extra in wanted:  # An extra such as `all` refers to other extras of the same project.
            pending += extras.pop(extra, ())
    return lines


def _apply_source(project: PythonProject, line: str) -> str:
    """Follow [tool.uv.sources], because the index may have an unrelated package with the same name."""
    name, extras = parse_requirement(line)
    sources = project.get_table("tool", "uv", "sources").get(name, [])
    if not isinstance(sources, list):
        sources = [sources]
    if all("index" in source for source in sources):
        return line
    source = sources[0]
    if len(sources) > 1 or source.keys() & {"workspace", "marker", "extra", "group"}:
        raise PreparationError(
            f"{PYPROJECT} has a source for {name} that only uv can resolve, but there is no {LOCK_FILE}.",
            f"Run `uv lock`, and upload {LOCK_FILE} with the code.",
        )
    if "path" in source:
        url = (project.directory / source["path"]).resolve().as_uri()
    elif "git" in source:
        revision = source.get("rev") or source.get("tag") or source.get("branch")
        url = "git+" + source["git"].removeprefix("git+")
        if revision:
            url += f"@{revision}"
    else:
        url = source["url"]
    if "subdirectory" in source:
        url += f"#subdirectory={source['subdirectory']}"
    return f"{name}[{','.join(extras)}] @ {url} {get_marker(line)}"


def find_mismatched_libraries(lines: Sequence[str], site_dir: str, image_dirs: Sequence[str]) -> list[str]:
    """Return the image's MATCHED_LIBRARIES that a project does not need, if it has installed its own version of one."""

    needed = _collect_needed_packages(lines, [site_dir, *image_dirs])
    in_image = [name for name in MATCHED_LIBRARIES if _find_package(name, image_dirs)]
    if not any(name in needed and _find_package(name, [site_dir]) for name in in_image):
        return []
    return [name for name in in_image if name not in needed]


def _find_package(name: str, path: Sequence[str]) -> metadata.Distribution | None:
    return next(iter(metadata.distributions(name=name, path=list(path))), None)


def _collect_needed_packages(lines: Sequence[str], path: Sequence[str]) -> set[str]:
    """Return the installed packages that some requirements need, directly or through other packages."""
    pending = list(lines)
    visited = set()
    for line in pending:
        name, extras = parse_requirement(line)
        for extra in ("", *extras):
            if name and (name, extra) not in visited and (package := _find_package(name, path)):
                visited.add((name, extra))
                pending += [requirement for requirement in package.requires or () if _get_extra(requirement) == extra]
    return {name for name, _ in visited}


def _get_extra(requirement: str) -> str:
    marker = _EXTRA_MARKER.search(requirement)
    return normalize_name(marker[1]) if marker else ""


def list_direct_packages(site_dir: str) -> list[str]:
    """Return the packages from a path or a URL. A line such as `-e .[train]` has no name, so all their extras count."""
    lines = []
    for package in metadata.distributions(path=[site_dir]):
        if package.read_text("direct_url.json") is not None:
            extras = ",".join(package.metadata.get_all("Provides-Extra") or ())
            lines.append(f"{package.name}[{extras}]")
    return lines
