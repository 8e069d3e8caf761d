"""Samples a job's learning rate schedule, and plots it.

The plotting library is imported late, to keep other commands fast.
"""

import itertools
from dataclasses import dataclass

from rich.text import Text

from ciuic_api.training.accumulation import compute_micro_steps, compute_rate_factor
from ciuic_api.training.learning_rate import LayerGroup, Warmup, compute_warmup_steps, group_layers
from ciuic_api.training.spec import Training
from deepseekjob.errors import ClientError

MAX_GROUPS_SHOWN = 3
TERMINAL_COLORS = (6, 5, 3, 2)
"""The ANSI color codes of the plotted lines: cyan, magenta, yellow and green."""


@dataclass(frozen=True)
class Series:
    label: str
    values: tuple[float, ...]


@dataclass(frozen=True)
class Chart:
    title: str
    steps: tuple[int, ...]
    """The training steps at which every series is sampled."""
    series: tuple[Series, ...]
    landmarks: tuple[tuple[str, int], ...]
    """Notable steps, such as the end of warmup, as (label, step) pairs."""

    @property
    def max_rate(self) -> float:
        return max((value for series in self.series for value in series.values), default=0.0) or 1.0

    def rates_at(self, step: int) -> tuple[float, ...]:
        return tuple(series.values[self.steps.index(step)] for series in self.series)


def build_chart(training: Training, points: int) -> Chart:
    """Sample the learning rate at `points` evenly spaced steps and at notable steps such as the end of warmup."""
    training = training.with_steps(training.get_steps())
    config = training.learning_rate
    last = training.get_steps()
    warmup_steps = config.warmup_steps or 0
    named = (
        ("first step", 1),
        ("end of warmup", warmup_steps),
        ("middle of decay", (last + warmup_steps) // 2),
        ("last step", last),
    )
    landmarks = tuple((name, step) for name, step in named if 1 <= step <= last)
    even = {1 + round(number * (last - 1) / max(1, points - 1)) for number in range(points)}
    steps = sorted(even | {step for _, step in landmarks})
    groups = group_layers(config, _count_layers(training))
    if len(groups) > MAX_GROUPS_SHOWN:
        groups = (groups[0], groups[len(groups) // 2], groups[-1])
    series = [_build_series(training, group, steps) for group in groups]
    if config.reduce_on_plateau is not None:
        lowest = series[0]
        values = tuple(value * config.reduce_on_plateau.floor for value in lowest.values)
        series.append(Series(f"{lowest.label}, minimum with reduceOnPlateau", values))
    return Chart(
        title=f"{config.schedule} over {last:,} steps, peak {config.peak:g}",
        steps=tuple(steps),
        series=tuple(series),
        landmarks=landmarks,
    )


def _count_layers(training: Training) -> int:
    """Return the number of layers.

    Without the pretrained model's config.json, it is only known if the spec states it.
    """
    model = training.model
    if model.is_described():
        return model.dimensions().layers
    layers = model.config.num_hidden_layers if model.config else None
    if layers is None and training.learning_rate.warmup is Warmup.LAYER_WISE:
        raise ClientError(
            "a layer-wise warmup depends on the number of layers; set training.model.config.num_hidden_layers"
        )
    return layers or 1


def _build_series(training: Training, group: LayerGroup, steps: list[int]) -> Series:
    warmup = compute_warmup_steps(training.learning_rate, group, _count_layers(training))
    base = training.get_micro_steps()
    accumulation = training.accumulation
    values = tuple(
        training.compute_learning_rate(step, warmup)
        * compute_rate_factor(base, accumulation, compute_micro_steps(base, accumulation, step - 1))
        for step in steps
    )
    if group == LayerGroup(1, _count_layers(training)):
        return Series("all layers", values)
    if group.first == group.last:
        return Series(f"layer {group.last}", values)
    return Series(f"layers {group.first} to {group.last}", values)


def render_terminal(chart: Chart, columns: int, rows: int) -> Text:
    """Plot the learning rates in `columns` by `rows` characters, including the axes, with a legend below."""
    import plotext  # type: ignore[import-untyped]

    plotext.terminal.limit(False, False)
    figure = plotext.figure
    figure.clear()
    figure.theme("colorless")
    figure.plot_size(columns, rows)
    last_step = max(2, chart.steps[-1])
    steps = sorted({max(1, last_step * quarter // 4) for quarter in range(5)})
    rates = [0, chart.max_rate / 2, chart.max_rate]
    figure.ruler("x").lim(1, last_step).ticks(steps, [f"{step:,}" for step in steps])
    figure.ruler("y").lim(0, chart.max_rate).ticks(rates, [f"{rate:.2e}" for rate in rates])
    figure.label("step", "x")
    legend = Text()  # plotext's own legend would cover the warmup.
    for series, color in zip(chart.series, itertools.cycle(TERMINAL_COLORS)):
        marker = plotext.marker("braille", plotext.pixel(color))
        figure.draw(figure.signal(list(chart.steps), list(series.values), marker=marker).lines())
        legend.append("━━ ".rjust(12), f"color({color})").append(f"{series.label}\n")
    return Text.assemble(Text.from_ansi(figure.build().string().rstrip("\n")), "\n", legend)
