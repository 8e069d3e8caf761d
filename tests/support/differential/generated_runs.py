"""Runs a generated program under the real operator and on a plain directory, and compares what each start finds."""

import asyncio
import json
import os
import shlex
import shutil
import signal
import sqlite3
import sys
import tempfile
import uuid
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from ciuic_agent.saves.evidence import LAST_WRITES_NS
from ciuic_api.names import LABEL_SLOT, SPARE
from tests.support.checkpoint_files import write_file
from tests.support.differential import actions
from tests.support.differential.generator import (
    AFTER_SAVE,
    SECOND_RANK,
    Attempt,
    Declaration,
    Habit,
    Program,
    Stop,
    Storage,
)
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer, get_jobs_path
from tools.processes.kubelet import Pods
from tools.processes.waiting import GUARD_SECONDS, eventually

POLL_SECONDS = 0.5
SQLITE_SUFFIXES = ("-wal", "-shm", "-journal")

Files = dict[str, str]
"""The content of each file and the target of each link, by name."""


def read_files(directory: Path) -> Files:
    """A database counts with its rows, because its journals contain random numbers."""
    files = {}
    for path in directory.rglob("*"):
        name = str(path.relative_to(directory))
        if path.is_symlink():
            files[name] = f"{actions.LINK_PREFIX}{path.readlink()}"
        elif name.startswith(actions.PRIVATE_PREFIX):
            files[name] = f"mode {path.stat().st_mode & 0o777:o}"
        elif path.suffix == ".db":
            files[name] = _read_rows(path)
        elif path.is_file() and not name.endswith(SQLITE_SUFFIXES):
            files[name] = path.read_text().rstrip("\0")
    return files


def _read_rows(path: Path) -> str:
    with tempfile.TemporaryDirectory() as copy:  # Opening a database applies its journal.
        for file in path.parent.glob(f"{path.name}*"):
            shutil.copy(file, copy)
        try:
            with closing(sqlite3.connect(Path(copy, path.name))) as database:
                if not database.execute("SELECT name FROM sqlite_master").fetchall():
                    return ""
                return "".join(f"{line}\n" for (line,) in database.execute("SELECT line FROM trials"))
        except sqlite3.DatabaseError as error:
            return f"a damaged database: {error}"


class Side:
    """The disks and the records of either kind of run."""

    def __init__(self, program: Program, directory: Path) -> None:
        self.program = program
        self.directory = directory
        self.disks = [directory / "disk"] * program.pods
        if program.storage is Storage.DISKS:
            self.disks = [directory / f"disk-{slot}" for slot in range(program.pods)]
        for disk in (directory / "disk", *self.disks):
            disk.mkdir(parents=True, exist_ok=True)
        shutil.copy(actions.__file__, directory)
        (directory / "train.py").write_text(program.source)

    def build_command(self) -> list[str]:
        command = [sys.executable, str(self.directory / "train.py")]
        if Habit.SHELL in self.program.habits:
            return ["sh", "-c", f"echo starting && {shlex.join(command)} && echo finished"]
        return command

    def list_records(self, attempt: int, label: str) -> list[Path]:
        """Return the path of a record for each rank."""
        return [self.directory / f"attempt-{attempt}" / f"{label}-{slot}" for slot in range(self.program.pods)]

    def write_as_neighbor(self, files: Files) -> None:
        for name, text in files.items():
            write_file(self.disks[0] / actions.OUT / name, text)

    async def serve_as_neighbor(self) -> None:
        """Write the files that the program asks for. This process is none of the job's."""
        while True:
            for request in self.directory.glob(f"attempt-*/{actions.NEIGHBOR_REQUEST}"):
                self.write_as_neighbor(dict([json.loads(request.read_text())]))
                request.unlink()
            await asyncio.sleep(actions.POLL_SECONDS)

    async def wait_for_records(self, attempt: int, label: str) -> None:
        paths = self.list_records(attempt, label)
        await eventually(f"{paths[0]} exists", lambda: all(path.exists() for path in paths), pause=0.05)


