"""The directory behaves like a volume, whatever a script calls its saves, however long they take, and wherever it ends.

- After any stop that the agent survives, the script finds its files as it left them, also on a new disk. Only a save
  that is provably unfinished is undone.
- After a lost disk, all pods get the same version of each save.
- On a disk that outlives the pod, the files of a second writer stay, whatever they are called.

The script and the clock are simulated. The differential suite checks the same promise with real programs.
"""

import itertools
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic.ipc.checkpoint_directory import Scope, TrainingStage
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.processes import Access
from tests.support.saving_job import SavingJob, Script

SAVE_STEPS = (10, 20, 30)
DECLARED = ("framework", "marker", "pattern")
HOOKED = ("hook", "discovered")
"""With the second, the job has no `checkpoint.directory`, and finds the output directory by the saves."""
FIELDS = ("{step}", "{epoch}", "{batch}", "{parity}", "{loss:.2f}", "best", "log", "tmp", "_", "-7", ".pt", "模型")
PROPERTY = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "60")),
    deadline=None,
    derandomize="HYPOTHESIS_EXAMPLES" not in os.environ,
)


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


@dataclass(frozen=True)
class Program:
    method: str
    name: str
    nodes: int
    is_shared: bool
    is_lasting: bool
    write_seconds: int
    pause_seconds: int
    """The time between two files of a save, in which none is open."""

    def name_save(self, step: int) -> str:
        number = SAVE_STEPS.index(step)
        return "save" + self.name.format(
            step=step, epoch=number // 2, batch=50 + number % 2 * 50, parity=number % 2, loss=9 / step
        )

    def list_files(self, step: int, slot: int) -> list[str]:
        return [f"{self.name_save(step)}/{kind}-{slot}" for kind in ("model", "optimizer")]

    def describe_save(self, step: int) -> dict[str, str]:
        return {name: f"{step} begin end" for slot in range(self.nodes) for name in self.list_files(step, slot)}


PROGRAMS = st.builds(
    Program,
    method=st.sampled_from((*DECLARED, *HOOKED, "mirror")),
    name=st.lists(st.sampled_from(FIELDS), max_size=4).map("".join),
    nodes=st.sampled_from((2, 1)),
    is_shared=st.booleans(),
    is_lasting=st.booleans(),
    write_seconds=st.sampled_from((3, 65, 600)),
    pause_seconds=st.sampled_from((3, 120)),
).map(lambda item: replace(item, is_shared=False, is_lasting=False) if item.method == "discovered" else item)


@dataclass
class Run:
    program: Program
    job: SavingJob
    results: dict[str, str] = field(default_factory=dict)
    """The files of pod 0 that are no part of a save."""
    neighbor_files: dict[str, str] = field(default_factory=dict)
    is_provably_saving: bool = False
    """Whether the hook, a missing marker or a missing part shows a save under way."""
    saved_step: int = 0
    """The last save after which the ranks have moved on."""

    def play(self) -> Iterator[None]:
        """Run the script, and yield after each write."""
        job = self.job
        for pod in job.pods if self.program.method == "framework" else ():
            pod.script.report(reports_saves=True, is_stage_running=True, stages=(TrainingStage("1", "Test"),))
        if self.program.method == "discovered":
            # Only its first checkpoint shows that a directory is an output directory.
            job.script.write("split.json", "early")
            self.results["split.json"] = "early"
            job.step(1)
            job.report_directory()
            for pod in job.pods:
                with pod.script.saving("first.pt"):
                    pod.script.write("first.pt")
            job.step(2, 9)
        for step in SAVE_STEPS:
            job.step(step - 5)
            job.script.write("train.log", f"{step}\n", "a", keep_open=Access.APPEND)
            job.script.write(f"result-{step}", "done")
            self.results |= {f"result-{step}": "done", "train.log": (job.script.root / "train.log").read_text()}
            for slot, pod in enumerate(job.pods):
                pod.script.write(f"answers-{slot}", f"step {step}\n", "a")
            yield
            job.step(step - 1)
            job.step(step, 9)
            for slot, pod in reversed(list(enumerate(job.pods))):
                yield from self._save(pod.script, step, slot)
            if self.program.method == "marker":
                job.script.write(f"{self.program.name_save(step)}/DONE", "")
                self.is_provably_saving = False
                yield
            self.is_provably_saving = False
            job.step(step + 1, 9)
            job.step(step + 2, 9)
            self.saved_step = step
            yield

    def write_as_neighbor(self, text: str) -> None:
        """Write beside the script. Without a marker, one file has the name of a save."""
        names = ["baseline/model", "notes"]
        if self.program.method != "marker":
            names.append("save-of-neighbor")
        for name in names if self.job.is_lasting else ():
            self.job.script.write(name, f"{text} end")
            self.neighbor_files[name] = f"{text} end"

    def _save(self, script: Script, step: int, slot: int) -> Iterator[None]:
        program = self.program
        if program.method == "framework":
            script.begin_save(program.name_save(step))
        for name in program.list_files(step, slot):
            if program.method in HOOKED:
                script.begin_save(name)
            script.write(name, f"{step} begin", keep_open=Access.WRITE)
            self.write_as_neighbor(name)
            self.job.wait(program.write_seconds)
            may_lack_part = slot > 0 and program.method != "mirror" and step != SAVE_STEPS[0]
            self.is_provably_saving = may_lack_part or program.method in ("framework", "marker", *HOOKED)
            yield
            script.write(name, " end", "a")
            if program.method in HOOKED:
                script.finish_save()
            self.job.wait(program.pause_seconds)
            self.is_provably_saving = may_lack_part or program.method in ("framework", "marker")
            yield
        if program.method == "framework":
            script.finish_save(Scope.RANK, is_declared=True)


