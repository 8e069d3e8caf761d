"""No training repeats the random numbers of one that a restarted command skips, and each checkpoint keeps its own."""

import os
import pickle
import subprocess
import sys
from dataclasses import replace

import pytest

from ciuic.hook.resume import decision, seeds
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing

SPLIT = "value = random.random(); facts = TrainingFacts(data_digest=str(value))"
SCRIPT = """
import os, pickle, random, sys
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.resume import seeds, skipped_stages
from ciuic.ipc import attempt_directory, processes
from ciuic.ipc.checkpoint_directory import TrainingFacts

if directory := os.environ.get("WARM_ATTEMPT"):  # As at a fork point.
    os.environ[attempt_directory.ATTEMPT_DIR] = directory
    seeds.restart(attempt_directory.get_attempt_dir(), ())
attempt_directory.write_instruction(attempt_directory.get_attempt_dir(), processes.Reply(10**6), os.getpid())
skipped_stages.RESTART_TIMEOUT_SECONDS = 0
values = {}
facts = None
def leave(code, exit=os._exit):
    os.write(1, pickle.dumps((values, checkpoints.record.observations)))
    exit(0)
os._exit = leave
for member in os.environ["MEMBERS"]:
    exec(os.environ["DRAW"])
    checkpoint = checkpoints.begin_stage("Test", member, facts=facts, requested=os.environ["REQUESTED"])
    values[member] = value
    if facts:
        checkpoints.report_first_step(checkpoints.stages.to_job_step(10 if checkpoint else 0))
    if member == os.environ["KILLED"]:
        break
    checkpoints.stages.note_step(checkpoints.stages.to_job_step(10))
    checkpoints.end_stage()
leave(0)
"""


class Job:
    """Trains members, each with a letter for its name, in one process or in one process each."""

    def __init__(self, base, loop="python", draw="value = random.random()", requested=""):
        self.base = base
        self.loop = loop
        self.variables = {"DRAW": draw, "REQUESTED": requested, "PYTHONPATH": str(SITE_DIR)}
        self.stages = {}
        self.marks = ()
        self.values = {}
        self.attempts = self.restarts = 0
        (base / "train.py").write_text(SCRIPT)

    def run(self, members, killed="", *, is_saved=False):
        """Train until the member `killed`, which may have a checkpoint. Restart if the hook asks for that."""
        while not self._attempt(members, killed, is_saved):
            self.restarts += 1
            assert self.restarts < 4

    def _attempt(self, members, killed, is_saved):
        self.attempts += 1
        directory = self.base / f"attempt-{self.attempts}"
        directory.mkdir()
        stages = tuple(self.stages.values())
        write_instruction(directory, Briefing("uid", stages, marks=self.marks, must_resume=True, step=10 * len(stages)))
        members = [member for member in members if member.isupper() or not (self.base / f"{member}.done").exists()]
        for group in ["".join(members)] if self.loop in ("python", "warm") else members:
            command = [sys.executable, "train.py", *(["--run", group] if self.loop == "argument" else [])]
            environ = os.environ | self.variables | {ATTEMPT_DIR: str(directory), "MEMBERS": group, "KILLED": killed}
            if self.loop == "warm" and self.attempts > 1:
                environ |= {ATTEMPT_DIR: str(self.base / "attempt-1"), "WARM_ATTEMPT": str(directory)}
            result = subprocess.run(command, cwd=self.base, env=environ, capture_output=True, check=True)
            assert b"hook ignored" not in result.stderr, result.stderr
            values, seen = pickle.loads(result.stdout)
            self.seen = seen
            self.values |= values
            self.marks += seen.marks
            for member, stage in zip(values, seen.stages, strict=True):
                if member != killed:
                    (self.base / f"{member}.done").touch()
                if member != killed or is_saved:
                    self.stages[stage.identity] = replace(
                        stage, checkpoint=str(self.base / member), step=stage.offset + 10
                    )
            if seen.needs_new_seed or killed in values:
                return not seen.needs_new_seed
        return True


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize(("loop", "restarts"), [("python", 1), ("variable", 1), ("argument", 0)])
def test_members_differ_after_a_kill(tmp_path, loop, restarts, is_saved):
    job = Job(tmp_path, loop)
    job.run("abcde", "c", is_saved=is_saved)
    first = dict(job.values)
    job.run("abcde")
    assert job.restarts == restarts
    if is_saved and loop == "python":  # Its checkpoint replaces what it has drawn.
        job.values["c"] = first["c"]
    assert (job.values["c"] == first["c"]) == is_saved
    assert len(set(job.values.values())) == 5


