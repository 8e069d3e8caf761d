"""Resumes real PyTorch loops in correct and in broken ways, and checks the verdict on their state."""

import copy
import math
from collections.abc import Callable
from typing import Any

import pytest

from ciuic.hook.resume import state_digest
from ciuic.hook.resume.state_digest import StateTracker
from ciuic.ipc.checkpoint_directory import Comparison
from ciuic.protocol.records import StateVerdict

torch = pytest.importorskip("torch")

State = dict[str, Any]
SCHEDULES: dict[str, Callable[[Any], Any]] = {
    "warmup": lambda optimizer: torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(step + 1, 41 - step) / 20
    ),
    "cosine": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40),
    "restarts": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 21),
    "exponential": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
    "manual": lambda optimizer: None,
}


class Loop:
    def __init__(self, saved: str = "", *, seed: int = 0, rate: float = 0.01, schedule: str = "cosine") -> None:
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.LayerNorm(32), torch.nn.Linear(32, 16))
        self.average = copy.deepcopy(self.model.state_dict())
        self.optimizer = torch.optim.AdamW(self.model.parameters(), rate)
        self.scheduler = SCHEDULES[schedule](self.optimizer)
        if self.scheduler is not None:
            state_digest.schedulers.add(self.scheduler)
        self.step = 0
        self.rate = rate
        self.tracker = StateTracker(saved)
        self.tracker.may_mismatch = True
        self.comparison: Comparison | None = None

    def train(self, steps: int) -> "Loop":
        for _ in range(steps):
            if self.scheduler is None:
                self.optimizer.param_groups[0]["lr"] = self.rate * math.cos(self.step / 40)
            batch = torch.randn(8, 16)
            (self.model(batch) - batch).square().mean().backward()
            self.comparison = self.tracker.begin_update(self.optimizer) or self.comparison
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1
            if self.scheduler is not None:
                self.scheduler.step()
            for name, tensor in self.model.state_dict().items():
                self.average[name].lerp_(tensor, 0.05)
        return self

    def save(self, **changes: Any) -> tuple[State, str]:
        state = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "step": self.step}
        state |= {"scheduler": self.scheduler and self.scheduler.state_dict(), **changes}
        self.tracker.begin_save(state)
        return copy.deepcopy(state), self.tracker.describe_save()

    def load(self, state: State, **changes: Any) -> "Loop":
        state = state | changes
        self.model.load_state_dict(state["model"], strict=False)
        if state["optimizer"]:
            self.optimizer.load_state_dict(state["optimizer"])
        if state["scheduler"]:
            self.scheduler.load_state_dict(state["scheduler"])
        self.step = state["step"]
        return self

    def judge(self) -> Comparison:
        comparison = self.train(2).comparison
        assert comparison is not None
        return comparison


def quantize(tensor: Any, levels: int) -> Any:
    scale = tensor.abs().max() / levels
    return (tensor / scale).round() * scale


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_whole_state_matches_after_each_restart(schedule: str) -> None:
    loop = Loop(schedule=schedule).train(20)
    for seed in (1, 2):
        state, digest = loop.save()
        loop = Loop(digest, seed=seed, schedule=schedule).load(state)
        assert loop.judge().verdict is StateVerdict.MATCH


@pytest.mark.parametrize(("seed", "rate"), [(0, 0.01), (0, 1e-5), (1, 1e-3)])
def test_missing_tensor_is_named(seed: int, rate: float) -> None:
    first = Loop(rate=rate).train(20)
    state, digest = first.save()
    del state["model"]["2.weight"]
    comparison = Loop(digest, seed=seed, rate=rate).load(state).judge()
    assert comparison.has_wrong_weights and comparison.cause.endswith(": 2.weight.")


def test_initial_values_are_remembered_across_restarts() -> None:
    state, digest = Loop(rate=1e-4).train(10).save()
    state, digest = Loop(digest, rate=1e-4).load(state).train(10).save()
    del state["model"]["0.weight"]
    assert "initial values" in Loop(digest, rate=1e-4).load(state).judge().cause


@pytest.mark.parametrize(
    ("other", "verdict"), [({"seed": 1}, StateVerdict.MISMATCH), ({"rate": 0.005}, StateVerdict.UNKNOWN)]
)
def test_weights_of_another_run_are_no_match(other: dict[str, Any], verdict: StateVerdict) -> None:
    state, digest = Loop().train(20).save()
    assert Loop(digest).load(state, model=Loop(**other).train(20).model.state_dict()).judge().verdict is verdict