def start(program: Program, directory: str) -> Run:
    pattern = "save*" if program.method == "pattern" else None
    marker = "DONE" if program.method == "marker" else None
    job = SavingJob(
        Path(directory).resolve(),
        nodes=program.nodes,
        is_shared=program.is_shared,
        is_lasting=program.is_lasting,
        is_discovered=program.method == "discovered",
        checkpoint_pattern=pattern,
        completion_marker=marker,
    )
    return Run(program, job)


def check_saves(*trees: dict[str, str]) -> None:
    """Check that no file of a save is torn, and that those of one save have the same step on all disks."""
    steps: dict[str, set[str]] = {}
    for tree in trees:
        for name, text in tree.items():
            if name.startswith("save") and not name.endswith("DONE"):
                assert text.endswith("end"), name
                steps.setdefault(name.partition("/")[0], set()).add(text)
    assert all(len(texts) == 1 for texts in steps.values()), trees


def merge_trees(job: SavingJob) -> dict[str, str]:
    """Return what one volume for all pods would hold: each file as the pod that writes it has it."""
    merged = {}
    for slot, pod in enumerate(job.pods):
        for name, text in pod.read_files().items():
            writer = 1 if name.endswith(("model-1", "optimizer-1", "answers-1")) else 0
            if slot == writer:
                merged[name] = text
    return merged


def play_until(run: Run, position: float) -> None:
    writes = len(SAVE_STEPS) * (4 * run.program.nodes + 3)
    for _ in itertools.islice(run.play(), round(position * writes)):
        pass


def leaves_older_saves_to_the_volume(program: Program) -> bool:
    return program.method == "framework" and (program.is_shared or program.is_lasting)


@settings(PROPERTY, max_examples=PROPERTY.max_examples // 3)
@given(PROGRAMS)
def test_success_stores_every_file(program: Program) -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = start(program, directory)
        play_until(run, 2.0)
        job = run.job
        job.script.write("final", "weights")
        job.stop(Ending.SUCCEEDED)

        checkpoints = [job.read_stored(checkpoint) for checkpoint in sorted(job.run.catalog.list_checkpoints())]
        for files in checkpoints:
            check_saves(files)
        for step in SAVE_STEPS:
            assert any(program.describe_save(step).items() <= files.items() for files in checkpoints)
        if program.method != "mirror" and not (run.neighbor_files and program.method == "pattern"):
            steps = [step for step in job.list_steps() if step >= SAVE_STEPS[0]]
            assert steps == list(SAVE_STEPS), "once saves are seen, logs and results are no progress"
        expected = merge_trees(job)
        if leaves_older_saves_to_the_volume(program):
            older = {name for step in SAVE_STEPS for name in program.describe_save(step)}
            expected = {name: expected[name] for name in expected.keys() - older} | program.describe_save(
                SAVE_STEPS[-1]
            )
        for slot in range(program.nodes):
            job.replace_pod(slot)
        job.start()
        assert merge_trees(job) == expected


@PROPERTY
@given(PROGRAMS, st.floats(0, 1), st.booleans())
def test_kill_leaves_what_a_volume_would_have(program: Program, position: float, replaces_pods: bool) -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = start(program, directory)
        job = run.job
        play_until(run, position)
        volume = merge_trees(job)
        job.stop(Ending.KILLED)
        for slot in range(program.nodes) if replaces_pods else ():
            job.replace_pod(slot, keeps_disk=job.is_lasting)
        run.write_as_neighbor("between attempts")
        volume |= run.neighbor_files
        job.start()

        found = merge_trees(job)
        assert run.results.items() <= found.items() and run.neighbor_files.items() <= found.items()
        assert all(found[name] == text for name, text in volume.items() if name.startswith("answers"))
        if not run.is_provably_saving:
            assert found == volume
            return
        if program.method == "pattern" and found == volume:  # The neighbor's match has hidden the missing part.
            assert run.neighbor_files
            return
        if program.method == "marker":  # Without a pattern, only the marker shows that a directory is a save.
            found = {name: text for name, text in found.items() if f"{name.partition('/')[0]}/DONE" in found}
        is_between_files = found == volume and all(text.endswith("end") for text in found.values() if "begin" in text)
        if not is_between_files or program.method in ("framework", "marker"):
            check_saves(found)
            assert not run.saved_step or program.describe_save(run.saved_step).items() <= found.items()


@PROPERTY
@given(PROGRAMS, st.floats(0, 1), st.booleans(), st.integers(0, 1))
def test_lost_pod_leaves_all_pods_the_same_save(program: Program, position: float, keeps_disk: bool, slot: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = start(program, directory)
        job = run.job
        slot %= program.nodes
        keeps_disk |= job.is_lasting
        play_until(run, position)
        job.replace_pod(slot, keeps_disk=keeps_disk)
        checkpoint = job.start()

        trees = [pod.read_files() for pod in job.pods]
        for stored in job.run.catalog.list_checkpoints():
            check_saves(job.read_stored(stored))
        if keeps_disk or slot != 0:
            assert run.results.items() <= trees[0].items()
        assert run.neighbor_files.items() <= trees[0].items()
        if not run.saved_step:
            return
        assert checkpoint is not None and checkpoint.step >= run.saved_step
        if program.method in DECLARED and not run.neighbor_files:
            assert job.pods[0].watcher.name == str(job.script.root / program.name_save(checkpoint.step))
        if not keeps_disk:
            step = max(step for step in SAVE_STEPS if step <= checkpoint.step)
            assert all(program.describe_save(step).items() <= tree.items() for tree in trees)