@pytest.mark.parametrize("loop", ["python", "warm", "variable", "argument"])
def test_new_seed_is_repeated_in_its_turn(tmp_path, loop):
    job = Job(tmp_path, loop)
    job.run("abcd", "b")
    job.run("abcd", "b", is_saved=True)
    saved = job.values["b"]
    job.run("abcd", "c")
    assert job.values["b"] == saved
    job.run("abcd")
    assert len(set(job.values.values())) == 4


def test_member_whose_split_is_lost_starts_over_with_a_warning(tmp_path):
    job = Job(tmp_path, draw=SPLIT)
    job.run("abc", "b", is_saved=True)
    job.run("abc", "b", is_saved=True)
    assert not job.seen.has_ignored_checkpoint
    assert [finding.remedy for finding in job.seen.findings] == [decision.SEED_EACH_TRAINING]
    split = job.values["b"]
    job.run("abc")
    assert (job.values["b"], job.restarts, job.seen.findings) == (split, 1, ())
    assert len(set(job.values.values())) == 3


def test_other_data_with_the_same_seed_still_ends_the_script(tmp_path):
    job = Job(tmp_path, draw=SPLIT.replace("random.random()", "os.urandom(8)"))
    job.run("AB", "A", is_saved=True)
    job.run("AB")
    assert job.seen.has_ignored_checkpoint


@pytest.mark.parametrize(("members", "defect"), [("ab", seeds.OTHER_DRAWS), ("Ab", None)])
def test_resume_after_a_skip_is_inexact_if_the_data_is_unknown(tmp_path, members, defect):
    job = Job(tmp_path)
    job.run(members, "b", is_saved=True)
    job.run(members)
    assert job.seen.resume_defect == defect


def test_script_that_skips_nothing_keeps_its_seed(tmp_path):
    job = Job(tmp_path)
    job.run("ABC", "C")
    first = dict(job.values)
    job.run("ABC")
    assert (job.values, job.restarts) == (first, 0)


@pytest.mark.parametrize("requested", ["", "last"])
def test_unfinished_training_keeps_its_seed_even_after_a_new_one(tmp_path, requested):
    job = Job(tmp_path, requested=requested)
    job.run("ab", "b", is_saved=True)
    job.run("axb")
    assert job.restarts == 0 and job.values["x"] == job.values["a"]


@pytest.mark.parametrize(
    ("draw", "restarts"),
    [
        ("random.seed(member); value = random.random()", 0),
        ("import email.generator; email.generator._make_boundary(); random.seed(1); value = 0", 0),
        ("import numpy; numpy.random.seed(1); value = numpy.random.rand()", 0),
        ("import torch; torch.manual_seed(1); value = torch.rand(()).item()", 0),
        ("random.seed(random.randint(0, 999)); value = 0", 1),
        ("import numpy; random.seed(1); value = numpy.random.rand()", 1),
        ("import torch; value = torch.rand(()).item(); torch.manual_seed(1)", 1),
        ("value = pickle.dumps([random.seed, random.shuffle]) and random.random()", 1),
    ],
)
def test_own_seed_prevents_the_restart_if_it_precedes_the_draws(tmp_path, draw, restarts):
    for name in ("numpy", "torch"):
        if name in draw:
            pytest.importorskip(name)
    job = Job(tmp_path, draw=draw)
    job.run("ab", "b")
    job.run("ab")
    assert job.restarts == restarts
