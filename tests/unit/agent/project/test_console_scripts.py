"""The image's commands, such as torchrun, must run in the environment that has the project's packages."""

import subprocess
import sys
from pathlib import Path

import pytest

from ciuic_agent.project.requirements import copy_console_scripts

WRAPPER = "#!/bin/sh\n'''exec' %s \"$0\" \"$@\"\n' '''"
HEADERS = {
    "shebang": "#!{python}",
    "option": "#! {python} -u",
    "conda": WRAPPER % "{python}",
    "pip": WRAPPER % '"{python}"',
    "uv": WRAPPER % "'{python}'",
    "relocatable": WRAPPER % '"$(dirname -- "$(realpath -- "$0")")"/\'python\'',
}


def create_environment(root: Path) -> Path:
    python = root / "bin/python"
    python.parent.mkdir(parents=True)
    python.symlink_to(Path(sys.executable).resolve())
    (root / "pyvenv.cfg").write_text(f"home = {python.resolve().parent}\n")
    return python


@pytest.mark.parametrize("header", HEADERS.values(), ids=HEADERS)
def test_only_commands_of_the_images_python_move_to_the_project(header: str, tmp_path: Path) -> None:
    image, other, project = (create_environment(tmp_path / name) for name in ("image", "other", "project"))
    for python, name in ((image, "launch"), (other, "tool")):
        python.with_name(name).write_text(header.format(python=python) + "\nimport sys\nprint(sys.executable)\n")
    copy_console_scripts(image, f"{image.parent}:{other.parent}", project.parent)
    assert subprocess.check_output([project.with_name("launch")], text=True).strip() == str(project)
    assert not project.with_name("tool").exists()
