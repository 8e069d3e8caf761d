"""Samples a job's metrics and keeps its history within a fixed size.

A `Sampler` turns reports into samples, and `extend_history` appends them to the stored ones. When there are too many,
`downsample` merges old neighbors into one sample that has their mean and their peaks. The curves therefore always cover
the whole run, and the newest part has every sample. The operator's records and the run's archive both use this module.
"""

import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from msgspec.structs import replace

from ciuic.protocol.named_values import MAX_VALUES, is_valid_name
from ciuic_api.gpu_readings import Statistic, summarize_gpus
from ciuic_api.records import Commit, GpuSample, History, Sample
from ciuic_api.wire.messages import Loss, Metrics, Report

MAX_SAMPLES = 1200
MAX_GPU_SAMPLES = 600
MAX_ATTEMPTS = 200
MAX_CHECKPOINTS = 200
TIME_RESOLUTION_SECONDS = 0.011
MAX_VALUE = 1e30
"""Larger metrics are omitted, so that their sum cannot overflow."""

AVERAGED_FIELDS = ("loss", "eval_loss", "learning_rate", "gradient_norm", "tokens_per_second", "steps_per_second")

S = TypeVar("S", bound=Sample | GpuSample)


def round_metric(value: Loss | None) -> float | None:
    """Round to 5 significant digits, which compresses well. Return None for a value that cannot be plotted."""
    if value is not None and abs(float(value)) < MAX_VALUE:
        return float(f"{float(value):.5g}")
    return None


def shift_step(metrics: Metrics, report: Report, origin: int) -> Metrics:
    """Return the metrics of a report with the job's step. Counted steps begin at `origin` in the report's attempt."""
    if not metrics.is_step_from_log and any(rank.relative_step for rank in report.ranks):
        return replace(metrics, step=metrics.step + origin)
    return metrics


def build_sample(time: float, attempt: int, metrics: Metrics, previous: Metrics | None) -> Sample:
    """Convert reported metrics to a sample.

    Agents repeat the evaluation loss and named values, so only new ones count.
    """
    previous = previous or Metrics(step=0)
    is_new_evaluation = metrics.eval_loss != previous.eval_loss
    repeated = set(previous.values)
    values = {each.name: round_metric(each.value) for each in metrics.values if each not in repeated}
    return Sample(
        time=round(time, 2),
        attempt=attempt,
        step=metrics.step,
        loss=round_metric(metrics.loss),
        eval_loss=round_metric(metrics.eval_loss) if is_new_evaluation else None,
        learning_rate=round_metric(metrics.learning_rate),
        gradient_norm=round_metric(metrics.gradient_norm),
        tokens_per_second=round_metric(metrics.tokens_per_second),
        steps_per_second=round_metric(metrics.steps_per_second),
        nonfinite=metrics.loss is not None and not math.isfinite(float(metrics.loss)),
        values={name: value for name, value in values.items() if value is not None and is_valid_name(name)},
    )


