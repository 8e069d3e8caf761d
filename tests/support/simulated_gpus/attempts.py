"""Runs a program as two ranks with the startup hook, and plays the agent's part in the checkpoint protocol."""

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Digest, Observations, Save, TrainingStage
from ciuic.ipc.progress import Progress
from ciuic.ipc.state_files import LINK_NAME
from ciuic.protocol.variables import RESUME_ENV
from tests.support import workloads
from tests.support.processes.hooked import HookedAttempt
from tests.support.simulated_gpus.frameworks import Program
from tools.processes.api_server import free_ports

KEPT_STATES = "kept-states"
"""Like the agent, this directory keeps the states of the script that the ranks delete at their next save."""
PROBLEMS = ("SIMGPU RACE", "SIMGPU MISMATCH", "launched but not computed", "the startup hook")


@dataclass
class Attempt:
    """Everything that the ranks of one run have reported. Lists are indexed by rank."""

    output: str = ""
    progress: list[Progress | None] = field(default_factory=list)
    observations: dict[int, Observations] = field(default_factory=dict)
    saves: dict[Save, set[str]] = field(default_factory=dict)
    """The saves that rank 0 has finished, with the paths in the stage's directory when each was first seen."""
    fetched_bytes: int = 0

    def describe_restored(self, step: int) -> TrainingStage:
        """Return the stage as an agent describes it after it has restored the save of `step`."""
        (save,) = (save for save in self.saves if save.step == step)
        return replace(self.observations[0].stages[-1], checkpoint=save.path, step=step)


def add_saves(program: Program, kind: str, step: int, automatic_directory: Path, *, full_disk_step: int = 0) -> Program:
    """Return a program that makes a `requested` or `automatic` save of a step, and another that fails in rank 0."""
    variables = {
        "SAVE_KIND": kind,
        "SAVE_STEPS": f"{step},{full_disk_step}",
        "FULL_DISK_STEP": str(full_disk_step),
        "AUTOMATIC_DIRECTORY": str(automatic_directory),
    }
    script = Path(workloads.__file__).with_name("saving_steps.py")
    return Program(program.python, (str(script), *program.arguments), program.variables | variables)


def run_attempt(
    directory: Path,
    program: Program,
    arguments: Sequence[str],
    *,
    restored: TrainingStage | None = None,
    digests: Sequence[Digest] = (),
    remote_files: Mapping[Path, Path] | None = None,
    variables: Mapping[str, str] | None = None,
    automatic_directory: Path | None = None,
) -> Attempt:
    """Run both ranks to their successful end.

    `remote_files` maps each file that is only in the store to its content.
    """
    directory.mkdir()
    hooked = HookedAttempt(directory)
    _link_files(directory.parent / KEPT_STATES, (directory / LINK_NAME).resolve())
    attempt = Attempt()
    remote_files = remote_files or {}
    briefing = Briefing("uid", (restored,) if restored else (), tuple(map(str, remote_files)), digests=tuple(digests))
    if automatic_directory is not None:
        briefing = replace(briefing, automatic_directory=str(automatic_directory))
    write_instruction(directory, briefing)
    environment = {
        **os.environ,
        **program.variables,
        RESUME_ENV: restored.checkpoint or "" if restored else "",
        **(variables or {}),
        "PYTHONPATH": f"{SITE_DIR}:{program.variables['PYTHONPATH']}",
        ATTEMPT_DIR: str(directory),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_ports(1)[0]),
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
    }
    with ExitStack() as stack:
        log = stack.enter_context((directory / "output").open("a"))
        ranks = []
        for rank in "01":
            command = [str(program.python), *program.arguments, *arguments]
            own = {"RANK": rank, "LOCAL_RANK": rank}
            ranks.append(subprocess.Popen(command, cwd=directory, env=environment | own, stdout=log, stderr=log))
            stack.callback(stack.enter_context(ranks[-1]).kill)
        while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
            _acknowledge(directory, attempt)
            _serve_ranges(directory, attempt, remote_files)
            time.sleep(0.02)
    _acknowledge(directory, attempt)
    _link_files(directory / LINK_NAME, directory.parent / KEPT_STATES)
    attempt.output = (directory / "output").read_text()
    attempt.progress = [item.read() for item in hooked.readers]
    assert codes == [0, 0], attempt.output[-8000:]
    assert [line for line in attempt.output.splitlines() if any(problem in line for problem in PROBLEMS)] == []
    return attempt


def _link_files(source: Path, target: Path) -> None:
    target.mkdir(exist_ok=True)
    for path in source.glob("*"):
        with suppress(FileNotFoundError):
            (target / "new").hardlink_to(path)
            (target / "new").replace(target / path.name)
            (target / "new").unlink()  # A rename to another link of the same file leaves both.


def _acknowledge(directory: Path, attempt: Attempt) -> None:
    for record in processes.read_records(directory):
        if not (seen := record.checkpoints).updated_at:
            continue
        assert seen.local_rank is not None
        attempt.observations[seen.local_rank] = seen
        if seen.local_rank == 0 and seen.save is not None and seen.save not in attempt.saves:
            root = Path(seen.save.path).parent
            attempt.saves[seen.save] = {str(path.relative_to(root)) for path in root.rglob("*")}
        if record.awaits_acknowledgment:
            _link_files(directory / LINK_NAME, directory.parent / KEPT_STATES)
            processes.answer(directory, record)


def _serve_ranges(directory: Path, attempt: Attempt, remote_files: Mapping[Path, Path]) -> None:
    """Answer each request with new files that hold only the requested ranges."""
    for record in processes.select_waiting(directory, processes.read_records(directory)):
        files = {}
        for path, spans in record.request.ranges.items():
            content = remote_files[Path(path)].read_bytes()
            sparse = directory / f"ranges-{record.pid}-{record.request.number}-{Path(path).name}"
            with sparse.open("wb") as file:
                file.truncate(len(content))
                for offset, length in spans:
                    file.seek(offset)
                    attempt.fetched_bytes += file.write(content[offset : offset + length])
            files[path] = str(sparse)
        if files:
            processes.answer(directory, record, files=files)


def move_to_store(checkpoint: Path, store: Path, pattern: str = "__1_*.distcp") -> dict[Path, Path]:
    """Move the shards of rank 1 out of a checkpoint, and return the `remote_files` that describe this."""
    store.mkdir()
    return {path: path.rename(store / path.name) for path in sorted(checkpoint.glob(pattern))}
