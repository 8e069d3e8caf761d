"""Draws the time lost per failure as horizontal bars, for the READMEs."""

import io
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib.style
from matplotlib.figure import Figure

OUR_COLOR, PEER_COLOR, PEER_INTERVAL_COLOR = "#2456d6", "#7c8596", "#d5d9e0"


class Bar(NamedTuple):
    scheme: str
    seconds: float
    label: str
    seconds_with_frequent_saves: float | None
    """The loss of a peer whose script saves as often as DeepSeekJob does. It is None for DeepSeekJob."""


def render_chart(panels: Mapping[str, Sequence[Bar]], legend: tuple[str, str]) -> str:
    """Return an SVG image with one panel for each fault. The same input always gives the same text."""
    with matplotlib.style.context(["default", {"svg.hashsalt": "deepseekjob", "svg.fonttype": "none"}]):
        figure = Figure(figsize=(10, 2.9), layout="constrained")
        grid = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)
        for axes, (title, bars) in zip(grid[0], panels.items(), strict=True):
            schemes = [bar.scheme for bar in bars]
            colors = [OUR_COLOR if bar.seconds_with_frequent_saves is None else PEER_INTERVAL_COLOR for bar in bars]
            totals = axes.barh(schemes, [bar.seconds for bar in bars], color=colors)
            frequent = axes.barh(schemes, [bar.seconds_with_frequent_saves or 0 for bar in bars], color=PEER_COLOR)
            axes.bar_label(totals, [bar.label for bar in bars], padding=3, fontsize=9)
            axes.set(title=title, xticks=[], ylim=(len(bars) - 0.4, -0.6))
            axes.margins(x=0.35)
            axes.tick_params(left=False)
            axes.spines[["top", "right", "bottom"]].set_visible(False)
        figure.legend([totals[-1], frequent[-1]], legend, loc="outside lower center", ncols=2, frameon=False)
        file = io.StringIO()
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
    return file.getvalue()
