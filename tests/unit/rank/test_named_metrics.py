"""Follows named metrics from a script or its log through the report to the status and the history."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest

from ciuic import progress
from ciuic.ipc.progress import Progress, ProgressReader, ProgressWriter, create
from ciuic.protocol.named_values import MAX_VALUES
from ciuic.protocol.phases import Phase
from ciuic_agent.ranks.log_watch import LogWatcher
from ciuic_agent.ranks.reporting import MetricsTracker
from ciuic_api.history import Sampler, build_sample, downsample
from ciuic_api.records import Sample
from ciuic_api.spec.log_rules import LogRule, find_rule_errors
from ciuic_api.wire.messages import LogPattern, Metrics, NamedValue, decode_report, encode_report
from tests.support.builders import quiesced_report


class Pod:
    """The parts of an agent that turn rank 0's record and the output into reported metrics."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = LogWatcher(lambda: 0.0, lambda: None)
        self._reader = ProgressReader(path)
        self._tracker = MetricsTracker(restored_step=0)

    def report(self) -> Metrics:
        metrics = self._tracker.update(self._reader.read(), self._reader.read_values(), self.log.get_captures(), 0.0)
        received = decode_report(encode_report(quiesced_report(0, 1, metrics=metrics))).metrics
        assert received is not None
        return received


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[Pod]:
    create(tmp_path / "progress")
    progress.set_writer(ProgressWriter(tmp_path / "progress", attempt=1))
    yield Pod(tmp_path / "progress")
    progress.set_writer(None)


def test_each_reported_value_enters_the_history_once(pod: Pod) -> None:
    calls: list[dict[str, Any]] = [
        {"accuracy": numpy.array([0.5]), "loss": numpy.float32(2), "eval_loss": 3},
        {"准确率/验证": 1, "accuracy": None},
        {"accuracy": 0.5, "reward": math.nan},
    ]
    samples = []
    previous = None
    for step, values in enumerate(calls, start=1):
        progress.step(step, **values)
        metrics = pod.report()
        samples.append(build_sample(step, 1, metrics, previous))
        previous = metrics
    assert [sample.values for sample in samples] == [{"accuracy": 0.5}, {"准确率/验证": 1.0}, {"accuracy": 0.5}]
    assert (samples[0].loss, samples[0].eval_loss) == (2.0, 3.0)
    assert metrics.values[-1] == NamedValue(name="reward", value="nan", step=3)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"accuracy": "0.5"}, "received accuracy='0.5'; pass a number"),
        ({"loss": [1.0]}, r"received loss=\[1.0\]; pass a number"),
        ({"accuracy": numpy.ones((2, 3))}, r"accuracy with the shape \(2, 3\); pass one number"),
        ({"x" * 49: 1}, "use 1 to 48 printable characters"),
        ({"\x1b[2J": 1}, "use 1 to 48 printable characters"),
    ],
)
def test_invalid_metric_is_rejected_without_an_agent_too(values: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        progress.step(1, **values)


def test_too_many_names_warn_once_and_keep_the_first(pod: Pod, capsys: pytest.CaptureFixture[str]) -> None:
    names = [f"{index:😀<48}" for index in range(MAX_VALUES + 1)]
    for step in (1, 2):
        progress.step(step, **dict.fromkeys(names, step))
    assert [(each.name, each.value) for each in pod.report().values] == [(name, 2) for name in names[:-1]]
    assert capsys.readouterr().err.count("only the first 32 are recorded") == 1


def test_torn_write_shows_the_previous_values(pod: Pod) -> None:
    progress.step(1, first=1)
    progress.step(2, second=2)
    with pod.path.open("r+b") as file:
        file.seek(pod.path.read_bytes().index(b"second"))
        file.write(b"?")
    assert [each.name for each in pod.report().values] == ["first"]


def test_log_rule_captures_the_numbers_of_the_lowest_rank(pod: Pod) -> None:
    pattern = r"step (?P<step>\S+) loss (?P<loss>\S+)(?: top1 (?P<top1>\S+))?"
    pod.log.set_rules((LogPattern(name="metrics", pattern=pattern),))
    pod.log.match_line(1, "step 1 loss 9 top1 9", True)
    pod.log.match_line(0, "step 1,200 loss 2.5e-1 top1 0.75", True)
    pod.log.match_line(1, "step 2 loss 9 top1 9", True)
    pod.log.match_line(0, "step 1,200 loss unknown", True)
    pod.log.match_line(0, "step 13 loss 1", False)
    top1 = NamedValue(name="top1", value=0.75, step=1200)
    assert pod.report() == Metrics(step=1200, loss=0.25, values=(top1,), is_step_from_log=True, is_step_named=True)

    progress.step(7)
    assert pod.report() == Metrics(step=7, loss=0.25, values=(top1,)), "a reported step is preferred"
    pod.log.begin_attempt()
    assert pod.report() == Metrics(step=7)


def test_lines_are_counted_if_nothing_gives_the_step(pod: Pod) -> None:
    pod.log.set_rules((LogPattern(name="metrics", pattern=r"score=(?<score>\d+)"),))
    for line in ("score=4", "other", "score=5"):
        pod.log.match_line(0, line, True)
    assert pod.report().values == (NamedValue(name="score", value=5, step=2),)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"pattern": r"loss (\S+)"}, "has no named group"),
        ({"pattern": f"(?P<{'x' * 49}>1)"}, "more than 48 characters"),
        ({"pattern": "(?P<loss>1)", "recurEverySeconds": 5}, "does nothing when a line is missing"),
    ],
)
def test_record_rule_without_effect_is_rejected(fields: dict[str, Any], message: str) -> None:
    assert message in find_rule_errors([LogRule.model_validate({"name": "r", "action": "Record", **fields})])["r"]