async def run_plain_attempt(plain: Side, number: int, found: list[Path]) -> None:
    """Run one attempt on copies of the directories that it has found under the agents, and stop it in the same way."""
    attempt = plain.program.attempts[number - 1]
    for disk, source in zip(plain.disks, found, strict=True):
        shutil.rmtree(disk)
        shutil.copytree(source, disk / actions.OUT, symlinks=True)
    processes = []
    try:
        for slot, disk in enumerate(plain.disks):
            process = await asyncio.create_subprocess_exec(
                *plain.build_command(),
                cwd=disk,
                env=os.environ | {"RANK": str(slot)},
                stdout=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
            processes.append(process)
        if attempt.stop is Stop.CRASH:
            await asyncio.wait_for(processes[attempt.slot].wait(), GUARD_SECONDS)
            return
        await plain.wait_for_records(number, "waiting")
        if attempt.stop is Stop.DELETION:
            for path in plain.list_records(number, "waiting"):
                os.kill(int(path.read_text()), signal.SIGTERM)
            await asyncio.wait_for(asyncio.gather(*(process.wait() for process in processes)), GUARD_SECONDS)
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


async def run_job(api: ApiServer, ours: Side) -> None:
    """Run all attempts, until the start that follows the last stop."""
    program = ours.program
    job = LiveJob(api, f"test-{uuid.uuid4().hex[:12]}")
    api.create_namespace(job.namespace)
    pods = Pods(job, ours.directory, {}, None)
    pods.store_volume = ours.directory / "store"
    pods.store_volume.mkdir()
    pods.working_directory = ours.directory / "disk"
    successor_slot = 0
    if program.storage is Storage.DISKS:
        pods.prepare_volume = lambda slot: ours.disks[successor_slot if slot == SPARE else slot]
    body = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": job.name, "labels": job.labels},
        "spec": _build_spec(ours, pods.working_directory),
    }
    api.write("POST", get_jobs_path(job.namespace), body)
    try:
        async with asyncio.TaskGroup() as group:
            kubelet = group.create_task(pods.run(POLL_SECONDS))
            neighbor = group.create_task(ours.serve_as_neighbor())
            for number, attempt in enumerate(program.attempts, 1):
                if attempt.stop is not Stop.CRASH:
                    await ours.wait_for_records(number, "waiting")
                    successor_slot = attempt.slot
                    await _remove_pod(ours, job, pods, attempt)
                await ours.wait_for_records(number + 1, "started")
            kubelet.cancel()
            neighbor.cancel()
    except Exception as error:
        error.add_note(f"{ours.directory}\n{pods.log()}\n{job.status()}")
        raise
    finally:
        pods.stop()
        api.write("DELETE", f"{get_jobs_path(job.namespace)}/{job.name}", {})
        api.write("DELETE", f"/api/v1/namespaces/{job.namespace}/pods", {"gracePeriodSeconds": 0})


def _build_spec(ours: Side, disk: Path) -> dict[str, Any]:
    program = ours.program
    spec: dict[str, Any] = {
        "nodes": program.pods,
        "accelerator": "cpu",
        "launchMode": "PerRank",  # Detecting it below a shell would cost a start.
        "command": ours.build_command(),
        "checkpoint": {"path": "pvc://store/runs", "directory": str(disk / actions.OUT), **program.checkpoint},
    }
    if program.storage.is_lasting:
        container = {"name": "trainer", "volumeMounts": [{"name": "data", "mountPath": str(disk)}]}
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
        spec["podTemplate"] = {"spec": {"containers": [container], "volumes": [volume]}}
    return spec


async def _remove_pod(ours: Side, job: LiveJob, pods: Pods, attempt: Attempt) -> None:
    (name,) = (name for name, pod in job.pods().items() if pod["metadata"]["labels"][LABEL_SLOT] == str(attempt.slot))
    pods.has_capacity = False  # The successor is created early, and must wait for its empty disk.
    if attempt.stop is Stop.LOST_NODE:
        pods.lose(name)
    else:
        job.api.write("DELETE", f"/api/v1/namespaces/{job.namespace}/pods/{name}", {})
        await eventually("the pod has ended", lambda: name not in pods.agents, pause=0.1)
    if attempt.edits and attempt.stop is Stop.LOST_NODE:
        await asyncio.sleep(LAST_WRITES_NS / 1e9)  # Until then, a change may be the last write of the lost script.
    ours.write_as_neighbor(attempt.edits)
    if not ours.program.storage.is_lasting:
        shutil.rmtree(ours.disks[attempt.slot])
        ours.disks[attempt.slot].mkdir()
    pods.has_capacity = True


