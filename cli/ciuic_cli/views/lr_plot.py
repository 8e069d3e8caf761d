"""Plots learning rate schedules. The plotting library is imported lazily to keep other subcommands fast."""

import itertools

from rich.text import Text

from .lr_series import Chart

TERMINAL_COLORS = (6, 5, 3, 2)
"""The ANSI color codes of the plotted lines: cyan, magenta, yellow and green."""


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
