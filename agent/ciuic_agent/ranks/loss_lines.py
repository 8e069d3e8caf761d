"""Recognizes the training loss in common log lines, so that a plain loop gets its curve without a log rule.

This is a guess. The losses therefore have their own field in the report, and are shown as approximate.
"""

import re
import threading
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from ciuic_api.wire.messages import MAX_LOGGED_LOSSES, LoggedLoss, encode_number

LINE_CHARACTERS = 1024
MAX_OFFSET = 2**62
RECENT_LOSSES = 8
"""These are never thinned out, so a report has every loss unless the script prints more of them between two reports."""
_NUMBER = r"[-+]?(?:\d+\.\d+(?:e[-+]?\d+)?|\d+e[-+]?\d+|nan|inf)"
_LOSS = re.compile(
    r"(?<![\w/.-])(?:(?P<other>best|lowest|min|max|target|aux|kl) |(?P<train>train(?:ing)?)[ _/-]|(?:total|avg|mean"
    r"|running)_)?"
    rf"loss(?P<suffix>[_/]train)?['\"]? *[:=]? *(?:tensor\()?(?P<value>{_NUMBER})(?![\w%]|\.\w)"
)
_EVALUATION_WORD = r"(?<![a-z])(?:val|valid|validat\w+|eval|evaluat\w+|test|testing|dev)(?![a-z])"
_EVALUATION = re.compile(_EVALUATION_WORD)
_EVALUATION_METRIC = re.compile(rf"{_EVALUATION_WORD}[ _/-]\w+['\"]? *[:=]? *{_NUMBER}")
_STEP = re.compile(
    r"(?<![\w/])(?:global[_ ])?(?:step|iter|iteration|it)['\"]? *[:=#]? *\[? *(\d{1,12})(?![\w.]|,\d{3})"
)
_EPOCH = re.compile(r"epoch\W*(\d+)(?:/\d+)?")
_WORD = re.compile(r"[a-z]+")
_COUNTER = re.compile(r".*\[ *(\d{1,12}) */ *\d+\]")
_BAR_POSITION = re.compile(r"\| *(\d{1,12})/\d+ \[")


def parse_loss_line(line: str) -> tuple[float, int | None] | None:
    """Return the training loss in a line and its step, if it names one. That step may start again in each epoch."""
    line = line[:LINE_CHARACTERS].lower()
    if "loss" not in line:
        return None
    for match in _LOSS.finditer(line):
        if match["other"]:
            continue
        # A later `val_loss 0.5` is another number, but a later `(validation)` describes this one.
        context = f"{line[: match.start()]} {_EVALUATION_METRIC.sub('', line[match.end() :])}"
        if match["train"] or match["suffix"] or not _EVALUATION.search(context):
            counter = _COUNTER.match(_EPOCH.sub("", line[: match.start()]))
            step = _STEP.search(line) or _BAR_POSITION.search(line) or counter
            return float(match["value"]), int(step[1]) if step else None
    return None


@dataclass(frozen=True, kw_only=True)
class _Line:
    time: float
    loss: float
    step: int | None
    counted_step: int | None
    epochs: list[int]
    words: list[str]
    """The words before the loss, which tell the lines of a loop from a summary."""


class LossTracker:
    """Keeps a bounded selection of one attempt's losses. Lines may be submitted from any thread."""

    def __init__(self, clock: Callable[[], float], read_step: Callable[[], int | None]) -> None:
        """`read_step` returns the step that the startup hook has counted, if there is one."""
        self._clock = clock
        self._read_step = read_step
        self._lock = threading.Lock()
        self._losses: list[tuple[float, LoggedLoss]] = []
        self._rank: int | None = None
        self._last: tuple[float, int | None] | None = None
        self._logged_step: int | None = None
        self._epochs: list[int] = []
        self._held: _Line | None = None
        """A line whose step goes back. Only the next one shows whether it began an epoch or recalled an old step."""
        self._offset = 0
        """The steps that were logged before the script's numbers last started again."""

    def match_line(self, rank: int, line: str) -> None:
        """Keep the losses of the lowest rank that prints any, so that a curve does not mix several."""
        if self._rank is not None and rank > self._rank:
            return
        parsed = parse_loss_line(line)
        if parsed is None:
            return
        with self._lock:
            if self._rank is None or rank < self._rank:
                self._rank = rank
                self._losses = self._losses[-1:]
                self._logged_step = self._held = None
                self._offset = 0
            if rank > self._rank or parsed == self._last:  # A progress bar is drawn again.
                return
            self._last = loss, step = parsed
            text = line[:LINE_CHARACTERS].lower()
            current = _Line(
                time=self._clock(),
                loss=loss,
                step=step,
                counted_step=self._read_step(),
                epochs=[int(epoch) for epoch in _EPOCH.findall(text)],
                words=_WORD.findall(text.partition("loss")[0]),
            )
            for accepted in self._accept(current):
                self._append(accepted)

    def _accept(self, line: _Line) -> list[_Line]:
        """Return the lines that join the curve. Steps start again with a later epoch, or if two lines agree on it."""
        if line.step is None or self._logged_step is None:
            return [line]
        held, self._held = self._held, None
        if held is not None and held.words == line.words and (held.step or 0) < line.step <= self._logged_step:
            return [held, line]
        if line.step >= self._logged_step or self._is_later_epoch(line.epochs):
            return [line]
        self._held = line
        return []

    def _append(self, line: _Line) -> None:
        number = self._losses[-1][1].number + 1 if self._losses else 1
        step, is_from_log = self._choose_step(line, number)
        loss = LoggedLoss(
            number=number,
            step=step,
            is_step_from_log=is_from_log,
            is_step_named=is_from_log and self._logged_step is not None,
            loss=encode_number(line.loss),
        )
        self._losses.append((line.time, loss))
        if len(self._losses) > MAX_LOGGED_LOSSES:
            self._losses = [*self._losses[:-RECENT_LOSSES:2], *self._losses[-RECENT_LOSSES:]]

    def _choose_step(self, line: _Line, number: int) -> tuple[int, bool]:
        """Return the step of the `number`th loss, and whether that step was derived from the log."""
        if line.step is not None:
            self._advance(line.step, line.epochs)
        is_log_ambiguous = line.step is None or line.epochs or self._offset
        if is_log_ambiguous and line.counted_step is not None:
            return line.counted_step, False
        if self._logged_step is None:
            return number, True
        return self._offset + self._logged_step, True

    def _advance(self, step: int, epochs: list[int]) -> None:
        previous = self._logged_step
        if previous is not None and (step < previous or (step == previous and self._is_later_epoch(epochs))):
            completed = previous + 1 if step == 0 else previous
            self._offset = min(self._offset + completed, MAX_OFFSET)
        self._logged_step = step
        self._epochs = epochs

    def _is_later_epoch(self, epochs: list[int]) -> bool:
        return bool(self._epochs) and epochs > self._epochs

    def list_losses(self) -> tuple[LoggedLoss, ...]:
        with self._lock:
            now = self._clock()
            return tuple(replace(loss, seconds_ago=round(now - time, 2)) for time, loss in self._losses)
