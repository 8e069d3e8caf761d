"""The hook resumes only the training that has saved, and ends a script whose edit the checkpoint would override."""

import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, TrainingFacts

FACTS = TrainingFacts("org/base", "shapes", "rows", "values")
OTHER_DATA = replace(FACTS, data_digest="other rows")
OTHER_MODEL = replace(FACTS, model_name="org/large", model_samples="other values")
OTHER_FACTS = [OTHER_MODEL, replace(FACTS, model_shapes="wider"), OTHER_DATA]
EDITED = {"program_checksum": 1}


class Job:
    """Runs a stage in each attempt, which saves a checkpoint after 10 steps. Step 0 means that it has resumed none."""

    def __init__(self, base, monkeypatch):
        self.base = base
        self.monkeypatch = monkeypatch
        self.saved = {}
        self.marks = ()
        self.attempt = 0
        monkeypatch.delenv("WORLD_SIZE", raising=False)
        monkeypatch.setattr(os, "_exit", self._exit)

    def _exit(self, code):
        raise SystemExit(code)

    @property
    def seen(self):
        return self.events.record.observations

    def train(self, facts=FACTS, *, setting=0, rate=0.1, requested=None, finishes=False, out="out", **options):
        """Return the attempt whose checkpoint the stage is given, or None."""
        is_tuned, groups, briefing = options.pop("is_tuned", False), options.pop("groups", []), options
        self.attempt += 1
        directory = self.base / f"attempt-{self.attempt}"
        directory.mkdir()
        self.monkeypatch.setenv(ATTEMPT_DIR, str(directory))
        stages = tuple(self.saved.values())
        write_instruction(directory, replace(Briefing("uid", stages, marks=self.marks, step=len(stages)), **briefing))
        write_instruction(directory, processes.Reply(10**6), os.getpid())
        self.events = events = CheckpointEvents()
        if is_tuned:
            events.resume.note_tuned_rate()
        checkpoint = events.begin_stage("Trainer", self.base / out, [setting], facts=facts, requested=requested)
        events.report_first_step(events.stages.to_job_step(10 if checkpoint else 0))
        events.resume.check_learning_rate(SimpleNamespace(defaults={"lr": rate}, param_groups=groups))
        stage = events.stages.current
        self.saved[stage.identity] = replace(
            stage, checkpoint=f"{stage.directory}/{self.attempt}", step=stage.offset + 10
        )
        if finishes:
            events.end_stage()
        self.marks += self.seen.marks
        return checkpoint and int(checkpoint.rpartition("/")[2])


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, monkeypatch)


@pytest.mark.parametrize("facts", OTHER_FACTS)
def test_other_training_starts_over_and_each_keeps_its_checkpoint(job, facts):
    job.train()
    assert job.train(facts) is None
    assert job.seen.has_other_facts and job.seen.stages[-1].offset == 10 and job.seen.findings[0].affects_resume
    assert job.train(facts) == 2 and not job.seen.other_training
    assert job.train() == 1


def test_other_training_is_ended_if_the_job_must_resume(job):
    job.train()
    with pytest.raises(SystemExit):
        job.train(OTHER_DATA, must_resume=True)
    assert job.seen.has_ignored_checkpoint and "other data" in job.seen.other_training


def test_next_fold_is_neither_resumed_from_the_finished_one_nor_reported(job):
    job.train(finishes=True)
    assert job.train(OTHER_DATA, must_resume=True) is None and not job.seen.other_training
    assert job.train(OTHER_DATA) == 2


@pytest.mark.parametrize("edit", [{}, EDITED])
@pytest.mark.parametrize(
    ("before", "after", "options"),
    [
        (None, OTHER_DATA, {}),
        (FACTS, None, {}),
        (TrainingFacts(), FACTS, {}),
        (FACTS, TrainingFacts(), {}),
        (FACTS, OTHER_DATA, {"requested": True}),
        (FACTS, OTHER_DATA, {"accepts_changes": True}),
        (FACTS, OTHER_DATA, {"job_uid": "fork"}),
    ],
)
def test_unknown_or_wanted_difference_resumes(job, before, after, options, edit):
    job.train(before)
    assert job.train(after, **options, **edit) == 1


def test_other_world_size_resumes_also_after_the_next_restart(job, monkeypatch):
    job.train()
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert job.train(OTHER_DATA, setting=1) == 1
    assert job.train(OTHER_DATA, setting=1) == 2