class History:
    """The versions that each file has had on the plain directory, since the last save that is known to be stored."""

    def __init__(self) -> None:
        self._oldest: Files = {}
        self._later: dict[str, set[str | None]] = defaultdict(set)

    def add_attempt(self, plain: Side, number: int) -> None:
        if (oldest := plain.list_records(number, "oldest"))[0].exists():
            self._oldest = merge_own_files([read_files(path) for path in oldest])
            self._later.clear()
        for path in plain.list_records(number, "history"):
            for line in path.read_text().splitlines() if path.exists() else ():
                name, content = json.loads(line)
                self._later[name].add(content)

    def includes(self, name: str, content: str | None, newest: str | None) -> bool:
        if name.endswith((".db", ".map")):  # They are stored only once they are closed.
            return (newest or "").startswith(content or "")
        if name.endswith(".log"):
            return (newest or "").startswith(content or "") and (content or "").startswith(self._oldest.get(name, ""))
        return content == self._oldest.get(name) or content in self._later[name]


def get_writer(name: str) -> int:
    return int(SECOND_RANK in name)


def merge_own_files(pods: list[Files]) -> Files:
    """Return each file as the pod that writes it sees it."""
    return {name: text for slot, files in enumerate(pods) for name, text in files.items() if get_writer(name) == slot}


def list_differences(
    program: Program, attempt: Attempt, found: list[Files], volume: Files, history: History
) -> list[str]:
    """Compare what each pod has found after a stop with what a volume has."""
    has_lost_disk = attempt.stop is Stop.LOST_NODE and not program.storage.is_lasting
    differences = []
    for slot, files in enumerate(found):
        for name in sorted({*files, *volume}):
            content = files.get(name)
            may_be_older = name in attempt.unfinished and name not in attempt.edits
            if program.storage is Storage.DISKS and get_writer(name) != slot:
                if content is None:  # A pod may get copies of the other pod's files, which a volume would not have.
                    continue
                may_be_older = True
            elif has_lost_disk and slot == attempt.slot:
                may_be_older = True
            elif has_lost_disk:  # The other disks follow the lost one.
                may_be_older |= name in AFTER_SAVE or any(name in save for save in program.saves)
            is_older = may_be_older and history.includes(name, content, volume.get(name))
            was_never_stored = content is None and name in attempt.unfinished and volume.get(name) == actions.SLOW_START
            if content != volume.get(name) and not is_older and not was_never_stored:
                differences.append(f"pod {slot} finds {content!r} in {name}, and a volume has {volume.get(name)!r}")
    if has_lost_disk and program.declaration is not Declaration.NONE:
        differences += _check_newest_save(program, found)
    return differences


def _check_newest_save(program: Program, found: list[Files]) -> list[str]:
    """After a lost disk, the newest declared save of which any pod has a file must be complete."""
    files = merge_own_files(found)
    for number, save in reversed(list(enumerate(program.saves, 1))):
        missing = [name for name, content in save.items() if files.get(name) != content]
        if len(missing) < len(save):
            return [f"the newest save, {number}, lacks {name}" for name in missing]
    return ["no save is left"]


async def compare_with_volume(api: ApiServer, program: Program, directory: Path) -> list[str]:
    """Return each difference that the promise does not allow.

    Each plain attempt begins with what the job's has found, so that an allowed difference does not carry over.
    """
    ours = Side(program, directory / "ours")
    plain = Side(program, directory / "plain")
    await run_job(api, ours)
    history = History()
    differences = []
    for number, attempt in enumerate(program.attempts, 1):
        await run_plain_attempt(plain, number, ours.list_records(number, "found"))
        plain.write_as_neighbor(attempt.edits)
        history.add_attempt(plain, number)
        volume = merge_own_files([read_files(disk / actions.OUT) for disk in plain.disks])
        found = [read_files(path) for path in ours.list_records(number + 1, "found")]
        place = f"after {attempt.stop.value} in attempt {number}"
        differences += [f"{place}, {text}" for text in list_differences(program, attempt, found, volume, history)]
    return differences
