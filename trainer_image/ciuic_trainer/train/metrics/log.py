"""What a rank says: rank 0 one line per step to stdout, every rank JSON lines for programs. Used by loop, checkpoint.

Under an agent rank 0 writes its JSON lines to stdout too. With CIUIC_JSON_LOG_DIR
every rank writes its own to a file in that folder, `rank-00000.jsonl`, which goes on in `rank-00000.00001.jsonl` where it is large.
So it does with JsonLines among training.trackers, in a folder that the agent brings to S3; trackers.py writes the others.
Each line has `kind`, `time` (Unix seconds), `attempt` and `rank`; the kinds are start, remark, restore, step, experts, annealed,
accumulation, guard, guard-rate, eval, checkpoint, checkpoint-skipped, profile and end. A step has exactly one line of its kind per
attempt.
Losses are fp32, written with 9 digits, which is all of them: equal text means equal bits. What is not finite is a string, "nan" or
"inf".
"""

import json
import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TextIO

from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.ipc.rank_env import ATTEMPT, RankEnv

from .rotating_file import Parts
from .trackers import KINDS, numbers, open_trackers

JSON_LOG_DIR = "CIUIC_JSON_LOG_DIR"


class Log:
    def __init__(self, env: RankEnv, environ: Mapping[str, str], out: TextIO, wanted: tuple[TrackerKind, ...]) -> None:
        self._identity = {"attempt": env.attempt, "rank": env.rank}
        self._human = out if env.rank == 0 else None
        self._out = out if env.rank == 0 and ATTEMPT in environ else None
        folders = [Path(folder) for folder in (environ.get(JSON_LOG_DIR),) if folder]
        if TrackerKind.JSON_LINES in wanted:
            folders.append(env.log_dir)
        name = f"rank-{env.rank:05d}"
        self._files = [
            Parts(folder, lambda number: f"{name}.{number:05d}.jsonl" if number else f"{name}.jsonl")
            for folder in folders
        ]
        self._trackers = open_trackers(wanted, env.log_dir, env.job, env.attempt) if env.rank == 0 else []
        self._said: set[str] = set()
        """What was said of files that can not be written to. A full disk may have room again."""

    def record(self, kind: str, **fields: Any) -> None:
        if kind in KINDS:
            for tracker in list(self._trackers):
                try:
                    tracker.add(fields["step"], numbers(kind, fields))
                except OSError as error:
                    self._say_once(f"{type(tracker).__name__} lacks steps, training goes on: {error}")
                except Exception as error:  # noqa: BLE001 - whatever a library of others raises
                    self._trackers.remove(tracker)
                    self.say(f"no more files for {type(tracker).__name__}, training goes on: {error!r}")
        if self._out is None and not self._files:
            return
        entry = {"kind": kind, "time": round(time.time(), 3), **self._identity, **fields}
        line = json.dumps({key: _finite(value) for key, value in entry.items()}) + "\n"
        if self._out is not None:
            self._out.write(line)
            self._out.flush()
        for file in self._files:
            try:
                file.write(line.encode())
            except OSError as error:
                self._say_once(f"{file.path} lacks lines, training goes on: {error}")

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self.say(text)

    def say(self, text: str) -> None:
        if self._human is not None:
            self._human.write(text + "\n")
            self._human.flush()


def exact(loss: float) -> str:
    """All digits of an fp32 number."""
    return f"{loss:.9g}"


def _finite(value: Any) -> Any:
    """JSON has no NaN."""
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