@pytest.mark.parametrize(("options", "expected"), [({"job_uid": "other machine"}, None), (EDITED, 1)])
def test_local_run_is_compared_on_any_machine_unless_its_command_was_changed(job, options, expected):
    job.train(project="/project")
    assert job.train(OTHER_DATA, project="/project", **options) == expected


@pytest.mark.parametrize("name", ["out/1", "out/1/adapter", "out"])
def test_model_from_the_own_checkpoint_is_no_change(job, monkeypatch, name):
    monkeypatch.chdir(job.base)
    job.train()
    assert job.train(replace(OTHER_MODEL, model_name=name)) == 1
    assert job.train() == 2
    assert job.train(replace(OTHER_MODEL, model_name="out/other-base")) is None


@pytest.mark.parametrize(("before", "after"), [("./base/", "base"), ("/old/base", "/new/base")])
def test_same_model_under_another_path_is_no_change(job, before, after):
    job.train(replace(FACTS, model_name=before), project="/old")
    assert job.train(replace(OTHER_MODEL, model_name=after), project="/new") == 1


@pytest.mark.parametrize("change", [*({"facts": facts} for facts in OTHER_FACTS), {"setting": 1}, {"rate": 0.001}])
def test_edit_that_the_checkpoint_would_override_is_refused_until_it_is_undone_or_accepted(job, change):
    job.train()
    with pytest.raises(SystemExit):
        job.train(**change, **EDITED)
    assert job.seen.overridden_edit
    assert all(stage.origin.startswith("uid/0/") for stage in job.seen.stages), "no save can make the edit look old"
    assert job.train() == 1
    assert job.train(**change, **EDITED, accepts_changes=True) == 3
    assert job.train(**change, **EDITED) == 4


@pytest.mark.parametrize("place", [{}, {"project": "/project"}])
def test_setting_that_a_file_has_changed_is_named_and_can_be_accepted(job, place):
    job.train(**place)
    with pytest.raises(SystemExit):
        job.train(setting=1, must_resume=True, **place)
    assert job.seen.has_other_facts and "the learning rate" in job.seen.other_training
    assert job.train(setting=1, accepts_changes=True, **place) == 1
    assert job.train(setting=1, **place) == 3


def test_edit_of_a_finished_stage_is_refused_if_a_later_checkpoint_would_replace_its_result(job):
    job.train(finishes=True)
    job.train(out="second")
    with pytest.raises(SystemExit):
        job.train(setting=1, **EDITED)
    assert "other settings" in job.seen.overridden_edit
    assert job.train(setting=1, **EDITED, accepts_changes=True) is None


def test_new_stage_after_an_edit_may_use_the_directory_of_a_finished_one(job):
    job.train(finishes=True)
    assert job.train(setting=1, **EDITED) is None


def test_other_edit_resumes_and_is_then_no_edit_anymore(job):
    job.train()
    assert job.train(**EDITED) == 1
    assert job.train(OTHER_DATA, **EDITED) is None


def test_checkpoint_without_facts_resumes_after_any_edit(job):
    job.train(None)
    assert job.train(setting=1, rate=0.001, **EDITED) == 1


@pytest.mark.parametrize("edit", [{}, EDITED])
def test_model_with_the_same_values_resumes_under_any_name(job, edit):
    job.train()
    assert job.train(replace(FACTS, model_name="/scratch/job-7/model"), **edit) == 1


def test_other_name_without_samples_counts_only_after_an_edit(job):
    job.train(replace(FACTS, model_samples=""))
    assert job.train(replace(OTHER_MODEL, model_samples="")) == 1
    with pytest.raises(SystemExit):
        job.train(**EDITED)


@pytest.mark.parametrize("place", [{}, {"project": "/project"}])
def test_rate_that_a_file_has_changed_is_refused_until_it_is_undone_or_accepted(job, place):
    job.train(**place)
    with pytest.raises(SystemExit):
        job.train(rate=0.001, **place)
    assert job.seen.overridden_edit == "the learning rate 0.001 instead of 0.1"
    assert job.train(**place) == 1
    assert job.train(rate=0.001, accepts_changes=True, **place) == 3
    assert job.train(rate=0.001, **place) == 4


@pytest.mark.parametrize(
    "options", [{"job_uid": "fork"}, {"requested": True}, {"is_tuned": True}, {"groups": [{"initial_lr": 0.001}]}]
)
def test_other_rate_resumes_if_it_is_wanted_or_not_overridden(job, options):
    job.train()
    assert job.train(rate=0.001, **options) == 1
