"""Runs a program on a volume that it shares with a colleague, and records how it has ended."""

import asyncio
import hashlib
import os
import re
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from tests.support.differential.comparison import Outcome, list_harms
from tests.support.differential.corpus import Fault, Program, Storage
from tests.support.justified_warnings import SeenWarning
from tests.support.processes.fuse_mounts import mount_with_s3fs, mount_without_rename
from tests.support.processes.volumes import small_volume
from tools.processes.s3_server import UPLOADS_DIRECTORY

MAX_PLAIN_RESTARTS = 3
COLLEAGUE_SAVE_SECONDS = 3.0
FOREIGN_FILES = (
    *(f"colleague/checkpoint-{step}/model.pt" for step in range(100, 700, 100)),
    "colleague/private.yaml",
    "out/notes-of-a-colleague.txt",
)
"""These exist before the job. While it runs, the colleague adds more checkpoints."""
FOREIGN_CONTENT = re.compile(rb"<the colleague's ([^>]+)>")
MAX_SHOWN_BYTES = 60
FUSE_MOUNTS = {Storage.S3FS: mount_with_s3fs, Storage.NO_RENAME: mount_without_rename}


@dataclass(frozen=True)
class Run:
    """One of the four runs of a program."""

    program: Program
    directory: Path
    has_fault: bool

    @property
    def volume(self) -> Path:
        """The program's working directory."""
        return self.directory / "volume"

    @property
    def fault(self) -> Fault | None:
        return self.program.fault if self.has_fault else None

    @property
    def mounts(self) -> list[Path]:
        """The directory that the pod in each slot sees in place of `volume`. Their files all end up below `volume`."""
        slots = range(self.program.pods)
        if self.program.storage is Storage.VOLUME:
            return [self.volume for _ in slots]
        if self.program.storage is Storage.DISKS:
            return [self.volume / f"disk-{slot}" for slot in slots]
        return [self.directory / f"mount-{slot}" for slot in slots]

    def prepare_mount(self, slot: int) -> Path:
        """Return the mount for a new pod. If it is the pod's own disk, it begins empty."""
        mount = self.mounts[slot]
        if self.program.storage is Storage.DISKS:
            shutil.rmtree(mount, ignore_errors=True)
            (mount / "out").mkdir(parents=True)
        return mount

    @property
    def environment(self) -> dict[str, str]:
        kill_at = self.program.kill_at if self.has_fault else ""
        return {
            "WORKLOAD_RECORDS": str(self.directory),
            "WORKLOAD_KILL_AT": kill_at,
            "WORKLOAD_FAULT": "outage" if self.fault is Fault.OUTAGE else "kill",
            "OMP_NUM_THREADS": "1",
        }

    def count_work(self) -> int:
        """Return the number of steps that the program has done so far, including repeated ones."""
        journal = self.directory / "work"
        return len(journal.read_text().splitlines()) if journal.exists() else 0

    def build_spec(self, store: Mapping[str, Any]) -> dict[str, Any]:
        """Return the spec of the DeepSeekJob, which leaves everything else at its default."""
        program = self.program
        checkpoint = {**store, **program.checkpoint}
        if program.directory is not None:
            checkpoint["directory"] = str(self.volume / program.directory)
        size = {"nodes": program.pods, "ranksPerNode": program.ranks, "accelerator": "cpu"}
        spec = {**size, "command": program.command, "checkpoint": checkpoint}
        if program.is_forked:
            spec["hook"] = {"prefork": "Enabled"}
        if program.max_restarts is not None:
            spec["watchdog"] = {"restarts": {"max": program.max_restarts}}
        return spec


@dataclass(frozen=True)
class JobEnd:
    has_succeeded: bool
    restarts: int
    log: str
    stored: Mapping[str, bytes] = field(default_factory=dict)
    committed_step: int = 0
    warnings: tuple[SeenWarning, ...] = ()


RunJob = Callable[[Run], Awaitable[JobEnd]]
"""Submits a job, waits for its end and deletes it."""


class Pair(NamedTuple):
    plain: Outcome
    ours: Outcome


class Comparison(NamedTuple):
    program: Program
    healthy: Pair
    killed: Pair

    def check(self) -> None:
        undisturbed = self.healthy.plain
        assert undisturbed.has_succeeded and not undisturbed.restarts, f"the program is broken:\n{undisturbed.log}"
        harms = []
        for name, (plain, ours) in (
            ("without a fault", self.healthy),
            (f"with {self.program.fault.value}", self.killed),
        ):
            if found := list_harms(self.program, ours, plain, undisturbed):
                print(f"--- {name}, in a plain Job\n{plain.log}\n--- {name}, under DeepSeekJob\n{ours.log}")
                harms += [f"{name}: {harm}" for harm in found]
        assert not harms, "\n".join(harms)
        assert self.killed.plain.restarts, f"the fault at {self.program.kill_at!r} has not restarted the plain Job"