class Sampler:
    """Turns the reports of one job into samples. Reports repeat their content, so only what is new counts."""

    def __init__(self) -> None:
        self.metrics: Metrics | None = None
        """The metrics of the last report that had any."""
        self._logged: tuple[str, int, int] = ("", 0, 0)
        """The boot, attempt and number of the last logged loss that was sampled."""
        self._reported: tuple[int, int, str] | None = None
        """The attempt, step and value of the last reported loss that was sampled."""
        self._time = 0.0

    def sample(self, now: float, report: Report, origin: int) -> list[Sample]:
        """Return the new samples of a report, oldest first. Counted steps begin at `origin`."""
        if report.metrics is not None and report.metrics.loss is not None:
            return self._sample_reported_loss(now, report, report.metrics, origin)
        samples = self._sample_logged_losses(now, report, origin)
        if report.metrics is None:
            return samples
        previous = self.metrics
        self.metrics = metrics = shift_step(report.metrics, report, origin)
        if metrics == previous:
            return samples
        if report.logged_losses:
            # The log may number its steps differently than the hook, so its loss holds until the next one.
            metrics = replace(metrics, loss=report.logged_losses[-1].loss)
            now = self._advance(now)
        sample = build_sample(now, report.attempt, metrics, previous)
        self._time = sample.time
        return [*samples, sample]

    def _sample_reported_loss(self, now: float, report: Report, reported: Metrics, origin: int) -> list[Sample]:
        """Place a loss, and what was reported with it, only at the step that measured it. Later reports repeat it."""
        loss_step = report.logged_losses[-1].step if report.logged_losses else reported.step
        previous = self.metrics
        self.metrics = metrics = shift_step(replace(reported, save_milliseconds=0), report, origin)
        if metrics == previous:
            return []
        is_new = self._reported != (report.attempt, loss_step, str(metrics.loss))
        self._reported = report.attempt, loss_step, str(metrics.loss)
        if loss_step == reported.step:
            parts = [metrics]
        elif is_new:
            together = tuple(each for each in metrics.values if each.step == loss_step)
            others = tuple(each for each in metrics.values if each.step != loss_step)
            parts = [
                replace(metrics, step=metrics.step - reported.step + loss_step, eval_loss=None, values=together),
                replace(metrics, loss=None, gradient_norm=None, values=others),
            ]
        else:
            has_new_norm = previous is not None and metrics.gradient_norm != previous.gradient_norm
            parts = [replace(metrics, loss=None, gradient_norm=metrics.gradient_norm if has_new_norm else None)]
        return [build_sample(self._advance(now), report.attempt, part, previous) for part in parts]

    def _sample_logged_losses(self, now: float, report: Report, origin: int) -> list[Sample]:
        boot, attempt, last_number = self._logged
        if (boot, attempt) != (report.boot, report.attempt):
            last_number = 0
        samples = []
        for logged in report.logged_losses:
            if logged.number > last_number:
                metrics = Metrics(step=logged.step, loss=logged.loss, is_step_from_log=logged.is_step_from_log)
                time = self._advance(now - max(0.0, logged.seconds_ago))
                samples.append(build_sample(time, report.attempt, shift_step(metrics, report, origin), None))
                self._logged = report.boot, report.attempt, logged.number
        return samples

    def _advance(self, time: float) -> float:
        """Return a time after that of the previous sample, because a history is extended only by later ones."""
        self._time = max(time, self._time + TIME_RESOLUTION_SECONDS)
        return self._time


def build_gpu_sample(time: float, attempt: int, reports: Iterable[Report]) -> GpuSample | None:
    """Summarize the GPUs of all pods, or return None if there are none."""
    gpus = [gpu for report in reports for gpu in report.gpus]
    if not gpus:
        return None
    summaries = {name: round_metric(value) or 0.0 for name, value in summarize_gpus(gpus).items()}
    return GpuSample(time=round(time, 2), attempt=attempt, summaries=summaries)


def downsample(samples: Sequence[S], limit: int) -> list[S]:
    """Return at most `limit` samples that cover the same time. The newest sixth of them is left unchanged."""
    if len(samples) <= limit:
        return list(samples)
    recent_count = limit // 6
    older = samples[:-recent_count]
    recent = samples[-recent_count:]
    return [*map(_merge_samples, _group_samples(older, limit)), *recent]


