"""Tests of when a save is taken to be complete, with a simulated directory and clock."""

import itertools
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from ciuic.ipc.checkpoint_directory import Save, Scope
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.directories.changes import ChangeTracker
from ciuic_agent.directories.contents import Content, FileReader, Kind
from ciuic_agent.directories.saves import FIRST_QUIET_SECONDS, Activity, CompleteSave, SaveDetector, SaveSummary, Scan
from ciuic_store.archive import FileVersion

ROOT = "/output"
SCAN_SECONDS = 0.5
EXAMPLES = int(os.environ.get("SAVE_EXAMPLES", "25"))
TRACKER = "latest_checkpointed_iteration.txt"
LAYOUTS = {
    "verl": ["global_step_{n}/actor/model_world_size_1_rank_0.pt", "global_step_{n}/data.pt", "latest_iteration.txt"],
    "nested": [f"checkpoint-{{n}}/{name}" for name in ("iter_{n:07d}/__0_0.distcp", "iter_{n:07d}/.metadata", TRACKER)],
    "tracker": ["iter_{n:07d}/mp_rank_00/model_optim_rng.pt", TRACKER],
    "subdirectory": ["_actor/global_step{n}/mp_rank_00_model_states.pt", "_actor/latest"],
    "flat": ["step_{n}/model.safetensors", "step_{n}/optimizer.bin", "step_{n}/random_states_0.pkl"],
    "file per step": ["ckpt_step_{n}.pt"],
    "files per step": ["model_step{n}.pt", "optimizer_step{n}.pt", "current.txt"],
    "one file": ["ckpt.pt"],
    "files in place": ["model.pt", "optimizer.pt", "meta.json"],
    "directory in place": ["state/rank_0.pt", "state/rank_1.pt", "state/block_12.pt", "state/block_13.pt"],
    "epochs": ["epoch-{n}/weights.h5", "last.h5"],
}


class KilledError(Exception):
    """Ends the simulated script."""


class SimulatedReader(FileReader):
    """Takes a file's kind from its suffix. No format shows its end."""

    KINDS = (
        ((".log", ".jsonl", ".yaml", ".csv"), Kind.LINES),
        ((".json",), Kind.JSON),
        ((".txt", "latest", "DONE"), Kind.VALUE),
        ((".png",), Kind.MEDIA),
        ((".db",), Kind.DATABASE),
    )

    def __init__(self) -> None:
        self.generations: Counter[str] = Counter()
        """The number of times that each file was truncated."""

    def read_content(self, path: str) -> Content:
        return Content(next((kind for suffixes, kind in self.KINDS if path.endswith(suffixes)), Kind.BINARY))

    def read_sample(self, path: str, size_bytes: int) -> int:
        return self.generations[path] if size_bytes else 0

    def check_end(self, path: str) -> None:
        return None


