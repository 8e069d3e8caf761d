"""What a command writes is kept, and comes back, wherever and whenever it writes it.

At each resume and in `download`, every file of the script is either present, in a version from the restored save or
later, or the job has named it as left out or delayed. The script and the clock are simulated. `SEEDS=500` tries more.
"""

import math
import os
import random
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from ciuic.ipc.checkpoint_directory import Observations, Scope, TrainingStage, UnprotectedSave
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.watch.early_files import MAX_EARLY_BYTES
from ciuic_store.versions import merge_parts, open_newest_version
from tests.support.separate_disks import Job, Pod

SEEDS = range(int(os.environ.get("SEEDS", "6")))
MIB = 1024**2
STEP_SECONDS = 3
UPDATES_PER_STEP = 10
"""The job counts these, so that the script can train on between two steps of a program."""
SAVE_INTERVAL = 4
LAST_STEP = 14
END = LAST_STEP + 1
"""Files of step 0 are written at each start if they are missing, and those of this step at the end."""
NEVER_KEPT = ("work/.git/index", "work/.cache/blob", "work/lib/__pycache__/module.pyc", "work/.netrc")


@dataclass(frozen=True)
class File:
    path: str
    """It is relative to the disk, and its last part is unique. `{attempt}` stands for a name such as the date."""
    changes: dict[int, str]
    """At each of these steps, the file is written ("w"), appended to ("a") or deleted ("delete")."""
    slots: tuple[int, ...] = (0,)
    size_bytes: int = 20
    follows_save: bool = False
    """Whether a change in the step of a save comes after the save."""


@dataclass(frozen=True)
class Program:
    kind: str
    """It is "loop", "framework" or "no steps"."""
    nodes: int = 1
    output: str = "work/out"
    save: str = "ckpt/last.pt"
    arguments: tuple[str, ...] = ()
    """These paths are relative to the disk."""
    files: tuple[File, ...] = ()
    data: str = ""
    """The directory to which the script downloads its data before it writes an empty marker beside it."""
    has_large_data: bool = False
    bytes_per_second: float = math.inf
    events: tuple[tuple[int, str], ...] = ()
    """The names of the methods of `Run` that are called, each once a step has ended."""


def generate(seed: int) -> Program:
    choose = random.Random(seed)
    kind = ("loop", "framework", "no steps")[seed % 3]
    nodes = 1 + seed // 3 % 2
    output = choose.choice(["work/out", "work/runs/a", "results", *["work"] * (kind == "loop")])
    arguments = ["reports"]
    if choose.random() < 0.5 or (kind, output) == ("no steps", "results"):
        arguments.append(output)
    data = choose.choice(["work/data", f"{output}/data"])
    if choose.random() < 0.3:
        arguments.append(data)
    places = (output, f"{output}/samples", "work", "work/logs/deep", "reports")
    files = []
    for number in range(choose.randint(4, 10)):
        times = (0, END, choose.randrange(SAVE_INTERVAL, END, SAVE_INTERVAL), choose.randrange(1, END))
        first = choose.choice(times)
        later = choose.sample(range(first + 1, END + 1), min(END - first, choose.choice((0, 0, 1, 4))))
        name = f"file-{'abcdefghij'[number]}" + choose.choice((".json", ".csv", ".pkl", "-{attempt}.txt"))
        size_bytes = choose.choice((0, 20, 20, 20, 20, 5000, 5000, MIB))
        slots = choose.choice([(0,), (0,), (nodes - 1,), tuple(range(nodes))]) if size_bytes else (0,)
        changes = {first: "w"} | {step: choose.choice(("w", "w", "a", "a", "delete")) for step in sorted(later)}
        files.append(File(f"{choose.choice(places)}/{name}", changes, slots, size_bytes, choose.random() < 0.5))
    if kind == "framework" and seed % 4 == 1:  # Only the hook's report of the model leads to this directory.
        changes = {choose.choice((END, choose.randrange(1, END))): "w"}
        files += [File(f"models/final/{name}", changes) for name in ("tokenizer.json", "model.safetensors")]
    events = ("kill", "suspend", "lose_first_pod", "lose_first_pod", "lose_last_pod", "lose_all_pods", "train_on")
    steps = sorted(choose.sample(range(1, END), 3))
    save = choose.choice(("last.pt", "ckpt/last.pt", "step-{step}/model.pt"))
    program = Program(kind, nodes, output, save, tuple(arguments), tuple(files), data)
    return replace(program, events=tuple((step, choose.choice(events)) for step in steps))


