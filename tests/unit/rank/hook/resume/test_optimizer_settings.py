"""An edit of an optimizer's settings is used or refused, and a script without an edit resumes. With real PyTorch."""

import copy
import os
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ciuic.hook.adapters import pytorch
from ciuic.hook.checkpoints import CheckpointEvents
from ciuic.hook.resume import decision
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, write_instruction
from ciuic.ipc.checkpoint_directory import Briefing, TrainingFacts

torch = pytest.importorskip("torch")
schedulers = torch.optim.lr_scheduler


class Job:
    """Starts a framework again and again, which loads, trains and saves the optimizers that a function returns."""

    def __init__(self, base, monkeypatch):
        self.base, self.monkeypatch = base, monkeypatch
        self.stages, self.states, self.attempt = (), [], 0
        self.events = CheckpointEvents()
        monkeypatch.setattr(os, "_exit", sys.exit)
        monkeypatch.setattr(pytorch, "checkpoints", self.events)
        for name in ("__init__", "add_param_group"):  # This removes the wrappers afterwards.
            monkeypatch.setattr(torch.optim.Optimizer, name, getattr(torch.optim.Optimizer, name))
        monkeypatch.setattr(schedulers.LRScheduler, "_initial_step", schedulers.LRScheduler._initial_step)
        pytorch._attach_settings(torch.optim.Optimizer, schedulers.LRScheduler)

    def start(self, create, *, before=lambda: None, is_tuned=False, **briefing):
        """Return the refused edit, or an empty string if the stage has trained."""
        self.attempt += 1
        directory = self.base / f"attempt-{self.attempt}"
        directory.mkdir()
        self.monkeypatch.setenv(ATTEMPT_DIR, str(directory))
        write_instruction(directory, Briefing("uid", self.stages, step=len(self.stages), **briefing))
        write_instruction(directory, processes.Reply(10**6), os.getpid())
        events = self.events
        events.reset()
        if is_tuned:
            events.resume.note_tuned_rate()
        self.unused = before()
        checkpoint = events.begin_stage("Trainer", self.base / "out", facts=TrainingFacts())
        assert bool(checkpoint) == bool(self.stages), "the settings are no part of the identity"
        optimizers = create()
        for optimizer, state in zip(optimizers, self.states, strict=False):
            optimizer.load_state_dict(state)
        try:
            events.report_first_step(10 if checkpoint else 0)
            for optimizer in optimizers:
                events.resume.check_learning_rate(optimizer)
        except SystemExit:
            assert events.stages.current.optimizers == self.stages[0].optimizers or not self.stages[0].optimizers
            return events.record.observations.overridden_edit
        for group in (group for optimizer in optimizers for group in optimizer.param_groups):
            group["lr"] *= 0.7  # As a schedule does.
        self.states = [copy.deepcopy(optimizer.state_dict()) for optimizer in optimizers]
        self.stages = (replace(events.stages.current, checkpoint=str(self.base / "out/last"), step=10),)
        return ""


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, monkeypatch)


def group(**settings):
    return {"params": [torch.nn.Parameter(torch.ones(1))], **settings}


def adam(*groups, **defaults):
    return torch.optim.AdamW(groups or [group()], **defaults)


class Scaled(torch.optim.SGD):
    def __init__(self, scale):
        super().__init__([group()], lr=1.0)
        self.param_groups[0]["lr"] *= scale


def with_added_group(decay):
    optimizer = adam()
    optimizer.add_param_group(group(weight_decay=decay))
    return [optimizer]


def with_cycle(rate):
    return [schedulers.OneCycleLR(adam(), rate, total_steps=9, div_factor=1 / rate, final_div_factor=1).optimizer]