@pytest.mark.parametrize("seed", [0, 1])
def test_missing_tensor_of_a_rounded_save_is_named(seed: int) -> None:
    state, digest = Loop(rate=0.003).train(20).save()
    weights = {name: tensor.bfloat16() for name, tensor in state["model"].items() if name != "2.weight"}
    assert Loop(digest, seed=seed, rate=0.003).load(state, model=weights).judge().cause.endswith(": 2.weight.")


def test_exchanged_tensors_are_a_mismatch() -> None:
    state, digest = Loop().train(20).save()
    weights = state["model"]
    weights["0.bias"], weights["1.weight"] = weights["1.weight"], weights["0.bias"]
    comparison = Loop(digest).load(state).judge()
    assert comparison.verdict is StateVerdict.MISMATCH and "exchanged" in comparison.cause


def test_moments_of_other_parameters_are_a_mismatch() -> None:
    state, digest = Loop().train(20).save()
    loop = Loop(digest)
    weights = loop.optimizer.param_groups[0]["params"]
    weights[1], weights[2] = weights[2], weights[1]
    comparison = loop.load(state).judge()
    assert comparison.verdict is StateVerdict.MISMATCH and "another order" in comparison.cause


@pytest.mark.parametrize("kind", ["weight", "moment"])
def test_position_of_each_element_counts(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_digest, "MAX_TENSORS", 1)
    state, digest = Loop().train(20).save()
    tensor = state["model"]["2.weight"] if kind == "weight" else state["optimizer"]["state"][4]["exp_avg"]
    tensor[3, 4:6] = tensor[3, 4:6].flip(0)
    assert Loop(digest).load(state).judge().verdict is StateVerdict.UNKNOWN


@pytest.mark.parametrize(
    ("epochs", "at_save", "resumed", "verdict"),
    [
        pytest.param([False, True], True, False, StateVerdict.SUSPECT, id="stays frozen"),
        pytest.param([False], True, False, StateVerdict.SUSPECT, id="was unfrozen right before the save"),
        pytest.param([True, False], False, True, StateVerdict.SUSPECT, id="trains again"),
        pytest.param([False, True], True, True, StateVerdict.MATCH, id="is unfrozen again"),
        pytest.param([False], False, True, StateVerdict.UNKNOWN, id="is unfrozen right after the save"),
        pytest.param([True], True, False, StateVerdict.UNKNOWN, id="is frozen right after the save"),
        pytest.param([False, True] * 2, True, False, StateVerdict.UNKNOWN, id="alternates"),
    ],
)
def test_trainable_layer_is_compared(epochs: list[bool], at_save: bool, resumed: bool, verdict: StateVerdict) -> None:
    first = Loop()
    for is_trainable in epochs:
        first.model[0].requires_grad_(is_trainable)
        first.train(3)
    first.model[0].requires_grad_(at_save)
    state, digest = first.save()
    second = Loop(digest).load(state)
    second.model[0].requires_grad_(resumed)
    comparison = second.judge()
    assert comparison.verdict is verdict and not comparison.has_wrong_weights
    assert comparison.cause.endswith("requires_grad: 0.weight, 0.bias.") == (verdict is StateVerdict.SUSPECT)


@pytest.mark.parametrize(("value", "verdict"), [(1.0, StateVerdict.MATCH), (-1.0, StateVerdict.UNKNOWN)])
def test_optimizer_that_has_gained_a_group_is_compared(value: float, verdict: StateVerdict) -> None:
    """Under DDP, the weights of such a group differ between the ranks, so other values are no mismatch."""

    def add_group(loop: Loop, value: float) -> Loop:
        loop.optimizer.add_param_group({"params": [torch.full((64,), value, requires_grad=True)]})
        return loop

    state, digest = add_group(Loop(schedule="manual").train(3), 1.0).train(1).save()
    assert add_group(Loop(digest, schedule="manual"), value).load(state).judge().verdict is verdict


def test_models_that_are_frozen_in_turn_match() -> None:
    def train_in_turn(*loops: Loop) -> None:
        loops[1].tracker = loops[0].tracker
        for active in loops * 3:
            for loop in loops:
                loop.model.requires_grad_(loop is active)
            active.train(1)

    critic = Loop()
    generator = Loop(seed=1)
    train_in_turn(critic, generator)
    state, digest = critic.save()
    critic = Loop(digest).load(state)
    generator = Loop().load(generator.save()[0])
    train_in_turn(critic, generator)
    assert generator.comparison == Comparison(StateVerdict.MATCH)


def test_checkpoint_of_a_diverged_run_is_not_verified() -> None:
    first = Loop().train(5)
    torch.nn.init.constant_(first.model[0].weight, math.nan)
    state, digest = first.train(1).save()
    comparison = Loop(digest).load(state).judge()
    assert comparison.has_wrong_weights and "NaN values: 0.weight" in comparison.cause


