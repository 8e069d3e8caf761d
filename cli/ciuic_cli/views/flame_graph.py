"""Draws sampled stacks as flame graphs in one HTML page that loads nothing else."""

import html
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence

Stacks = Counter[tuple[str, ...]]
"""The number of samples of each stack, whose frames are listed outermost first."""

MAX_DEPTH = 128
MIN_SHARE = 0.001
"""Frames with a smaller share of the samples would be about one pixel wide, and are left out."""

_STYLE = """
:root { color-scheme: light dark; font: 14px system-ui, sans-serif }
body { margin: 24px }
h1 { font-size: 20px } h2 { font-size: 15px; margin: 24px 0 6px }
.finding { font-weight: 600 }
.frame { min-width: 0 }
.calls { display: flex }
button { all: unset; box-sizing: border-box; display: block; width: 100%; cursor: pointer; color: #1a1a1a;
  font: 12px/20px ui-monospace, monospace; text-indent: 4px;
  white-space: nowrap; overflow: hidden; text-overflow: ellipsis;
  border: solid Canvas; border-width: 0 1px 1px 0 }
button:hover, button:focus-visible { filter: brightness(.88) }
.frame:has(.zoomed), .zoomed { width: 100% !important }
.calls:has(.zoomed) > .frame:not(.zoomed, :has(.zoomed)) { display: none }
"""
_SCRIPT = """
document.addEventListener("click", ({ target }) => {
  if (target.tagName !== "BUTTON") return;
  target.closest("section").querySelector(".zoomed")?.classList.remove("zoomed");
  target.parentElement.classList.add("zoomed");
});
"""


def render_flame_graphs(title: str, findings: Sequence[str], graphs: Mapping[str, Stacks]) -> str:
    """Return a page with one graph for each heading in `graphs`. All texts are escaped, because they come from pods."""
    parts = [
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{html.escape(title)}</title>',
        f"<style>{_STYLE}</style><h1>{html.escape(title)}</h1>",
        *(f'<p class="finding">{html.escape(finding)}</p>' for finding in findings),
        "<p>The width of a bar is its share of the time, including waits. The functions that it calls are below it."
        " Click a bar to zoom in, and the top bar to zoom out.</p>",
    ]
    for heading, stacks in graphs.items():
        if (total := stacks.total()) > 0:
            graph = _render_frame("all samples", stacks, total, total, depth=0)
            parts.append(f"<section><h2>{html.escape(heading)}</h2>{graph}</section>")
    return "\n".join([*parts, f"<script>{_SCRIPT}</script></html>\n"])


def _render_frame(frame: str, stacks: Stacks, caller_samples: int, all_samples: int, depth: int) -> str:
    """Draw a frame and its calls. `stacks` are those that share their first `depth` frames."""
    calls: dict[str, Stacks] = {}
    for stack, count in stacks.items():
        if depth < min(len(stack), MAX_DEPTH):
            calls.setdefault(stack[depth], Counter())[stack] = count
    samples = stacks.total()
    children = "".join(
        _render_frame(name, called, samples, all_samples, depth + 1)
        for name, called in sorted(calls.items(), key=lambda item: -item[1].total())
        if called.total() >= MIN_SHARE * all_samples
    )
    location, _, function = frame.rpartition(" ")
    label = html.escape(f"{function}  {location}" if depth else frame)
    hue = zlib.crc32(frame.partition(":")[0].encode(errors="replace")) % 55  # One file has one color.
    return (
        f'<div class="frame" style="width:{100 * samples / caller_samples:.2f}%">'
        f'<button style="background:hsl({hue} 85% 72%)" title="{label}: {samples / all_samples:.0%}">{label}</button>'
        f'<div class="calls">{children}</div></div>'
    )