class Script:
    """Writes files while a detector scans them. It is killed before operation number `lifetime`."""

    def __init__(self, *, marker: str | None = None, pattern: str | None = None, lifetime: int = -1) -> None:
        self.reader = SimulatedReader()
        self.tracker = ChangeTracker(self.reader, pattern)
        self.tracker.add_root(ROOT)
        self.detector = SaveDetector(self.tracker, marker)
        self.now, self.lifetime = 1000.0, lifetime
        self.files: dict[str, FileVersion] = {}
        self.content: dict[tuple[str, FileVersion], int] = {}
        """The step of each file version that was written completely."""
        self.open_files: set[str] = set()
        self.open_saves: set[str] = set()
        self.step: int | None = None
        self.lag = 0
        """The number of steps by which the slowest rank is behind `step`."""
        self.report: Save | None = None
        self.reports_saves = self.is_after_stage = False
        self.checkpoints: list[CompleteSave] = []

    def scan(self, ending: Ending | None = None) -> None:
        activity = Activity(
            open_files=frozenset(() if ending else self.open_files),
            open_saves=frozenset(self.open_saves),
            is_saving=bool(self.open_saves),
            save=self.report,
            reports_saves=self.reports_saves,
            is_after_stage=self.is_after_stage,
            steps=None if self.step is None else (self.step - self.lag, self.step),
        )
        exited_at = self.now if ending else None
        scan = Scan(
            now=self.now,
            listing=dict(self.files),
            activity=activity,
            exited_at=exited_at,
            ending=ending,
            step=self.step,
        )
        self.detector.observe(scan)
        if (save := self.detector.decide(scan)) is not None:
            self.checkpoints.append(save)
            self.detector.accept(save, scan)

    def wait(self, seconds: float) -> None:
        if self.lifetime == 0:
            raise KilledError
        self.lifetime -= 1
        end = self.now + seconds
        while (next_scan := (self.now // SCAN_SECONDS + 1) * SCAN_SECONDS) <= end:
            self.now = next_scan
            self.scan()
        self.now = end

    def write(self, name: str, step: int = 0, pauses: Iterator[float] | None = None, *, size: int = 100) -> None:
        path, pauses = f"{ROOT}/{name}", pauses or itertools.repeat(0.001)
        self.open_files.add(path)
        self.reader.generations[path] += 1
        for size_bytes in (0, size // 2, size):
            self.files[path] = FileVersion(size_bytes, round(self.now * 10**9))
            if size_bytes == size:
                self.content[path, self.files[path]] = step
                self.open_files.remove(path)
            self.wait(next(pauses))

    def append(self, name: str) -> None:
        path = f"{ROOT}/{name}"
        size_bytes = self.files[path].size_bytes if path in self.files else 0
        self.files[path] = FileVersion(size_bytes + 1000, round(self.now * 10**9))

    def train(self, until: int) -> None:
        for self.step in range((self.step or 0) + 1, until + 1):  # noqa: B020
            self.wait(SCAN_SECONDS)

    def save(self, layout: str, step: int, folder: str = "") -> None:
        for name in LAYOUTS[layout]:
            self.write(folder + name.format(n=step), step)

    def list_newest(self) -> list[str]:
        return sorted(path.removeprefix(f"{ROOT}/") for path in self.checkpoints[-1].files)


@dataclass(frozen=True)
class Program:
    layout: str
    evidence: str
    pauses: tuple[float, ...]
    rotates: bool

    def list_names(self, step: int) -> list[str]:
        names = [name.format(n=step) for name in LAYOUTS[self.layout]]
        return [*names, str(PurePosixPath(names[0]).with_name("DONE"))] if self.evidence == "marker" else names

    def run(self, script: Script, finished: list[int]) -> None:
        pauses = itertools.cycle(self.pauses)
        script.reports_saves = self.evidence == "report"
        for step in (10, 20, 30):
            script.step = step if self.evidence in ("steps", "report") else None
            path = f"{ROOT}/{self.list_names(step)[0].partition('/')[0]}"
            script.open_saves = {path} if script.reports_saves else set()
            for name in self.list_names(step):
                script.write(name, step, pauses)
            if script.reports_saves:
                script.open_saves, script.report = set(), Save(path, Scope.JOB, step)
            if self.rotates:
                for name in set(self.list_names(step - 10)) - set(self.list_names(step)):
                    script.files.pop(f"{ROOT}/{name}", None)
            for seconds in (0.2, 1.0, FIRST_QUIET_SECONDS):
                script.wait(seconds)
                script.step = script.step and script.step + 1
            script.append("train.log")
            finished.append(step)

    def find_whole_step(self, script: Script, checkpoint: CompleteSave) -> int | None:
        """Return the step of which a checkpoint has all files, completely written."""
        for step in (10, 20, 30):
            paths = [f"{ROOT}/{name.format(n=step)}" for name in LAYOUTS[self.layout]]
            if all(
                path in checkpoint.files and script.content.get((path, checkpoint.files[path])) == step
                for path in paths
            ):
                return step
        return None


@settings(max_examples=EXAMPLES, deadline=None, derandomize=True, phases=[Phase.generate])
@given(
    st.builds(
        Program,
        layout=st.sampled_from(sorted(LAYOUTS)),
        evidence=st.sampled_from(["report", "marker", "steps", "none"]),
        pauses=st.lists(st.sampled_from([0.001, 0.3, 1.5, 4.0]), min_size=1, max_size=5).map(tuple),
        rotates=st.booleans(),
    )
)
def test_kill_at_every_write_confirms_no_torn_save_and_loses_no_good_one(program: Program) -> None:
    for lifetime in itertools.count():
        script = Script(marker="DONE" if program.evidence == "marker" else None, lifetime=lifetime)
        finished: list[int] = []
        with suppress(KilledError):
            program.run(script, finished)
        script.scan(Ending.KILLED)
        steps = [program.find_whole_step(script, checkpoint) for checkpoint in script.checkpoints]
        for checkpoint, step in zip(script.checkpoints, steps, strict=True):
            assert step is not None or not checkpoint.summary.is_confirmed, (lifetime, sorted(checkpoint.files.items()))
        if finished:
            assert steps and (steps[-1] or 0) >= finished[-1], (lifetime, steps)
            assert program.evidence == "none" or script.checkpoints[steps.index(finished[-1])].summary.is_confirmed
        if len(finished) == 3:
            return


@pytest.mark.parametrize("layout", LAYOUTS)
def test_frequent_saves_of_an_unobserved_program_become_checkpoints(layout: str) -> None:
    script = Script()
    script.write("config.yaml")
    for step in (10, 20, 30):
        script.wait(3)
        script.save(layout, step)
    script.wait(2)
    assert {"config.yaml", *(name.format(n=30) for name in LAYOUTS[layout])} <= set(script.list_newest())
    has_number = "{n" in LAYOUTS[layout][0]
    assert (script.checkpoints[-1].script_step is not None) == has_number
    assert script.checkpoints[-1].summary.step == (30 if has_number else len(script.checkpoints))


FOLDERS = st.one_of(
    st.sampled_from(["logs", "kd-temp-2", "dpo_iter1", "best", "wandb/x.tmp", "resnet50-224", "checkpoint-7", "lr0.1"]),
    st.from_regex(r"(step|epoch|tmp|eval|rank|v|[a-z]{1,3})[-_=.]?[1-9][0-9]{2,5}(\.log)?", fullmatch=True),
)


@settings(max_examples=2 * EXAMPLES, deadline=None, derandomize=True, phases=[Phase.generate])
@given(FOLDERS, st.sampled_from(sorted(LAYOUTS)), st.booleans())
def test_name_of_the_folder_changes_nothing(folder: str, layout: str, has_steps: bool) -> None:
    def run(name: str) -> list[object]:
        script = Script()
        for step in (30, 60, 90):
            script.train(step) if has_steps else script.wait(15)
            script.save(layout, step, f"{name}/")
            script.append(f"{name}/metrics.csv")
        script.train(120) if has_steps else script.wait(15)
        prefix = f"{ROOT}/{name}"
        return [
            (
                save.summary.step,
                save.name.removeprefix(prefix),
                sorted(path.removeprefix(prefix) for path in save.files),
            )
            for save in script.checkpoints
        ]

    expected = run("run")
    assert len(expected) == 3 and run(folder) == expected


def test_a_number_in_the_folder_is_no_step_when_a_later_save_happens_to_match_it() -> None:
    script = Script()
    for step in (25, 50, 75):
        script.train(step)
        script.save("one file", step, "resnet50-224/")
    script.train(100)
    assert [save.name for save in script.checkpoints] == [f"{ROOT}/resnet50-224/ckpt.pt"] * 3


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_checkpoint_of_a_training_has_one_save_and_its_step(layout: str) -> None:
    script = Script()
    for step in (10, 20, 30):
        script.train(step)
        script.save(layout, step)
        script.append("train.log")
        script.wait(SCAN_SECONDS)
    script.train(35)
    assert [save.summary.step for save in script.checkpoints] == [10, 20, 30]
    assert script.list_newest() == sorted(name.format(n=30) for name in LAYOUTS[layout])


def test_series_is_learned_although_its_number_is_not_the_step() -> None:
    script = Script()
    for epoch in (1, 2, 3):
        script.train(50 * epoch)
        for rank in (0, 1):
            script.write(f"fold3/optim_e{epoch}_loss0.{9 - epoch}_rank{rank}.pt")
        script.wait(SCAN_SECONDS)
    script.train(160)
    assert [save.summary.step for save in script.checkpoints] == [50, 100, 150]
    assert script.list_newest() == [f"fold3/optim_e3_loss0.6_rank{rank}.pt" for rank in (0, 1)]


def test_results_of_a_program_that_does_not_train_add_up() -> None:
    script = Script()
    for shard in range(4):
        script.append("results.jsonl")
        script.write(f"shard_{shard}.npy")
        script.wait(15)
    assert script.list_newest() == ["results.jsonl", *(f"shard_{shard}.npy" for shard in range(4))]
    assert not script.checkpoints[-1].is_training_state


def test_samples_between_saves_make_no_checkpoints() -> None:
    script = Script()
    for step in range(10, 210, 10):
        script.train(step)
        if step % 100 == 10:
            script.write(f"model_{step}.pt", size=10_000)
        else:
            script.write(f"samples_{step}.npy")
    assert [save.name for save in script.checkpoints] == [f"{ROOT}/model_10.pt", f"{ROOT}/model_110.pt"]
    assert script.list_newest() == ["model_110.pt", "samples_100.npy"]


def test_file_that_only_some_saves_write_does_not_change_the_path_to_load() -> None:
    script = Script()
    for step in (30, 60, 90):
        script.train(step)
        script.write("last.pt", size=300)
        if step > 30:
            script.write("ema.pt")
    script.train(120)
    assert [save.name for save in script.checkpoints] == [f"{ROOT}/last.pt"] * 3


def test_other_files_take_over_when_the_main_ones_are_overdue() -> None:
    script = Script()
    script.train(30)
    script.write("teacher.pt", size=500)
    for step in range(60, 300, 30):
        script.train(step)
        script.write("student.pt")
    assert script.checkpoints[-1].name == f"{ROOT}/student.pt" and script.list_newest() == ["student.pt", "teacher.pt"]


def test_pattern_names_the_checkpoints() -> None:
    script = Script(pattern="*/state-*")
    script.write("data.bin", size=10_000)
    for number in (1, 2):
        script.wait(30)
        script.write(f"run/state-{number}/progress.json")
    script.wait(30)
    assert [save.name for save in script.checkpoints] == [f"{ROOT}/run/state-1", f"{ROOT}/run/state-2"]
    assert script.list_newest() == ["data.bin", "run/state-2/progress.json"]


def test_file_that_stays_open_delays_no_save() -> None:
    script = Script()
    script.open_files.add(f"{ROOT}/events.bin")
    for step in range(1, 25):
        script.append("events.bin")
        script.train(step)
        if step % 10 == 0:
            script.save("one file", step)
            script.wait(SCAN_SECONDS)
    assert [(save.summary.step, list(save.files)) for save in script.checkpoints] == [
        (step, [f"{ROOT}/ckpt.pt"]) for step in (10, 20)
    ]


def test_save_that_ends_just_before_a_kill_is_not_lost() -> None:
    script = Script()
    script.save("files in place", 10)
    script.wait(30)
    script.save("files in place", 20)
    script.scan(Ending.KILLED)
    assert [script.content[item] for item in script.checkpoints[-1].files.items()] == [20, 20, 20]


def test_save_is_confirmed_only_when_every_rank_has_made_another_step() -> None:
    script = Script()
    script.step = 10
    script.save("flat", 10)
    script.wait(1)
    script.step, script.lag = 11, 1
    script.wait(30)
    assert not script.checkpoints, "the slower rank may still write its files"
    script.lag = 0
    script.wait(1)
    assert [save.summary.is_confirmed for save in script.checkpoints] == [True]


def test_marked_save_is_taken_although_a_final_model_follows_it_at_once() -> None:
    script = Script(marker="DONE")
    for name in ("step-5/weights", "step-5/DONE", "final.bin"):
        script.write(name)
    script.scan(Ending.SUCCEEDED)
    assert script.list_newest() == ["step-5/DONE", "step-5/weights"]


def test_late_file_produces_a_checkpoint_that_includes_it() -> None:
    script = Script()
    script.save("flat", 10)
    script.wait(30)
    script.write("step_10/value_head.safetensors")
    script.wait(30)
    assert len(script.list_newest()) == 4 and script.checkpoints[-1].name == f"{ROOT}/step_10"
    assert [(save.summary.step, save.is_amendment) for save in script.checkpoints] == [(1, False), (2, True)]


def test_logs_metrics_records_and_the_best_model_are_no_saves() -> None:
    script = Script()
    for name in ("log.jsonl", "samples/step_5.png", "config.json"):
        script.write(name)
    for _ in range(100):
        script.append("log.jsonl")
        script.append("records.bin")
        script.wait(2)
    assert not script.checkpoints
    script.save("one file", 10)
    for _ in range(100):
        script.write("progress.json", size=8)
        script.wait(0.3)
    script.write("best.pt")
    script.wait(200)
    assert [save.name for save in script.checkpoints] == [f"{ROOT}/ckpt.pt"]
    script.save("one file", 20)
    script.wait(2)
    assert {"best.pt", "ckpt.pt", "config.json"} <= set(script.list_newest()) and len(script.checkpoints) == 2


def test_steps_that_reset_still_produce_newer_checkpoints() -> None:
    script = Script()
    for step in (10, 20, 5):
        script.save("flat", step)
        script.wait(30)
    assert [save.summary.step for save in script.checkpoints] == [1, 20, 21]
    assert script.checkpoints[-1].name == f"{ROOT}/step_5"


def test_save_on_sigterm_is_taken_only_if_the_script_has_finished_it() -> None:
    for ending, count in ((Ending.STOPPED, 1), (Ending.KILLED, 0)):
        script = Script()
        script.save("one file", 10)
        script.scan(ending)
        assert len(script.checkpoints) == count


def test_restored_copies_of_another_pod_are_not_part_of_its_next_save() -> None:
    """Otherwise the outdated copy would be restored in place of the file that the other pod has overwritten."""
    script, last, best = Script(), f"{ROOT}/last.ckpt", f"{ROOT}/best.ckpt"
    script.files = {last: FileVersion(100, 1), best: FileVersion(100, 1)}
    script.tracker.add_existing(script.files)
    activity = Activity(save=Save(last, Scope.RANK, 10, (best,)), reports_saves=True)
    scan = Scan(now=script.now, listing=script.files, activity=activity)
    script.detector.observe(scan)
    save = script.detector.follow(None, scan)
    assert save is not None and not save.files


def test_announced_save_that_the_script_has_deleted_before_a_kill_is_skipped() -> None:
    """A pod on another volume than slot 0 is still waiting for the first save when the second one replaces it."""
    script, first, second = Script(), f"{ROOT}/step-10.pt", f"{ROOT}/step-20.pt"
    for now, paths in ((0, [first]), (5, [first]), (10, [first, second])):
        script.detector.observe(Scan(now=now, listing=dict.fromkeys(paths, FileVersion(100, 1)), activity=Activity()))
    assert first in script.tracker.superseded
    scan = Scan(now=11, listing={second: FileVersion(100, 1)}, activity=Activity(), exited_at=11, ending=Ending.KILLED)
    script.detector.observe(scan)
    assert script.detector.follow(SaveSummary(step=10, number=10), scan) is None


def test_model_that_is_saved_after_a_stage_is_no_checkpoint() -> None:
    script = Script()
    script.is_after_stage = True
    script.write("model.safetensors")
    script.wait(200)
    assert not script.checkpoints
    for step in (10, 20):
        script.save("flat", step)
        script.wait(20)
    assert script.checkpoints[-1].name == f"{ROOT}/step_20", "another program may still save"


def test_unnumbered_checkpoint_gets_the_step_at_which_it_was_written() -> None:
    script = Script()
    script.step, script.report = 205, Save(f"{ROOT}/ckpt.pt", Scope.FILES, observed_step=200)
    script.save("one file", 200)
    for step in range(206, 300):
        script.step = step
        script.wait(0.1)
    assert [save.summary.step for save in script.checkpoints] == [200]


def test_missing_last_file_of_a_framework_delays_only_the_first_save() -> None:
    script = Script()
    for step in (10, 20):
        assert not script.checkpoints
        script.write(f"global_step{step}/mp_rank_00_model_states.pt")
        script.wait(200)
    assert [save.summary.step for save in script.checkpoints] == [10, 20]
