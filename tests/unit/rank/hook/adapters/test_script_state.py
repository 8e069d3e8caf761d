"""Tests which changes of a callback a resume puts back, and which ones prevent it."""

import copy
import math
import random
import time
from collections import defaultdict, deque
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from ciuic.hook.adapters import script_state, state_storage
from ciuic.hook.adapters.script_state import Conventions, ScriptState
from ciuic.hook.resume.data_state import list_datasets

torch = pytest.importorskip("torch")
numpy = pytest.importorskip("numpy")


class Callback:
    def __init__(self, value=None):
        self.count, self.value = 0, value

    def on_step_end(self):
        pass


@pytest.fixture(autouse=True)
def job(monkeypatch):
    job = SimpleNamespace(warnings=[], is_resumable=True, resume=SimpleNamespace(injected="checkpoint"))
    job.record = SimpleNamespace(briefing=SimpleNamespace(marks=[], stages=[]))
    job.restored, job.loading = SimpleNamespace(is_in_automatic_save=bool), nullcontext
    job.stages = SimpleNamespace(
        add_mark=job.record.briefing.marks.append, rule_out_resume=lambda: setattr(job, "is_resumable", False)
    )
    job.warn = lambda cause, remedy, affects_resume: job.warnings.append(cause)
    monkeypatch.setattr(script_state, "checkpoints", job)
    monkeypatch.setattr(state_storage, "checkpoints", job)
    return job


@pytest.fixture
def model():
    return torch.nn.Linear(8, 4)


@pytest.fixture
def start(model, tmp_path):
    def start(callback, dataset=None, begin_epoch=lambda: None):
        state = ScriptState(Conventions(("on_step_end",), "state", "on_save"), 1, lambda: list_datasets("a", dataset))
        state.read(tmp_path, 5)
        state.begin(model, [callback], ())
        begin_epoch()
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
    state.write(tmp_path, 5)
    assert torch.load(*tmp_path.iterdir())["tensors"] == {} and job.is_resumable and not job.warnings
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


def test_callback_with_its_own_state_is_left_to_the_framework(start, tmp_path):
    class Exportable(Callback):
        def state(self):
            return {}

    state = start(first := Exportable())
    first.count = 1
    state.write(tmp_path, 5)
    start(resumed := Exportable())
    assert resumed.count == 0


def test_list_that_grows_has_no_limit_on_its_items(start, tmp_path):
    state = start(first := Callback([]))
    first.value += range(201_000)
    state.write(tmp_path, 5)
    start(resumed := Callback([]))
    assert resumed.value == first.value


class Timer(Callback):
    began = deadline = date = None

    def on_step_end(self):
        now = time.monotonic()
        self.began = now
        self.deadline = time.time() + 3600
        self.date = datetime.now(UTC)
        self.value = [time.time_ns()]


def pause(monkeypatch, seconds):
    """Let the wall clock advance, and the steady one begin again, as on another node."""
    wall, steady = time.time() + seconds, seconds / 100
    monkeypatch.setattr(time, "time", lambda: wall)
    monkeypatch.setattr(time, "monotonic", lambda: steady)


def test_time_is_shifted_by_each_pause(start, tmp_path, monkeypatch):
    state = start(first := Timer())
    first.on_step_end()
    first.count = time.monotonic()  # A number that only looks like a time.
    for seconds in (1e4, 2e4):
        state.write(tmp_path, 5)
        pause(monkeypatch, 1e4)
        state = start(resumed := Timer())
        assert resumed.count == first.count and resumed.began == pytest.approx(100, abs=60)
        assert resumed.deadline - first.deadline == pytest.approx(seconds, abs=60)
        assert (resumed.value[0] - first.value[0]) / 1e9 == pytest.approx(seconds, abs=60)
        assert (resumed.date - first.date) / timedelta(seconds=1) == pytest.approx(seconds, abs=60)


@pytest.mark.parametrize("clock", [time.time, time.perf_counter, time.monotonic_ns])
def test_time_of_the_new_process_is_kept(start, tmp_path, clock):
    state = start(first := Callback())
    first.count, first.value = 1, clock()
    state.write(tmp_path, 5)
    times = []
    start(resumed := Callback(), begin_epoch=lambda: times.append(clock()) or setattr(resumed, "value", *times))
    assert vars(resumed) == {"count": 1, "value": times[0]}


class Resize:
    size = 8

    def __call__(self, row):
        return row[: self.size]


class Images(torch.utils.data.Dataset):
    size, shard_number, shard, epoch, order = 8, None, None, 0, None

    def __init__(self):
        self.cache, self.transforms = {}, [Resize()]

    def __getitem__(self, index):
        self.cache[index] = self.read_shard(index)

    def read_shard(self, number):
        if number != self.shard_number:
            self.shard_number, self.shard = number, [number]

    def set_epoch(self, epoch):
        if epoch != self.epoch:
            self.epoch, self.order = epoch, [epoch]


class SetsSize(Callback):
    def change(self, images):
        self.count = images.size = 32


class SetsTransform(Callback):
    def change(self, images):
        self.count = images.transforms[0].size = 32


class SetsEpoch(Callback):
    def change(self, images):
        self.count = 32
        images.set_epoch(3)


class DoublesOnce(Callback):
    def change(self, images):
        self.count, self.value = 32, True
        images.size *= 2


@pytest.mark.parametrize("kind", [SetsSize, SetsTransform, SetsEpoch, DoublesOnce])
def test_callback_and_dataset_come_back_together_or_not_at_all(start, tmp_path, kind):
    state = start(callback := kind(), torch.utils.data.Subset(images := Images(), [0]))
    callback.change(images)
    for _ in range(2):
        images[7]
        state.write(tmp_path, 5)
        state = start(callback := kind(), torch.utils.data.Subset(images := Images(), [0]))
        restored = {name: value for name, value in vars(images).items() if name != "transforms"}
        assert (callback.count, restored) == (
            (32, {"cache": {}, "size": 32}) if kind is SetsSize else (0, {"cache": {}})
        )
