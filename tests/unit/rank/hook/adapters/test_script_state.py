"""Tests which changes of a callback a resume puts back, and which ones prevent it."""

import copy
import math
import random
import time
from collections import defaultdict, deque
from types import SimpleNamespace

import pytest

from ciuic.hook.adapters import script_state
from ciuic.hook.adapters.script_state import Conventions, ScriptState

torch = pytest.importorskip("torch")
numpy = pytest.importorskip("numpy")


class Callback:
    def __init__(self, value=None):
        self.count, self.value = 0, value

    def on_step_end(self):
        return time.monotonic()


@pytest.fixture(autouse=True)
def job(monkeypatch):
    job = SimpleNamespace(warnings=[], is_resumable=True, resume=SimpleNamespace(injected="checkpoint"))
    job.record = SimpleNamespace(briefing=SimpleNamespace(marks=[]))
    job.stages = SimpleNamespace(
        add_mark=job.record.briefing.marks.append, rule_out_resume=lambda: setattr(job, "is_resumable", False)
    )
    job.warn = lambda cause, remedy, affects_resume: job.warnings.append(cause)
    monkeypatch.setattr(script_state, "checkpoints", job)
    return job


@pytest.fixture
def model():
    return torch.nn.Linear(8, 4)


@pytest.fixture
def start(model, tmp_path):
    def start(callback):
        state = ScriptState(Conventions(("on_step_end",), "state", "on_save"), 1)
        state.read(tmp_path)
        state.begin(model, [callback], ())
        state.put_back()
        return state

    return start


def train(module):
    for weight in module.parameters():
        weight.data.add_(1)


DATA = {
    "number": (lambda: math.inf, lambda _: 0.5),
    "text": (lambda: None, lambda _: "step 5"),
    "scalar of NumPy": (lambda: 0, lambda _: numpy.float32(0.25)),
    "tensor": (lambda: None, lambda _: torch.arange(6.0)[::2]),
    "large tensor": (lambda: torch.zeros(2**17), lambda old: old.index_fill_(0, torch.tensor([7]), 1)),
    "history": (list, lambda old: [*old, {"loss": math.nan, "at": (1, 2)}]),
    "window": (lambda: None, lambda _: deque([1, 2], maxlen=2)),
    "removed key": (lambda: {"a": 1, "b": True}, lambda _: {"b": True}),
    "default": (lambda: defaultdict(list), lambda old: old["a"].append(1) or old),
    "helper": (lambda: SimpleNamespace(total=0, is_on=True), lambda _: SimpleNamespace(total=3, is_on=True)),
}


@pytest.mark.parametrize("case", DATA)
def test_data_is_put_back_after_each_restart(start, tmp_path, case):
    create, change = DATA[case]
    first = Callback(create())
    state = start(first)
    first.count, first.value = 1, change(first.value)
    for _ in range(2):
        state.write(tmp_path, 5)
        resumed = Callback(create())
        state = start(resumed)
        assert repr(vars(resumed)) == repr(vars(first))
        assert not torch.is_tensor(first.value) or torch.equal(resumed.value, first.value)


OTHERS = {
    "flag": (lambda: False, lambda _: True),
    "flag in a list": (list, lambda _: [1, True]),
    "handle": (lambda: None, lambda _: torch.nn.ReLU().register_forward_hook(print)),
    "closed handle": (object, lambda _: None),
    "time": (lambda: 0, lambda _: time.time()),
    "steady time": (lambda: None, lambda _: time.monotonic()),
    "deadline": (lambda: None, lambda _: time.time() + 3600),
    "set": (set, lambda old: old.add(1) or old),
    "array": (lambda: numpy.zeros(3), lambda old: old.fill(1) or old),
    "generator": (lambda: random.Random(0), lambda old: old.random() and old),
}


@pytest.mark.parametrize("case", OTHERS)
def test_callback_with_another_change_is_left_whole(start, tmp_path, job, capfd, case):
    create, change = OTHERS[case]
    callback = Callback(create())
    state = start(callback)
    callback.value = change(callback.value)
    for _ in range(2):  # The second attempt changes only the number, but lacks the history.
        callback.count += 1
        state.write(tmp_path, 5)
        callback = Callback(create())
        state = start(callback)
        assert callback.count == 0 and "left callback Callback as the script made it" in capfd.readouterr().err
    assert job.is_resumable and not job.warnings


def test_callback_that_no_longer_fits_is_left_whole(start, tmp_path, model, job):
    first = Callback(copy.deepcopy(model))
    state = start(first)
    first.count = 1
    train(first.value)
    state.write(tmp_path, 5)
    start(edited := Callback(torch.nn.Linear(2, 4)))
    assert edited.count == 0 and "other weights" in job.warnings[0]


def test_unchanged_setting_keeps_its_edit(start, tmp_path):
    state = start(first := Callback(3))
    first.count = 1
    state.write(tmp_path, 5)
    start(edited := Callback(4))
    assert vars(edited) == {"count": 1, "value": 4}


def test_average_in_a_variable_is_put_back_in_place(start, tmp_path, model):
    class Average(Callback):
        def on_step_end(self):
            train(average)

    average = copy.deepcopy(model)
    state = start(callback := Average())
    callback.on_step_end()
    state.write(tmp_path, 5)
    saved, average = average, copy.deepcopy(model)
    weight = average.weight
    start(Average())
    assert average.weight is weight and torch.equal(weight, saved.weight)


@pytest.mark.parametrize("is_late", [False, True])
def test_frozen_teacher_is_not_stored_and_prevents_nothing(start, tmp_path, model, job, is_late):
    teacher = copy.deepcopy(model)
    state = start(callback := Callback(None if is_late else teacher))
    callback.count, callback.value = 1, teacher
    state.end_step()
    train(model)
    assert state.gather(5)[0]["tensors"] == {} and job.is_resumable and not job.warnings
    assert state.find_obstacle([callback]) is None


def test_changed_weights_beside_a_flag_prevent_the_resume(start, tmp_path, model, job):
    state = start(callback := Callback(copy.deepcopy(model)))
    callback.is_ready = True
    train(callback.value)
    state.write(tmp_path, 5)
    assert not job.is_resumable and "a restart loses all steps" in state.find_obstacle([Callback()])[0]


def test_copy_of_the_resumed_weights_is_reported(start, tmp_path, model, job):
    state = start(Callback(copy.deepcopy(model)))
    train(model)
    state.write(tmp_path, 5)
    start(Callback(copy.deepcopy(model)))
    assert job.warnings == ["The callback Callback has other weights of its own than before the restart."]


@pytest.mark.parametrize("is_injected", [True, False])
def test_only_an_injected_resume_puts_anything_back(start, tmp_path, model, job, is_injected):
    state = start(first := Callback())
    first.count = 1
    model.bias.requires_grad_(False)
    state.write(tmp_path, 5)
    model.bias.requires_grad_(True)
    job.resume.injected = "checkpoint" if is_injected else None
    start(resumed := Callback())
    assert (resumed.count, model.bias.requires_grad) == ((1, False) if is_injected else (0, True))


def test_no_file_is_added_if_only_the_framework_has_state(start, tmp_path, model):
    class Exportable(Callback):
        def state(self):
            return {}

    for callback in (Callback(model.state_dict()), Exportable()):
        state = start(callback)
        callback.count += isinstance(callback, Exportable)
        train(model)
        state.write(tmp_path, 5)
    assert not list(tmp_path.iterdir())
