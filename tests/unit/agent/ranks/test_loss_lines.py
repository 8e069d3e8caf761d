"""Tests that common loss lines become a curve, and that other numbers do not."""

import pytest

from ciuic_agent.ranks.loss_lines import LossTracker, parse_loss_line
from ciuic_api import history
from ciuic_api.records import History
from ciuic_api.wire.messages import MAX_LOGGED_LOSSES, AgentState, Metrics
from tests.support.builders import report


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("step 10 loss 0.1234", (0.1234, 10)),
        ("iter 5: loss 1.2, time 30.1ms, mfu 0.00%", (1.2, 5)),
        ("loss=0.3", (0.3, None)),
        ("Loss: 5e-3.", (0.005, None)),
        ("Step [20/100], Loss: 0.5", (0.5, 20)),
        ("Train Epoch: 1 [640/60000 (1%)]\tLoss: 1.5", (1.5, None)),
        ("epoch 2 step 3 loss tensor(0.5, grad_fn=<X>)", (0.5, 3)),
        ("[00021/40] loss=4.3e-02 acc=0.5", (0.043, 21)),
        ("Epoch [2/10] loss 0.5", (0.5, None)),
        ("Epoch: [2][ 30/500] loss 0.5", (0.5, 30)),
        ("loss: 0.5 [   64/60000]", (0.5, None)),
        (" 12%|█▏   | 12/100 [00:01<00:09,  9.5it/s, loss=0.25, val_loss=0.7]", (0.25, 12)),
        ("step 250: train loss 2.5, val loss 2.7", (2.5, 250)),
        ("val_loss: 0.9 train_loss: 0.4", (0.4, None)),
        ("{'loss': 1.5, 'grad_norm': 2.0, 'step': 7}", (1.5, 7)),
        ("aux_loss 0.01 best loss 0.1 loss 0.5", (0.5, None)),
        *(
            (line, None)
            for line in (
                "val_loss=0.5",
                "Validation Loss: 0.5",
                "eval/loss 0.5",
                "[eval] step 10 loss 0.5",
                "valLoss 0.5",
                "Test set: Average loss: 0.03",
                "loss 0.5 (validation)",
                "Evaluating: 10%| | 1/9 [, loss=0.5]",
                "loss scale: 65536.0",
                "loss_weight=0.5",
                "saved epoch=1-loss=0.30.ckpt",
                "packet loss 0.5%",
                "loss information",
                "loss = criterion(x)",
                "loss 3 times",
            )
        ),
    ],
)
def test_only_the_training_loss_is_recognized(line: str, expected: object) -> None:
    assert parse_loss_line(line) == expected


def test_curve_has_one_rank_and_steps_that_increase() -> None:
    tracker = LossTracker(lambda: 0.0, lambda: 77)
    for rank, step in ((0, 1), (1, 2), (0, 2), (0, 2), (0, 1), (0, 2)):
        tracker.match_line(rank, f"step {step} loss {rank}.5")
    assert [(each.step, each.loss) for each in tracker.list_losses()] == [(1, 0.5), (2, 0.5), (77, 0.5), (77, 0.5)]


@pytest.mark.parametrize(
    ("positions", "counted", "expected"),
    [
        (((1, 10), (1, 20), (2, 10), (2, 20), (3, 10)), None, [10, 20, 30, 40, 50]),
        (((1, 10), (2, 20), (3, 30)), None, [10, 20, 30]),
        (((0, 0), (0, 1), (1, 0), (1, 1)), None, [0, 1, 2, 3]),
        (((1, 100), (2, 100)), None, [100, 200]),
        (((3, 10),), 210, [210]),
    ],
)
def test_steps_rise_through_epochs(positions: list[tuple[int, int]], counted: int | None, expected: list[int]) -> None:
    tracker = LossTracker(lambda: 0.0, lambda: counted)
    for epoch, step in positions:
        tracker.match_line(0, f"Epoch {epoch} | iter {step}/100 | train_loss: {epoch}.5")
    assert [each.step for each in tracker.list_losses()] == expected


@pytest.mark.parametrize(("line", "is_named"), [("step 1 loss 0.5", True), ("loss 0.5", False)])
def test_number_of_a_line_is_not_a_named_step(line, is_named):
    tracker = LossTracker(lambda: 0.0, lambda: None)
    tracker.match_line(0, line)
    assert [(each.step, each.is_step_named) for each in tracker.list_losses()] == [(1, is_named)]


def test_fast_loop_is_thinned_and_each_loss_is_sampled_once() -> None:
    tracker = LossTracker(lambda: 0.0, lambda: None)
    sampler = history.Sampler()
    stored = History()
    for steps in (range(1, 1001), (), range(1001, 1004)):
        for step in steps:
            tracker.match_line(0, f"step {step} loss {step}.0")
        samples = sampler.sample(100.0, report(0, 1, AgentState.RUNNING, logged_losses=tracker.list_losses()), 0)
        assert len(samples) <= min(len(steps), MAX_LOGGED_LOSSES)
        stored = history.extend_history(stored, History(tuple(samples)))
    sampled = [sample.step for sample in stored.samples]
    assert sampled == sorted(set(sampled)) and sampled[0] == 1 and sampled[-8:] == list(range(996, 1004))
    later = report(0, 1, AgentState.RUNNING, logged_losses=tracker.list_losses(), metrics=Metrics(step=1010))
    assert [(sample.step, sample.loss) for sample in sampler.sample(101.0, later, 0)] == [(1010, 1003)]


@pytest.mark.parametrize(
    ("ending", "added_steps"),
    [
        (["best checkpoint was step 12 loss 0.0833"], []),
        (["best checkpoint was epoch 2 step 12 loss 0.0833"], []),
        (["step 12 loss 0.0833"], []),
        (["best was step 12 loss 0.0833", "step 31 loss 0.03", "best was step 20 loss 0.05"], [31]),
        (["best was step 12 loss 0.0833", "last was step 30 loss 0.0333"], [30]),
        (["step 1 loss 0.03", "step 2 loss 0.02", "step 3 loss 0.01"], [31, 32, 33]),
    ],
)
def test_one_line_that_goes_back_begins_no_epoch(ending, added_steps):
    tracker = LossTracker(lambda: 0.0, lambda: None)
    for line in [*(f"step {step} loss {1 / step:.4f}" for step in range(26, 31)), *ending]:
        tracker.match_line(0, line)
    losses = tracker.list_losses()
    assert [each.step for each in losses] == [26, 27, 28, 29, 30, *added_steps]
    assert losses[4].loss == 0.0333 and 0.0833 not in [each.loss for each in losses]