def test_lost_optimizer_is_a_mismatch() -> None:
    state, digest = Loop().train(20).save()
    comparison = Loop(digest).load(state, optimizer=None).judge()
    assert comparison.verdict is StateVerdict.MISMATCH and not comparison.has_wrong_weights


@pytest.mark.parametrize("schedule", ["warmup", "cosine", "manual"])
def test_reset_schedule_is_a_mismatch(schedule: str) -> None:
    state, digest = Loop(schedule=schedule).train(20).save()
    comparison = Loop(digest, schedule=schedule).load(state, scheduler=None, step=0).judge()
    assert comparison.verdict is StateVerdict.MISMATCH and "schedule" in comparison.cause


def test_schedule_without_a_memory_need_not_be_loaded() -> None:
    state, digest = Loop(schedule="exponential").train(20).save()
    assert Loop(digest, schedule="exponential").load(state, scheduler=None).judge().verdict is StateVerdict.UNKNOWN


LOSSY: dict[str, Callable[[Any], Any]] = {
    "float16": lambda tensor: tensor.half(),
    "bfloat16": lambda tensor: tensor.bfloat16(),
    "float8": lambda tensor: tensor.to(torch.float8_e4m3fn).float(),
    "clipped": lambda tensor: tensor.clamp(-0.01, 0.01),
    "int8": lambda tensor: quantize(tensor, 127),
    "int4": lambda tensor: quantize(tensor, 7),
}


@pytest.mark.parametrize("rate", [1e-5, 0.01, 0.3])
@pytest.mark.parametrize("kind", [*LOSSY, "average", "older copy"])
def test_other_version_of_the_weights_is_no_mismatch(kind: str, rate: float) -> None:
    for seed in range(3):
        first = Loop(seed=seed, rate=rate).train(10)
        weights = copy.deepcopy(first.model.state_dict())
        first.train(10)
        if kind != "older copy":
            live = first.model.state_dict()
            weights = first.average if kind == "average" else {name: LOSSY[kind](live[name]) for name in live}
        state, digest = first.save(model=weights)
        assert Loop(digest, seed=seed, rate=rate).load(state).judge().verdict is StateVerdict.UNKNOWN


def test_average_that_is_swapped_in_for_the_save_is_no_mismatch() -> None:
    first = Loop().train(20)
    trained = copy.deepcopy(first.model.state_dict())
    first.model.load_state_dict(first.average)
    state, digest = first.save(trained=trained)
    assert Loop(digest).load(state, model=trained).judge().verdict is StateVerdict.UNKNOWN


def test_later_save_and_next_phase_are_no_mismatch() -> None:
    first = Loop().train(20)
    state, digest = first.save()
    assert Loop(digest).load(first.train(10).save()[0]).judge().verdict is StateVerdict.UNKNOWN
    assert Loop(digest, rate=0.001).load(state, optimizer=None, scheduler=None).judge().verdict is StateVerdict.UNKNOWN


def test_only_a_match_counts_with_another_world_size() -> None:
    state, digest = Loop().train(20).save()
    for weights, verdict in ((state["model"], StateVerdict.MATCH), (None, StateVerdict.UNKNOWN)):
        loop = Loop(digest).load(state, model=weights or {})
        loop.tracker.may_mismatch = False
        assert loop.judge().verdict is verdict


def test_one_changed_element_is_no_match() -> None:
    state, digest = Loop().train(20).save()
    state["model"]["0.weight"][31, 15] += 1e-6
    assert Loop(digest).load(state).judge().verdict is StateVerdict.UNKNOWN


def test_offloaded_weights_and_small_files_are_not_read() -> None:
    loop = Loop().train(2)
    loop.tracker.begin_save({"loss": torch.ones(1)})
    assert not loop.tracker.describe_save()
    loop.model[0].weight.untyped_storage().resize_(0)
    loop.tracker.begin_save()
    assert not loop.tracker.describe_save()


def test_ordinary_steps_read_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Loop().train(2)
    for name in ("get_local_part", "_read_rates"):
        monkeypatch.delattr(state_digest, name)
    loop.train(2)


def test_saved_tensor_that_supports_no_operator_is_left_alone() -> None:
    """Megatron wraps the shards of a distributed checkpoint in such tensors."""

    class Opaque(torch.Tensor):  # type: ignore[name-defined,misc]
        @classmethod
        def __torch_dispatch__(cls, *args: object, **kwargs: object) -> None:
            raise NotImplementedError

    _, digest = Loop().train(3).save()
    loop = Loop().train(3)
    state = {"model": loop.model.state_dict(), "shard": torch.Tensor._make_wrapper_subclass(Opaque, (32, 16))}
    loop.tracker.begin_save(state)
    assert loop.tracker.describe_save() == digest