RATE = "the learning rate 0.2 instead of 0.1"
EDITS = {
    "group": (lambda x: [adam(group(lr=0.5), group(lr=x))], RATE),
    "decay": (lambda x: [adam(weight_decay=x)], "weight_decay 0.2 instead of 0.1"),
    "betas": (lambda x: [adam(betas=(0.9, x))], "betas (0.9, 0.2) instead of (0.9, 0.1)"),
    "momentum": (lambda x: [torch.optim.SGD([group()], lr=1, momentum=x)], "momentum 0.2 instead of 0.1"),
    "tensor": (lambda x: [adam(lr=torch.tensor(x))], RATE),
    "subclass": (lambda x: [Scaled(x)], RATE),
    "twins": (lambda x: [adam(lr=x), adam(lr=0.2)], RATE),
    "added": (with_added_group, "weight_decay 0.2 instead of 0.1"),
    "warmup": (lambda x: [schedulers.LambdaLR(adam(lr=x), lambda step: step).optimizer], RATE),
    "cycle": (with_cycle, "max_lr 0.2 instead of 0.1"),
    "middle": (
        lambda x: [adam(*(group(lr=x if index == 500 else index + 1) for index in range(1000)))],
        "the learning rate changed in some parameter groups",
    ),
}


@pytest.mark.parametrize(("create", "message"), EDITS.values(), ids=EDITS)
def test_edit_is_refused_until_it_is_undone_or_accepted(job, create, message):
    assert job.start(lambda: create(0.1)) == ""
    assert len(repr(job.stages)) < 2000 and sys.getprofile() is None
    assert message in job.start(lambda: create(0.2))
    assert job.start(lambda: create(0.1)) == ""
    assert job.start(lambda: create(0.2), accepts_changes=True) == ""
    assert job.start(lambda: create(0.2)) == ""


@pytest.mark.parametrize(
    "create",
    [
        lambda: [adam(lr=torch.tensor(0.1), foreach=False)],
        lambda: [adam(group(lr=0.1, new_key=3), lr=0.5)],
    ],
)
def test_other_type_flag_key_or_unused_default_is_no_edit(job, create):
    job.start(lambda: [adam(lr=0.1)])
    assert job.start(create) == ""


def test_optimizers_that_the_stage_does_not_load_hide_no_edit_and_are_none(job):
    for unused in ([0.3], [0.4], [], [0.2, 0.5]):
        assert job.start(lambda: [adam(lr=0.1)], before=lambda rates=unused: [adam(lr=rate) for rate in rates]) == ""
    assert job.start(lambda: [adam(lr=0.3)]) == "the learning rate 0.3 instead of 0.1"


def test_optimizer_of_an_earlier_loop_is_not_compared(job):
    def search():
        optimizer = adam(lr=job.attempt)
        job.events.resume.check_learning_rate(optimizer)
        optimizer.param_groups[0]["lr"] = 0
        return optimizer

    assert [job.start(lambda: [adam()], before=search) for _ in range(2)] == ["", ""]


def test_optimizer_from_before_the_stage_is_compared(job):
    job.start(lambda: [job.unused], before=lambda: adam(lr=0.1))
    assert job.start(lambda: [job.unused], before=lambda: adam(lr=0.2)) == RATE


def test_group_that_is_added_only_for_the_load_is_no_edit(job):
    job.start(lambda: [adam()])
    job.states = [with_added_group(0.5)[0].state_dict()]
    assert job.start(lambda: with_added_group(0.1)) == ""


def test_tuner_may_choose_only_the_rate(job):
    job.start(lambda: [adam(lr=0.1)])
    assert job.start(lambda: [adam(lr=0.2)], is_tuned=True) == ""
    assert job.start(lambda: [adam(lr=0.3, eps=0.5)], is_tuned=True) == "eps 0.5 instead of 1e-08"


def test_other_rank_may_have_other_groups(job, monkeypatch):
    job.start(lambda: [adam(lr=0.1)])
    monkeypatch.setattr(decision, "find_distributed", lambda: SimpleNamespace(get_rank=lambda: 1))
    assert job.start(lambda: [adam(lr=0.2)]) == "" and not job.stages[0].optimizers


def test_checkpoint_without_the_record_compares_the_default_rate_and_gains_the_record(job):
    job.start(lambda: [adam(lr=0.1)])
    job.stages = (replace(job.stages[0], optimizers=()),)
    assert job.start(lambda: [adam(lr=0.2)]) == RATE
    assert job.start(lambda: [adam(lr=0.1, eps=0.5)]) == ""
    assert job.start(lambda: [adam(lr=0.1, eps=0.25)]) == "eps 0.25 instead of 0.5"