Files = dict[tuple[int, str], str]
"""The content of each slot's paths."""


def is_copy(content: str | None, slot: int) -> bool:
    """Return whether another pod was the last to write a file."""
    return content is not None and " of pod " in content and not content.endswith(f" {slot}")


def summarize(content: bytes) -> str:
    return f"{len(content)} bytes: " + b" ".join(re.findall(rb"write \d+ of pod \d", content)).decode()


class Run:
    """Plays a program, and checks the promise along the way."""

    def __init__(self, program: Program, base: Path) -> None:
        self.program = program
        arguments = [f"--path={base}/disk/{path}" for path in program.arguments]
        self.job = Job(base, arguments, program.nodes, program.bytes_per_second)
        self.step = self.writes = 0
        self.writers: set[tuple[int, str]] = set()
        self.early: set[str] = set()
        self.empty: set[str] = set()
        self.versions: dict[CheckpointId, dict[tuple[int, str], set[str | None]]] = {}
        """The versions of each file at each save and after it. A file that is not listed did not exist."""
        self.undelayed: dict[CheckpointId, set[str]] = {}
        """The files for which the commit of each save must wait."""
        self.changed_in_step: set[str] = set()
        self.outlasting: set[str] = set()
        """The stored files of pods whose successors have started clean, and never use these names."""
        self.downloaded: set[str] = set()

    def play(self) -> set[str]:
        """Run to the end, and return the names in `download`."""
        events = list(self.program.events)
        self.start()
        while self.step < LAST_STEP:
            self.take_step()
            if events and events[0][0] <= self.step:
                getattr(self, events.pop(0)[1])()
        self.change_files(END)
        self.job.stop(Ending.SUCCEEDED)
        return self.check_download()

    # --- The script ---

    def start(self, new_slots: tuple[int, ...] = ()) -> None:
        program = self.program
        checkpoint = self.job.start()
        if checkpoint is not None:
            self.check_resume(checkpoint)
        else:
            found = [name for slot, name in self.read_files() if slot in new_slots]
            if program.kind == "framework":  # The job owns its directory, which is like `checkpoint.directory`.
                found = [name for name in found if not name.startswith(f"{program.output}/")]
            assert not found, "a new pod starts clean"
            self.outlasting |= {path for path in self.downloaded if re.search(r"-\d\.txt$", path)}
        self.step = checkpoint.step // UPDATES_PER_STEP if checkpoint else 0
        output = str(self.job.disk / program.output)
        for pod in self.job.pods:
            with pod.acting():
                for path in NEVER_KEPT:
                    pod.script.write(path)
                if program.data and not (self.job.disk / f"{program.data}.done").exists():
                    self.download_data(pod)
            if program.kind == "framework":
                stages = (TrainingStage("1", "Test", output),)
                pod.script.report(reports_saves=True, is_stage_running=True, stages=stages, directories=(output,))
        self.change_files(0)
        self.job.wait(STEP_SECONDS)

    def download_data(self, pod: Pod) -> None:
        data = self.program.data
        pod.script.write(f"{data}/rows.bin")
        if self.program.has_large_data:
            os.truncate(self.job.disk / data / "rows.bin", MAX_EARLY_BYTES + 1)
        pod.script.write(f"{data}/columns.json")
        pod.script.write(f"{data}.done", "")

    def take_step(self) -> None:
        self.step += 1
        kind = self.program.kind
        self.report_step()
        self.changed_in_step = set()
        self.change_files(self.step, follows_save=False)
        is_saved = kind != "no steps" and self.step % SAVE_INTERVAL == 0
        if is_saved:
            self.save()
        if is_saved and kind == "framework":
            self.note_save(self.early)
        self.change_files(self.step, follows_save=True)
        if is_saved and kind == "loop":
            self.note_save(self.early | self.changed_in_step)
        self.job.wait(STEP_SECONDS)

    def report_step(self, further_updates: int = 0) -> None:
        if self.program.kind != "no steps":
            self.job.step(self.step * UPDATES_PER_STEP + further_updates)

    def save(self) -> None:
        program = self.program
        for pod in self.job.pods if program.kind == "framework" else ():
            name = f"{program.output}/checkpoint-{self.step * UPDATES_PER_STEP}"
            with pod.acting(), pod.script.saving(name, Scope.RANK):
                pod.script.write(f"{name}/state-{pod.slot}.pt", str(self.step))
        if program.kind == "loop":
            pod = self.job.pods[0]
            path = self.job.disk / program.output / program.save.format(step=self.step)
            pod.script.report(directories=tuple(dict.fromkeys((*pod.script.activity.directories, str(path.parent)))))
            with pod.acting(), pod.script.saving(str(path)):
                pod.script.write(str(path), str(self.step))

    def change_files(self, step: int, follows_save: bool | None = None) -> None:
        for file in self.program.files:
            if step in file.changes and follows_save in (None, file.follows_save):
                for slot in file.slots:
                    self.change_file(self.job.pods[slot], file, step)

    def change_file(self, pod: Pod, file: File, step: int) -> None:
        name = file.path.format(attempt=len(self.job.lineage))
        path = self.job.disk / name
        self.writes += 1
        with pod.acting():
            if step == 0 and path.exists():
                return
            if file.changes[step] == "delete":
                path.unlink(missing_ok=True)
            else:
                text = f"write {self.writes} of pod {pod.slot};".ljust(file.size_bytes, "\0")
                pod.script.write(name, text if file.size_bytes else "", file.changes[step])
            version = summarize(path.read_bytes()) if path.exists() else None
            if path.suffix == ".safetensors":
                save = UnprotectedSave(str(path), path.stat().st_ino, path.stat().st_mtime_ns)
                pod.script.observations = [Observations(unprotected_saves=(save,))]
        self.writers.add((pod.slot, name))
        self.changed_in_step.add(name)
        self.early = self.early | {name} if step == 0 else self.early - {name}
        if step == 0 and not file.size_bytes:
            self.empty.add(name)
        for versions in self.versions.values():
            versions.setdefault((pod.slot, name), {None}).add(version)

    def read_files(self) -> Files:
        files = {}
        for slot, name in sorted(self.writers):
            with self.job.pods[slot].acting():
                if (self.job.disk / name).exists():
                    files[slot, name] = summarize((self.job.disk / name).read_bytes())
        return files

    def note_save(self, undelayed: set[str]) -> None:
        checkpoint = CheckpointId(self.step * UPDATES_PER_STEP, len(self.job.lineage))
        self.versions[checkpoint] = {key: {content} for key, content in self.read_files().items()}
        self.undelayed[checkpoint] = undelayed

    # --- The events ---

    def kill(self) -> None:
        self.job.end(Ending.KILLED)
        self.start()

    def suspend(self) -> None:
        self.job.stop(Ending.STOPPED)
        self.check_download()
        self.lose_all_pods()

    def lose_first_pod(self) -> None:
        self.lose_pods(0)

    def lose_last_pod(self) -> None:
        self.lose_pods(self.program.nodes - 1)

    def lose_all_pods(self) -> None:
        self.lose_pods(*range(self.program.nodes))

    def lose_pods(self, *slots: int) -> None:
        self.job.replace_pods(*slots)
        self.start(slots)

    def train_on(self) -> None:
        """Write nothing for some minutes, so that the store catches up."""
        for update in range(1, UPDATES_PER_STEP):
            self.report_step(update)
            self.job.wait(60, polls=2)
        self.check_download()

    # --- The promise ---

    def is_named(self, name: str, texts: set[str]) -> bool:
        """Return whether one of some texts has a path, or one of its directories."""
        paths = "|".join(re.escape(str(path)) for path in (Path(name), *Path(name).parents[:-1]))
        return any(re.search(rf"/disk/({paths})(?![\w/-])", text) for text in texts)

    def may_go_with_data(self, name: str) -> bool:
        return self.program.has_large_data and name in self.empty

    def check_resume(self, checkpoint: CheckpointId) -> None:
        program = self.program
        versions = self.versions[checkpoint]
        found = self.read_files()
        for slot, name in sorted(self.writers):
            allowed = versions.setdefault((slot, name), {None})
            content = found.get((slot, name))
            may_be_delayed = program.bytes_per_second < math.inf and name not in self.undelayed[checkpoint]
            is_delayed = may_be_delayed and self.is_named(name, self.job.warnings)
            is_excused = (None in allowed and is_copy(content, slot)) or is_delayed or self.may_go_with_data(name)
            assert content in allowed or is_excused, f"pod {slot} has {content} in {name}, not one of {allowed}"
            allowed.add(content)
        for pod in self.job.pods if program.data else ():
            paths = (f"{program.data}/rows.bin", f"{program.data}/columns.json", f"{program.data}.done")
            with pod.acting():
                exists = {(self.job.disk / path).exists() for path in paths}
            assert exists == {True} or (exists == {False} and program.has_large_data), f"the data of pod {pod.slot}"
        if program.has_large_data:
            assert self.is_named(program.data, self.job.warnings)

    def check_download(self) -> set[str]:
        """Check that `download` has all files as they are now, and return its names."""
        program = self.program
        version = open_newest_version(self.job.run)
        assert not version.problems
        files = merge_parts(version)
        contents: dict[str, set[str]] = {}
        for file in files:
            assert file.size_bytes < MAX_EARLY_BYTES, "large data is not stored"
            contents.setdefault(Path(file.name).name, set()).add(summarize(b"".join(file.as_stored_file().read(0))))
        omitted = {name for omission in version.omitted.list_all() for name in omission.names}
        self.downloaded = set()
        for (slot, name), content in self.read_files().items():
            is_present = content in contents.get(Path(name).name, ())
            # Until a save shows that it is the output directory, it is one entry with the data in it.
            is_with_data = program.has_large_data and name in self.early and not self.versions
            is_left_out = is_with_data and self.is_named(name, omitted)
            is_excused = is_copy(content, slot) or self.may_go_with_data(name) or is_left_out
            assert is_present or is_excused, f"{name} of pod {slot} has {content}: {contents}"
            self.downloaded |= {name} if is_present else set()
        assert {Path(name).name for name in self.outlasting} <= contents.keys()
        assert not {Path(name).name for name in (*NEVER_KEPT, "train.py")} & contents.keys()
        if program.has_large_data:
            assert self.is_named(program.data, omitted) and "columns.json" not in contents
        elif program.data:
            assert {"rows.bin", "columns.json", "data.done"} <= contents.keys()
        return {file.name.replace(str(self.job.disk)[1:], "") for file in files}