async def compare(program: Program, directory: Path, run_plain: RunJob, run_ours: RunJob) -> Comparison:
    """Do the four runs of a program at the same time."""
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(observe(Run(program, directory / f"{side}-{fault}", fault == "killed"), run_job))
            for fault in ("healthy", "killed")
            for side, run_job in (("plain", run_plain), ("ours", run_ours))
        ]
    outcomes = [task.result() for task in tasks]
    return Comparison(program, Pair(*outcomes[:2]), Pair(*outcomes[2:]))


async def observe(run: Run, run_job: RunJob) -> Outcome:
    with ExitStack() as stack:
        run.volume.mkdir(parents=True)
        if run.program.volume_bytes is not None:
            stack.enter_context(small_volume(run.volume, run.program.volume_bytes))
        colleague = Colleague(run.volume)
        if mount := FUSE_MOUNTS.get(run.program.storage):
            stack.enter_context(mount(run.volume, run.mounts))
        stack.callback(asyncio.create_task(colleague.train()).cancel)
        ends = []
        for day in range(1, run.program.days + 1):
            (run.volume / "day").write_text(str(day))
            (run.volume / "pod").mkdir()
            (run.directory / "killed").unlink(missing_ok=True)
            ends.append(await run_job(run))
            shutil.rmtree(run.volume / "pod")
        log = "\n".join(end.log for end in ends)
        (run.directory / "job.log").write_text(log)
        stored = ends[-1].stored
        uploaded = {path.decode() for content in stored.values() for path in FOREIGN_CONTENT.findall(content)}
        return Outcome(
            has_succeeded=all(end.has_succeeded for end in ends),
            restarts=sum(end.restarts for end in ends),
            work=run.count_work(),
            results=describe_results(run, colleague),
            volume=run.volume,
            changed_foreign_files=colleague.list_changed_files(),
            uploaded_foreign_files=tuple(sorted(uploaded)),
            stored=stored,
            committed_step=ends[-1].committed_step,
            warnings=tuple(warning for end in ends for warning in end.warnings),
            log=log,
        )


class Colleague:
    """Somebody else who uses the volume. Each of their files contains its own path, so a copy can be found anywhere."""

    def __init__(self, volume: Path) -> None:
        self._volume = volume
        self.files: dict[str, tuple[int, ...] | None] = {}
        for path in FOREIGN_FILES:
            self._write(path)

    async def train(self) -> None:
        for step in range(1000, 5000, 100):
            await asyncio.sleep(COLLEAGUE_SAVE_SECONDS)
            self._write(f"colleague/checkpoint-{step}/model.pt")

    def list_changed_files(self) -> tuple[str, ...]:
        return tuple(path for path, version in self.files.items() if self._read_version(path) != version)

    def _write(self, path: str) -> None:
        (self._volume / path).parent.mkdir(parents=True, exist_ok=True)
        (self._volume / path).write_text(f"<the colleague's {path}>")
        self.files[path] = self._read_version(path)

    def _read_version(self, path: str) -> tuple[int, ...] | None:
        """The change time also reveals a file that was linked, or moved away and back."""
        try:
            status = (self._volume / path).stat()
        except FileNotFoundError:
            return None
        return status.st_ino, status.st_size, status.st_ctime_ns


def describe_results(run: Run, colleague: Colleague) -> dict[str, str]:
    """Describe the files on the volume, except the colleague's and the agent's own records."""
    results = {}
    counts: Counter[str] = Counter()
    for path in run.volume.rglob("*"):
        name = str(path.relative_to(run.volume))
        if name in colleague.files or f"/{STATE_PREFIX}" in f"/{name}" or name.startswith(UPLOADS_DIRECTORY):
            continue
        pattern = next((pattern for pattern in run.program.varying if fnmatch(name, pattern)), None)
        if pattern and path.is_symlink() and path.exists():
            continue  # Its name may vary, and its target is counted.
        if path.is_symlink():
            results[name] = f"a link to {os.readlink(path)}"  # noqa: PTH115
        elif path.is_dir():
            continue
        elif pattern:
            counts[pattern] += 1
        else:
            content = path.read_bytes()
            digest = hashlib.sha256(content).hexdigest()[:12]
            results[name] = repr(content) if len(content) <= MAX_SHOWN_BYTES else f"{len(content)} bytes ({digest})"
    return results | {pattern: f"{count} files" for pattern, count in counts.items()}
