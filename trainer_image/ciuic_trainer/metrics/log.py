"""Writes the training log: readable lines from rank 0, and JSON lines from every rank.

If CIUIC_JSON_LOG_DIR is set, each rank writes a file there, such as `rank-00000.jsonl`, which rotates to
`rank-00000.00001.jsonl`. With JsonLines in training.trackers, the same files are written to a directory that the agent
uploads to S3. With JsonStdout, rank 0 also writes its JSON lines to stdout.

Each record has `kind`, `time` (Unix seconds), `attempt` and `rank`. The kinds are start, warning, restore, step,
experts, lr-reduced, accumulation, guard, guard-lr, eval, checkpoint, checkpoint-skipped, profile, export and end. Each
step has exactly one `step` record per attempt. Losses have 9 significant digits, which represent an fp32 value exactly.
Non-finite values are written as the strings "nan" and "inf".
"""

import json
import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TextIO

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.pod_log import DETAIL_PREFIX
from ciuic_api.training.spec import TrackerKind

from .rotating_file import RotatingFile
from .trackers import METRIC_PREFIXES, extract_metrics, open_trackers

JSON_LOG_DIR = "CIUIC_JSON_LOG_DIR"


class Log:
    def __init__(
        self, env: RankEnv, environ: Mapping[str, str], out: TextIO, trackers: tuple[TrackerKind, ...]
    ) -> None:
        self._identity = {"attempt": env.attempt, "rank": env.rank}
        self._out = out
        self._is_first_rank = env.rank == 0
        self._prints_json = self._is_first_rank and TrackerKind.JSON_STDOUT in trackers
        directories = []
        if environ.get(JSON_LOG_DIR):
            directories.append(Path(environ[JSON_LOG_DIR]))
        if TrackerKind.JSON_LINES in trackers:
            directories.append(env.log_dir)
        name = f"rank-{env.rank:05d}"
        self._files = [
            RotatingFile(directory, lambda number: f"{name}.{number:05d}.jsonl" if number else f"{name}.jsonl")
            for directory in directories
        ]
        self._trackers = open_trackers(trackers, env.log_dir, env.job) if env.rank == 0 else []
        self._logged_errors: set[str] = set()
        """The write errors that were already logged. Writes continue, because a full disk may get free space again."""

    def record(self, kind: str, **fields: Any) -> None:
        if kind in METRIC_PREFIXES:
            self._send_to_trackers(kind, fields)
        if not self._prints_json and not self._files:
            return
        entry = {"kind": kind, "time": round(time.time(), 3), **self._identity, **fields}
        line = json.dumps({key: _to_json_value(value) for key, value in entry.items()}) + "\n"
        if self._prints_json:
            self._out.write(line)
            self._out.flush()
        for file in self._files:
            try:
                file.write(line.encode())
            except OSError as error:
                self._log_once(f"cannot write to {file.path}, training continues: {error}")

    def _send_to_trackers(self, kind: str, fields: Mapping[str, Any]) -> None:
        for tracker in list(self._trackers):
            name = type(tracker).__name__
            try:
                tracker.add(fields["step"], extract_metrics(kind, fields))
            except OSError as error:
                self._log_once(f"cannot write {name} metrics, training continues: {error}")
            except Exception as error:  # noqa: BLE001 - third-party trackers can raise anything
                self._trackers.remove(tracker)
                self.info(f"disabled the {name} tracker after an error, training continues: {error!r}")

    def _log_once(self, text: str) -> None:
        if text not in self._logged_errors:
            self._logged_errors.add(text)
            self.info(text)

    def info(self, text: str) -> None:
        if self._is_first_rank:
            self._out.write(text + "\n")
            self._out.flush()

    def detail(self, text: str) -> None:
        """Write a line that the terminal of a local run leaves out."""
        self.info(DETAIL_PREFIX + text)


def format_fp32(loss: float) -> str:
    """Format an fp32 value with enough digits to recover it exactly."""
    return f"{loss:.9g}"


def _to_json_value(value: Any) -> Any:
    """Convert NaN and infinity to strings, because JSON cannot represent them."""
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value