def _group_samples(samples: Sequence[S], limit: int) -> list[list[S]]:
    """Split samples into groups of about equal weight. Each of the latest attempts also begins a new group."""
    # Two adjacent groups exceed this weight, so there are at most 2/3 * limit groups, plus one per separate attempt.
    max_weight = sum(sample.count for sample in samples) / (limit // 3)
    attempts = sorted({sample.attempt for sample in samples})
    separate_attempts = set(attempts[-(limit // 12) :])
    groups = [[samples[0]]]
    weight = samples[0].count
    for previous, sample in itertools.pairwise(samples):
        begins_attempt = sample.attempt != previous.attempt and sample.attempt in separate_attempts
        if begins_attempt:
            separate_attempts.remove(sample.attempt)
        if begins_attempt or weight + sample.count > max_weight:
            groups.append([])
            weight = 0
        groups[-1].append(sample)
        weight += sample.count
    return groups


def _merge_samples(group: Sequence[Any]) -> Any:
    """Return one Sample or GpuSample that summarizes a group.

    It has the time, the attempt and the step of the last one.
    """
    last = group[-1]
    counts = [sample.count for sample in group]
    if len(group) == 1:
        return last
    if isinstance(last, GpuSample):
        summaries = _merge_gpu_summaries([sample.summaries for sample in group], counts)
        return replace(last, count=sum(counts), summaries=summaries)
    means = {field: _compute_mean(group, field) for field in AVERAGED_FIELDS}
    return replace(
        last,
        count=sum(counts),
        max_loss=_find_peak(group, "loss"),
        max_gradient_norm=_find_peak(group, "gradient_norm"),
        nonfinite=any(sample.nonfinite for sample in group),
        values=_merge_named_values([sample.values for sample in group], counts),
        **means,
    )


def _compute_mean(group: Sequence[Sample], field: str) -> float | None:
    """Return the weighted mean of a field over the samples that have it."""
    known = [sample for sample in group if getattr(sample, field) is not None]
    if not known:
        return None
    return round_metric(
        statistics.fmean([getattr(sample, field) for sample in known], [sample.count for sample in known])
    )


def _find_peak(group: Sequence[Sample], field: str) -> float | None:
    """Return the highest value of a field, including the peaks of samples that were merged earlier."""
    values = [getattr(sample, name) for name in (f"max_{field}", field) for sample in group]
    return max((value for value in values if value is not None), default=None)


def _merge_named_values(samples: Sequence[dict[str, float]], counts: Sequence[int]) -> dict[str, float]:
    """Return the weighted mean of each name, over the samples that have it."""
    sums: dict[str, float] = {}
    weights: dict[str, int] = {}
    for values, count in zip(samples, counts, strict=True):
        for name, value in values.items():
            sums[name] = sums.get(name, 0.0) + value * count
            weights[name] = weights.get(name, 0) + count
    return {name: round_metric(sums[name] / weights[name]) or 0.0 for name in list(sums)[:MAX_VALUES]}


def _merge_gpu_summaries(samples: Sequence[dict[str, float]], counts: Sequence[int]) -> dict[str, float]:
    """Return the most extreme value of each minimum and maximum, and the weighted mean of the other summaries."""
    merged = _merge_named_values(samples, counts)
    for name in merged:
        known = [summaries[name] for summaries in samples if name in summaries]
        if name.startswith(Statistic.MIN):
            merged[name] = min(known)
        elif name.startswith(Statistic.MAX):
            merged[name] = max(known)
    return merged


def extend_history(stored: History, new: History) -> History:
    """Append new entries to a history. Entries that it already contains are ignored, so a write can be repeated."""
    last_attempt = stored.attempts[-1].attempt if stored.attempts else 0
    new_attempts = [start for start in new.attempts if start.attempt > last_attempt]
    known = {(commit.attempt, commit.step) for commit in stored.checkpoints}
    new_commits = [commit for commit in new.checkpoints if (commit.attempt, commit.step) not in known]
    return History(
        samples=_extend_samples(stored.samples, new.samples, MAX_SAMPLES),
        gpus=_extend_samples(stored.gpus, new.gpus, MAX_GPU_SAMPLES),
        attempts=(*stored.attempts, *new_attempts)[-MAX_ATTEMPTS:],
        checkpoints=tuple(thin_commits([*stored.checkpoints, *new_commits])),
    )


def _extend_samples(stored: Sequence[S], new: Sequence[S], limit: int) -> tuple[S, ...]:
    end = stored[-1].time if stored else -math.inf
    later = [sample for sample in new if sample.time > end]
    return tuple(downsample([*stored, *later], limit))


def thin_commits(commits: Sequence[Commit]) -> list[Commit]:
    """Drop the older checkpoints that are closest to their neighbors until the limit is met."""
    kept = list(commits)
    while len(kept) > MAX_CHECKPOINTS:
        older = range(1, MAX_CHECKPOINTS * 3 // 4)
        closest = min(older, key=lambda index: kept[index + 1].time - kept[index - 1].time)
        del kept[closest]
    return kept
