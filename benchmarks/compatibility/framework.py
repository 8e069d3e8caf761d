"""The interface through which a framework joins the compatibility suite."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from tests.support import ROOT

SAVE_STEPS = 5
STEPS = 25
"""Every program trains for STEPS steps, saves every SAVE_STEPS steps and reports its loss in every step."""
VOLUME = Path("/var/tmp/compatibility-volume")
"""The working directory of each pod. It has the same path in all pods, but each pod sees only its own files."""
OUTPUT = VOLUME / "output"
EXAMPLES = "deploy/examples/frameworks"

LossParser = Callable[[str], Iterable[tuple[int, list[float]]]]


@dataclass(frozen=True, kw_only=True)
class Program:
    """A job of two pods that imports nothing of ours."""

    spec: Mapping[str, Any]
    """The fields of the job's spec, such as `command`. The suite adds `nodes`, `accelerator`, `watchdog` and the
    store."""
    venv: Path
    """The environment whose programs come first on the PATH."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The text of the files in each pod's working directory, by relative path."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """The environment variables of the pods."""
    parse_losses: LossParser | None = None
    """Finds each step and its losses by rank in the log, for a program whose losses no adapter reports."""


@dataclass(frozen=True, kw_only=True)
class Framework:
    name: str
    """The value for FRAMEWORKS."""
    title: str
    """The first cell of the row in the published table, in Markdown."""
    packages: tuple[str, ...]
    """The packages whose versions the table shows."""
    imitated: str
    """A sentence about everything that is not the real framework as a user would run it."""
    prepare: Callable[[Path], Program]
    """Installs the framework. The argument is a new directory for inputs, which all pods can read."""
    is_deterministic: bool = True
    """Whether the losses must equal those of an uninterrupted run."""
    stepping_node: int = 1
    """The pod in which a process that reports steps is killed or stopped."""
    is_interrupted: bool = False
    """Whether the job meets the events of `interruptions.py` instead of the faults of `scenario.py`."""
    saves_any_step: bool = True
    """Whether a save can be requested between the script's own."""


def read_example(name: str, *arguments: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the spec and the files of a published example. `arguments` replace those with the same name."""
    text = (ROOT / EXAMPLES / f"{name}.yaml").read_text()
    *config_maps, job = yaml.safe_load_all(text.replace("/tmp/output", str(OUTPUT)).replace("/scripts/", f"{VOLUME}/"))
    by_name = {argument.partition("=")[0]: argument for argument in (*job["spec"].get("args", ()), *arguments)}
    spec = {
        "command": job["spec"]["command"],
        "args": list(by_name.values()),
        "checkpoint": {key: value for key, value in job["spec"]["checkpoint"].items() if key != "secretName"},
    }
    return spec, {path: content for item in config_maps for path, content in item["data"].items()}


def link_example(title: str, name: str) -> str:
    return f"[{title}](../../{EXAMPLES}/{name}.yaml)"
