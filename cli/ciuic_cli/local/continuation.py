"""Decides whether a command continues the run that has its name.

An unfinished run continues if nothing has changed, or with --resume. Besides the spec, the scripts and the
configuration files that the command line or its shell scripts name are compared, because they have the settings.
"""

import hashlib
import os
import re
import uuid
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from ciuic_api.status.job import State
from deepseekjob.cluster.job_summary import get_command, read_status
from deepseekjob.cluster.kube import Json
from deepseekjob.errors import ClientError
from deepseekjob.project.datasets import list_data_blocks

SETTINGS_FILE = re.compile(r"""[^\s="';]+\.(?:py|sh|ya?ml|json|toml)\b""")
MAX_HASHED_BYTES = 16 * 1024**2
LIVE_FIELDS = ("runPolicy", "watchdog", "alerts", "preflight", "hook")
"""These fields do not change what is trained."""


def describe_inputs(spec: Json) -> Json:
    """Return what must stay equal for a run to continue: its fields by path, and the checksums of its files."""
    inputs: Json = {}
    for field, value in spec.items():
        if field in ("training", "checkpoint"):
            inputs |= {f"{field}.{name}": item for name, item in value.items()}
        elif field not in LIVE_FIELDS:
            inputs[field] = value
    command = get_command(spec)
    names = [*filter(SETTINGS_FILE.search, command), *SETTINGS_FILE.findall(" ".join(command))]
    names += [block["path"] for _, block in list_data_blocks(spec.get("training", {}))]
    files = {}
    for name in filter(os.path.isfile, names):
        with suppress(OSError), Path(name).open("rb") as file:
            content = file.read(MAX_HASHED_BYTES)
            if name.endswith(".sh") and name not in files:  # The loop also visits these.
                names += SETTINGS_FILE.findall(content.decode(errors="replace"))
            files[name] = f"{Path(name).stat().st_size} {hashlib.sha256(content).hexdigest()}"
    return {"fields": inputs, "files": files}


def list_changes(before: Json, after: Json) -> list[str]:
    """Compare two results of `describe_inputs`. A file that is new may be an output, so it is no change."""
    fields = before["fields"] | after["fields"]
    changes = [name for name in fields if before["fields"].get(name) != after["fields"].get(name)]
    return changes + [name for name, digest in before["files"].items() if after["files"].get(name) != digest]


def continue_or_begin(job: Json, previous: Json, now: datetime, *, is_forced: bool) -> Json:
    """Return `job` with the identity and the status of the previous run, or else with a new identity.

    Both jobs have `inputs`, and `previous` is empty if the name is new. Raises ClientError if saved progress would be
    continued with other settings, or given up.
    """
    name = job["metadata"]["name"]
    identity = {"uid": str(uuid.uuid4()), "creationTimestamp": now.isoformat(timespec="seconds"), "generation": 1}
    new = job | {"metadata": job["metadata"] | identity | {"resourceVersion": "1"}}
    status = read_status(previous)
    has_saved = (status.last_committed or status.last_checkpoint) is not None
    if is_forced and not has_saved:
        raise ClientError(f"--resume is {name}, but no local run of that name has a checkpoint; remove the option")
    is_repeated_command = status.state is State.COMPLETE and "command" in job["spec"] and not is_forced
    if not has_saved or is_repeated_command:
        return new

    changes = list_changes(previous["inputs"], job["inputs"])
    if changes and not is_forced:
        raise ClientError(
            f"{', '.join(changes)} changed since run {name} saved its checkpoint. To start a new run, add --name"
            f" NEW_NAME. To continue from that checkpoint with the change, add --resume {name}"
        )
    if "checkpoint.path" in changes or "checkpoint.run" in changes:
        raise ClientError(f"the checkpoints of run {name} are not in the store that you have named; use its old store")
    if is_forced and status.state is State.COMPLETE:
        status = status.model_copy(update={"state": State.SUSPENDED, "success": None, "completion_time": None})
    # Every start has a new agent, so the planner has no outdated pod to replace.
    status = status.model_copy(update={"revision": None})
    return job | {"metadata": previous["metadata"] | job["metadata"], "status": status.to_json()}
