"""Run a command in the environment of a rank: `python -m ciuic_agent.ranks.shell RANK [COMMAND...]`.

The agent records how each rank's environment differs from the container's, so the record holds none of the container's
secrets and outlives a rank that has crashed. The command gets that environment without the variables through which a
process takes part in the job: it does not register as a worker, send heartbeats, find the rendezvous or continue the
run of a tracker.
"""

import json
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic.ipc.attempt_directory import SITE_DIR
from ciuic.ipc.files import read_file
from ciuic_agent.ranks.cleanup import find_latest_attempt
from ciuic_api.wire import agent_config
from ciuic_store.isolation import read_original_environ

MARKER = "CIUIC_SHELL"
"""This variable identifies the command's processes, which become children of the agent if they outlive their parent."""
_RECORD_FILE = "shell-variables.json"
_NOT_FOUND_EXIT_CODE = 127
_NOT_STARTED_EXIT_CODE = 126
_JOB_PREFIXES = ("CIUIC_", "MASTER_", "PET_", "TORCHELASTIC_")
_DESCRIPTIVE_VARIABLES = frozenset(
    f"CIUIC_{name}"
    for name in (
        "JOB",
        "POD_NAME",
        "POD_IP",
        "NODE_NAME",
        "ACCELERATOR",
        "BACKEND",
        "USE_CPU",
        "USE_ACCELERATOR",
        "CACHE_DIR",
        "CHECKPOINT_DIR",
        "RESUME_FROM",
        "RESUME_STEP",
    )
)
"""Only these of our variables are kept, so that a new one cannot connect a command to the job by accident."""
_TRACKER_VARIABLES = frozenset({"WANDB_RUN_ID", "WANDB_RESUME", "MLFLOW_RUN_ID", "SWANLAB_RUN_ID", "SWANLAB_RESUME"})

Changes = dict[str, str | None]
"""The variables that differ from the container's. None means that the variable is not set."""


def isolate_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a rank's environment without everything that connects a process to the running job."""
    isolated = {
        name: value
        for name, value in environ.items()
        if name in _DESCRIPTIVE_VARIABLES or not (name.startswith(_JOB_PREFIXES) or name in _TRACKER_VARIABLES)
    }
    if "PYTHONPATH" in isolated:
        entries = isolated["PYTHONPATH"].split(os.pathsep)
        isolated["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry != str(SITE_DIR))
    return isolated | {MARKER: "1"}


def record_environs(attempt_dir: Path, container: Mapping[str, str], ranks: Mapping[int, Mapping[str, str]]) -> None:
    """Record the environment for a command of each rank, given the environments of the ranks by global rank."""
    record: dict[int, Changes] = {}
    for rank, environ in ranks.items():
        isolated = isolate_environ(environ)
        record[rank] = {name: isolated.get(name) for name, _ in container.items() ^ isolated.items()}
    (attempt_dir / _RECORD_FILE).write_text(json.dumps(record))


def build_environ(rank: int, container: Mapping[str, str]) -> dict[str, str] | None:
    """Return the environment for a command of a rank, or None if this pod's latest attempt has not started that
    rank."""
    attempt_dir = find_latest_attempt(container)
    if attempt_dir is None:
        return None
    try:
        changes: Changes = json.loads(read_file(attempt_dir / _RECORD_FILE))[str(rank)]
    except (KeyError, ValueError):
        return None
    return {name: value for name, value in {**container, **changes}.items() if value is not None}


def main(rank: int, command: Sequence[str]) -> None:
    """Replace this process with the command or, without one, with a shell."""
    container = read_original_environ(os.environ)
    config = agent_config.decode(container[agent_config.ENV])
    environ = build_environ(rank, container)
    if environ is None:
        print(f"warning: rank {rank} has not started yet, so only the container's variables are set", file=sys.stderr)
        environ = isolate_environ({name: container[name] for name in container if name not in config.hidden_variables})
    if config.working_directory:
        os.chdir(config.working_directory)
        environ["PWD"] = config.working_directory
    command = command or [shutil.which("bash", path=environ.get("PATH")) or "/bin/sh"]
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the command would inherit that.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], list(command), environ)
    except OSError as error:
        print(f"error: {command[0]} cannot be started in the pod: {error.strerror}", file=sys.stderr)
        sys.exit(_NOT_FOUND_EXIT_CODE if isinstance(error, FileNotFoundError) else _NOT_STARTED_EXIT_CODE)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