def test_merged_samples_have_the_mean_of_each_name_and_a_bounded_size() -> None:
    samples = [Sample(time, values={"rare": 3.0} if time % 7 else {"even": 1.0}) for time in range(600)]
    assert downsample(samples, 24)[0].values == {"even": 1.0, "rare": 3.0}
    hostile = [Sample(time, values={f"name{time}": 1.0}) for time in range(600)]
    assert max(len(sample.values) for sample in downsample(hostile, 24)) == MAX_VALUES


def test_time_between_two_trainings_is_no_step() -> None:
    tracker = MetricsTracker(restored_step=0)
    rates = []
    for now, pid, step in ((0, 7, 1), (2, 7, 2), (100, 8, 3), (104, 8, 4)):
        metrics = tracker.update(Progress(attempt=1, phase=Phase.STEP, pid=pid, step=step), {}, {}, now)
        assert metrics is not None
        rates.append(metrics.steps_per_second)
    assert rates == [None, 0.5, None, 0.25]


@pytest.mark.parametrize("is_seen_at_once", [False, True])
def test_loss_is_sampled_once_at_the_step_that_measured_it(pod, is_seen_at_once):
    """Like the Hugging Face Trainer, the loop logs after every second step has been reported."""
    writer = ProgressWriter(pod.path, attempt=1)
    sampler = Sampler()
    samples = []

    def sample():
        metrics = pod.report()
        earlier = pod._tracker.list_earlier_loss(metrics)
        samples.extend(sampler.sample(100.0, quiesced_report(0, 1, metrics=metrics, logged_losses=earlier), 0))

    for step in range(125, 131):
        writer.step(step)
        sample()
        if step in (126, 128):
            writer.set_optimizer_metrics(1e-3, step / 100)
            writer.step(step, loss=3.311)
            writer.set_values({"epoch": step}, step)
            if is_seen_at_once:
                sample()
    assert [(each.step, each.loss) for each in samples if each.loss] == [(126, 3.311), (128, 3.311)]
    assert [(each.step, each.gradient_norm) for each in samples if each.gradient_norm] == [(126, 1.26), (128, 1.28)]
    assert [each.step for each in samples if each.values] == [126, 128]
    assert samples[-1].step == 130