@contextmanager
def running(program: Program, base: Path) -> Iterator[Run]:
    print(program)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        run = Run(program, base.resolve())
        patch.setattr(time, "monotonic", lambda: run.job.now)
        try:
            yield run
        finally:
            run.job.close()


@pytest.mark.parametrize("seed", SEEDS)
def test_files_come_back_and_only_large_data_goes(seed: int, tmp_path: Path) -> None:
    program = generate(seed)
    with running(program, tmp_path / "small") as run:
        names = run.play()
    if program.kind == "no steps":  # Nothing is early then.
        return
    with running(replace(program, has_large_data=True), tmp_path / "large") as run:
        names_with_large_data = run.play()
    may_go = {"rows.bin", "columns.json", "data.done", *(Path(name).name for name in run.empty)}
    assert not {name for name in names ^ names_with_large_data if Path(name).name not in may_go}


@pytest.mark.parametrize("seed", SEEDS)
def test_slow_store_delays_only_files_that_the_job_names(seed: int, tmp_path: Path) -> None:
    program = generate(seed)
    place = random.Random(seed).choice((program.output, "work", "reports"))
    samples = (File(f"{place}/rollouts/{step}.bin", {step: "w"}, size_bytes=2 * MIB) for step in range(1, 8))
    with running(replace(program, files=(*program.files, *samples), bytes_per_second=MIB / 2), tmp_path / "job") as run:
        run.play()


@pytest.mark.parametrize(("kind", "place"), [("loop", "work/out"), ("framework", "reports")])
def test_commits_do_not_fall_ever_further_behind(kind: str, place: str, tmp_path: Path) -> None:
    steps = range(1, 12 * SAVE_INTERVAL)
    samples = tuple(File(f"{place}/rollouts/{step}.bin", {step: "w"}, size_bytes=2 * MIB) for step in steps)
    program = Program(kind, arguments=("reports",), files=samples, bytes_per_second=MIB / 2)
    with running(program, tmp_path / "job") as run:
        run.note_save = lambda undelayed: None  # Nothing resumes, and reading all samples would take long.
        run.start()
        lags = []
        for step in steps:
            run.take_step()
            committed = max((checkpoint.step for checkpoint in run.job.run.catalog.list_checkpoints()), default=0)
            lags.append(step - committed // UPDATES_PER_STEP)
        third = len(lags) // 3
        assert max(lags[-third:]) <= max(lags[:-third]) + SAVE_INTERVAL, lags
        assert run.is_named(samples[-1].path, run.job.warnings)
