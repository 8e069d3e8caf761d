"""Run `make demo` and save the job's part of its output as the animated picture in the READMEs.

Usage: python3 -m tools.demo_recording
"""

import re
import subprocess
import sys
import textwrap
from html import escape

from tools.demo import ROOT

PICTURE = ROOT / "docs/images/demo.svg"
COLUMNS = 120
INDENT = " " * 22
"""A continued line begins below the reason."""
CHARACTER_PIXELS = 8
LINE_PIXELS = 19
SECONDS_PER_LINE = 0.4
STYLE = """\
text { font: 13px monospace; white-space: pre; animation: hide steps(1) }
@keyframes hide { from { opacity: 0 } }
@media (prefers-reduced-motion) { text { animation: none } }"""


def select_lines(output: str) -> list[str]:
    """Return the job's changes of state and the summary, which are the last two sections before the closing note."""
    *_, watch, summary, _ = re.split(r"\033\[1m.*\033\[0m", output)
    lines = ["$ make demo"]
    state: list[str] = []
    for line in re.findall(r"^\d\d:\d\d:\d\d .*", watch, re.MULTILINE):
        if line.split()[1:3] != state:
            lines += textwrap.wrap(line, COLUMNS, subsequent_indent=INDENT)
        state = line.split()[1:3]
    return [*lines, *summary.rstrip().splitlines()]


def draw_lines(lines: list[str]) -> str:
    """Return an SVG picture of a terminal in which the lines appear one by one."""
    size = f'width="{(COLUMNS + 3) * CHARACTER_PIXELS}" height="{(len(lines) + 1) * LINE_PIXELS}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', f"<style>{STYLE}</style>"]
    parts.append(f'<rect {size} rx="6" fill="#161b22"/>')
    for number, line in enumerate(lines, 1):
        if not line.startswith(INDENT):
            color = "#f0b849" if " Restarting " in line else "#e6edf3"
        style = f"fill: {color}; animation-duration: {(number - 1) * SECONDS_PER_LINE:.1f}s"
        parts.append(f'<text x="12" y="{number * LINE_PIXELS + 4}" style="{style}">{escape(line)}</text>')
    return "\n".join([*parts, "</svg>", ""])


def main() -> None:
    output = subprocess.check_output([sys.executable, "-m", "tools.demo"], cwd=ROOT, text=True)
    print(output)
    PICTURE.write_text(draw_lines(select_lines(output)))


if __name__ == "__main__":
    main()
