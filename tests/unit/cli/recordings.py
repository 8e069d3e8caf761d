"""Jobs and pods as a real cluster had them: a tiny job whose rank 1 was killed, a crash loop, an image that is nowhere."""

import copy
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from ciuic_api.status.job import group_fields
from ciuic_cli.client.job_summary import Snapshot, snapshot

FOLDER = Path(__file__).parent / "recorded"
NAMES = sorted(file.stem for file in FOLDER.glob("*.json"))
NOW = datetime(2026, 11, 30, 23, 35, 12, tzinfo=UTC)


def load(name: str) -> dict[str, Any]:
    return dict(json.loads((FOLDER / f"{name}.json").read_text()))


def recorded(name: str, spec: dict[str, Any] | None = None, **status: Any) -> Snapshot:
    """A recording, with changes of spec and status."""
    found = copy.deepcopy(load(name))
    found["job"]["spec"].update(spec or {})
    update_status(found["job"], **status)
    return snapshot(found["job"], found["pods"])


def update_status(job: dict[str, Any], **fields: Any) -> None:
    """Set camelCase status fields of a recorded job, each in the group that it belongs to."""
    job["status"] = group_fields(job["status"] | fields)
