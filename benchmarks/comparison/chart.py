"""Draws the modeled ETTR as horizontal bars."""

import io
from collections.abc import Mapping

import matplotlib.style
from matplotlib.figure import Figure

COLORS = ("#2456d6", "#86a5f4", "#c3c8d2", "#6b7485")

Panel = Mapping[str, Mapping[str, float]]
"""The ETTR in percent, by failure rate and then by scheme."""


def render_chart(panels: Mapping[str, Panel]) -> str:
    """Return an SVG image with one panel for each job. The same input always gives the same text."""
    with matplotlib.style.context(["default", {"svg.hashsalt": "deepseekjob", "svg.fonttype": "none"}]):
        figure = Figure(figsize=(10, 4), layout="constrained")
        grid = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)
        for axes, (title, panel) in zip(grid[0], panels.items(), strict=True):
            schemes = list(next(iter(panel.values())))
            height = 0.84 / len(schemes)
            for number, (scheme, color) in enumerate(zip(schemes, COLORS, strict=True)):
                values = [group[scheme] for group in panel.values()]
                places = [place + (number + 0.5) * height - 0.42 for place in range(len(panel))]
                # ETTR is close to 100 %, so the bars show what is missing. They need no cut axis.
                bars = axes.barh(places, [100 - value for value in values], height, color=color, label=scheme)
                axes.bar_label(bars, [f"ETTR {value:.1f} %" for value in values], padding=3, fontsize=9)
            axes.set_yticks(range(len(panel)), list(panel))
            axes.set(title=title, xticks=[], ylim=(len(panel) - 0.5, -0.5))
            axes.margins(x=0.45)
            axes.tick_params(left=False)
            axes.spines[["top", "right", "bottom"]].set_visible(False)
        figure.suptitle(
            "Modeled, not measured. Bars show the time lost to saves and failures, so shorter is better.", fontsize=10
        )
        figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(COLORS), frameon=False)
        file = io.StringIO()
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
    return file.getvalue()
