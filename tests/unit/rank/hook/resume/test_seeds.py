"""Tests which processes draw the same random numbers again after a restart."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from ciuic.hook.resume import seeds
from ciuic.ipc import launchers
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, SITE_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Seed, TrainingFacts, TrainingStage
from ciuic.protocol.records import AutomaticResume, Finding

DRAW = "import random; value = random.random()"
REPORT = """
import json, sys
from ciuic.hook.resume import seeds
print(json.dumps([value, [vars(seed) for seed in seeds.list_own_seeds()]]))
"""


class Job:
    """Starts scripts with the hook. Those that train leave a stage with a checkpoint for the next attempt."""

    def __init__(self, base):
        self.base = base
        self.stages = []
        self.attempt = 0
        self.restart()

    def restart(self, stage=None, **briefing):
        self.attempt += 1
        self.directory = self.base / f"attempt-{self.attempt}"
        self.directory.mkdir()
        stages = tuple(replace(each, **stage or {}) for each in self.stages)
        write_instruction(self.directory, Briefing("uid", stages, **briefing))

    def run(self, *arguments, code=DRAW, program="train.py", trains=True, **variables):
        """Return the `value` of a script."""
        (self.base / program).write_text(code + REPORT)
        path = os.pathsep.join((str(SITE_DIR), str(self.base / "lib")))
        environ = os.environ | {"PYTHONPATH": path, ATTEMPT_DIR: str(self.directory)} | variables
        command = [sys.executable, program, *arguments]
        result = subprocess.run(command, cwd=self.base, env=environ, capture_output=True, text=True, check=True)
        assert not result.stderr
        value, own = json.loads(result.stdout)
        if trains and self.attempt == 1:
            recorded = tuple(Seed(**seed) for seed in own)
            self.stages.append(TrainingStage(f"{len(self.stages)}-0", "Test", checkpoint="/save", seeds=recorded))
        return value


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def test_all_generators_repeat_and_differ_from_each_other(job):
    pytest.importorskip("torch")
    code = """
import random, numpy, torch
value = [random.random(), numpy.random.random(), torch.rand((), dtype=torch.float64).item(), torch.initial_seed()]
assert torch.cuda._lazy_seed_tracker.get_calls() == [] and not torch.cuda.is_initialized()
"""
    first = job.run(code=code)
    job.restart()
    assert job.run(code=code) == first and len(set(first)) == 4


def test_seed_of_the_script_or_of_its_sitecustomize_wins(job):
    assert job.run(code="import random; random.seed(1); value = random.random()") == 0.13436424411240122
    (job.base / "lib").mkdir()
    (job.base / "lib/sitecustomize.py").write_text("import random; random.seed(1)")
    assert job.run() == 0.13436424411240122


def test_each_rank_gets_its_own_number_in_any_pod(job):
    first = [job.run(LOCAL_RANK=rank) for rank in "01"]
    job.restart()
    assert job.run(**{launchers.TOPOLOGY: json.dumps([2, 1, 1, "127.0.0.1", 1])}) == first[1]
    assert job.run() == first[0] != first[1]


def test_loop_that_repeats_one_command_gets_each_number_once(job):
    first = [job.run(), job.run()]
    job.restart()
    assert [job.run(), job.run()] == first
    assert len({*first, job.run()}) == 3


def test_search_repeats_only_the_trials_that_it_resumes(job):
    first = [job.run("1"), job.run("2"), job.run("3", trains=False)]
    job.restart()
    assert job.run("4") not in first and job.run("3") not in first
    assert job.run("2") == first[1]


def test_only_recorded_process_may_have_other_arguments_but_no_other_file(job):
    first = job.run("--name", "monday")
    job.restart()
    assert job.run("--name", "monday", program="evaluate.py") != first
    assert job.run("--name", "tuesday") == first
    assert job.run("--name", "monday") != first


@pytest.mark.parametrize("arguments", [(), ("--prepare",)])
def test_earlier_start_without_a_stage_leaves_the_number_to_the_training(job, arguments):
    job.run(*arguments, trains=False)
    first = job.run()
    job.restart()
    assert job.run(*arguments) != first
    assert job.run() == first


@pytest.mark.parametrize(
    "change",
    [
        {"automatic_resume": AutomaticResume.DISABLED},
        {"automatic_resume": AutomaticResume.EXACT_ONLY, "stage": {"defect": Finding("An epoch ended.")}},
        {"marks": ("repeated/0-0",)},
        {"marks": ("abandoned/0-0",)},
        {"stage": {"identity": "0-1"}},
        {"stage": {"checkpoint": None}},
        {"stage": {"seeds": ()}},
    ],
)
def test_number_is_fresh_unless_a_checkpoint_will_be_injected(job, change):
    first = job.run()
    job.restart(**change)
    assert job.run() != first


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_children_draw_their_own_numbers(job, method):
    pytest.importorskip("numpy")
    code = f"""
import multiprocessing, sys
def draw(queue):
    import numpy, random
    queue.put([random.random(), numpy.random.random()])
if __name__ == "__main__":
    context = multiprocessing.get_context("{method}")
    queue = context.SimpleQueue()
    for _ in range(2):
        context.Process(target=draw, args=[queue]).start()
    value = queue.get() + queue.get()
else:
    value, print = None, len
"""
    first = job.run(code=code)
    job.restart()
    assert len({*first, *job.run(code=code)}) == 8


OWN = Seed(1, "train.py", 0, 0, True, 7)
KNOWN = TrainingFacts(data_digest="rows")


@pytest.mark.parametrize(
    ("recorded", "facts", "is_inexact"),
    [
        ((replace(OWN, number=8),), None, True),
        ((replace(OWN, number=8),), TrainingFacts(), True),
        ((replace(OWN, number=8),), KNOWN, False),
        ((replace(OWN, rank=0, number=8), OWN), None, False),
        ((replace(OWN, rank=0, number=8),), None, False),
        ((), None, False),
    ],
)
def test_resume_is_inexact_if_the_number_is_lost_and_the_data_unknown(monkeypatch, recorded, facts, is_inexact):
    monkeypatch.setattr(seeds, "_seed", OWN)
    saved = TrainingStage("0-0", "Test", facts=facts, seeds=recorded)
    assert (seeds.find_defect(saved, replace(saved, seeds=(OWN,))) is not None) == is_inexact
