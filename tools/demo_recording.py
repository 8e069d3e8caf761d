"""Run the README's fine-tune, kill its training process, and save parts of the output as the guide's animated picture.

Usage, after `make setup`: .venv/bin/python -m tools.demo_recording
"""

import os
import re
import subprocess
import sys
import tempfile
import textwrap
from html import escape
from pathlib import Path

import psutil

from tools.demo import ROOT

PICTURE = ROOT / "docs/images/demo.svg"
FINETUNE = "deepseekjob finetune HuggingFaceTB/SmolLM2-135M-Instruct deploy/examples/chat.jsonl --name whale"
CHAT = 'echo "What is our cluster called?" | deepseekjob chat whale'
KILL_NOTE = "# The training process is killed with SIGKILL."
KILL_STEP = 15
STEP_LINE = re.compile(r"step (\d+)/\d+")
SHOWN_PREFIXES = ("$ ", "Starting run", KILL_NOTE, "Attempt ", "Resumed ", "Run whale")
GAP = "..."
COLUMNS = 100
CHARACTER_PIXELS = 8.5
LINE_PIXELS = 21
SECONDS_PER_LINE = 0.4
STYLE = """\
text { font: 14px monospace; white-space: pre; animation: hide steps(1) }
@keyframes hide { from { opacity: 0 } }
@media (prefers-reduced-motion) { text { animation: none } }"""


def record_command(command: str, directory: Path) -> list[str]:
    """Return a command and its output. Kill its training process once, at KILL_STEP."""
    lines = [f"$ {command}"]
    environ = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with subprocess.Popen(
        command, shell=True, cwd=directory, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            lines.append(line.rstrip().replace(f"{directory}/", ""))
            step = STEP_LINE.match(line)
            if step and int(step[1]) >= KILL_STEP and KILL_NOTE not in lines:
                descendants = psutil.Process(process.pid).children(recursive=True)
                max(descendants, key=lambda each: each.memory_info().rss).kill()
                lines.append(KILL_NOTE)
    if process.returncode:
        sys.exit(f"`{command}` has failed. Correct the error above.")
    return lines


def select_lines(lines: list[str]) -> list[str]:
    """Return the main events, the first and last step of each attempt, and the answer. GAP replaces the others."""
    kill = lines.index(KILL_NOTE)
    steps = [number for number, line in enumerate(lines) if STEP_LINE.match(line)]
    resumed = next(number for number in steps if number > kill)
    shown = {steps[0], kill - 1, resumed, steps[-1], len(lines) - 1}
    selected = []
    for number, line in enumerate(lines):
        if number in shown or line.startswith(SHOWN_PREFIXES):
            selected.append(line)
        elif selected[-1] != GAP:
            selected.append(GAP)
    return selected


def draw_lines(lines: list[str]) -> str:
    """Return an SVG picture of a terminal in which the lines appear one by one."""
    rows: list[tuple[str, str]] = []
    for line in lines:
        rows += [(part, choose_color(line)) for part in textwrap.wrap(line, COLUMNS, subsequent_indent="  ")]
    size = f'width="{(COLUMNS + 3) * CHARACTER_PIXELS:.0f}" height="{(len(rows) + 1) * LINE_PIXELS}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', f"<style>{STYLE}</style>"]
    parts.append(f'<rect {size} rx="6" fill="#161b22"/>')
    for number, (text, color) in enumerate(rows, 1):
        style = f"fill: {color}; animation-duration: {(number - 1) * SECONDS_PER_LINE:.1f}s"
        parts.append(f'<text x="12" y="{number * LINE_PIXELS + 4}" style="{style}">{escape(text)}</text>')
    return "\n".join([*parts, "</svg>", ""])


def choose_color(line: str) -> str:
    if line.startswith("$ "):
        return "#79c0ff"
    if line.startswith(("Resumed ", "Run whale")):
        return "#56d364"
    if line == GAP:
        return "#6e7681"
    return "#f0b849" if line == KILL_NOTE else "#e6edf3"


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "deploy").symlink_to(ROOT / "deploy")
        lines = [*record_command(FINETUNE, directory), *record_command(CHAT, directory)]
    PICTURE.write_text(draw_lines(select_lines(lines)))


if __name__ == "__main__":
    main()
