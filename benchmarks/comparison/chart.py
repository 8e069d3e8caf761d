"""Draws the steps of the runs with faults over time."""

import io

import matplotlib.style
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.comparison.results import Fault, Results, Run, Schedule
from benchmarks.comparison.rows import PAIRS

OUR_COLOR = "#2456d6"
PEER_COLOR = "#d9822b"
GUIDE_COLOR = "#6b7485"


def render_chart(results: Results, schedule: Schedule) -> str:
    """Return an SVG image with one panel for each pair. The same input always gives the same text."""
    with matplotlib.style.context(["default", {"svg.hashsalt": "deepseekjob", "svg.fonttype": "none"}]):
        figure = Figure(figsize=(10, 3.4), layout="constrained")
        panels = figure.subplots(1, len(PAIRS), sharex=True, sharey=True, squeeze=False)[0]
        for axes, pair in zip(panels, PAIRS, strict=True):
            fault_steps: dict[Fault, int] = {}
            for row, label, color in ((pair.ours, "DeepSeekJob", OUR_COLOR), (pair.peer, "torchrun", PEER_COLOR)):
                if run := results.find_run(row.name, has_faults=True):
                    _draw_run(axes, run, label, color)
                    fault_steps |= run.fault_steps
            for fault, step in fault_steps.items():
                axes.axhline(step, color=GUIDE_COLOR, linewidth=0.5, linestyle=":", zorder=0)
                axes.text(0.01, step, fault, color=GUIDE_COLOR, va="bottom", transform=axes.get_yaxis_transform())
            axes.set(title=pair.name, xlabel="Minutes since the first step", ylim=(0, 1.03 * schedule.steps))
            axes.spines[["top", "right"]].set_visible(False)
            if axes.get_legend_handles_labels()[0]:
                axes.legend(loc="lower right", frameon=False)
        panels[0].set(ylabel="Step", xlim=(0, None))
        file = io.StringIO()
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
    return file.getvalue()


def _draw_run(axes: Axes, run: Run, label: str, color: str) -> None:
    minutes = [step.seconds / 60 for step in run.steps]
    numbers = [step.number for step in run.steps]
    # A stall is then a level line, and a return to a checkpoint is a drop.
    axes.plot(minutes, numbers, drawstyle="steps-post", color=color, label=f"{label}: {minutes[-1]:.1f} min")
