"""The planned learning rate as an image file: PNG for chats and documents, SVG where it should stay sharp. Pure.

Used by `kubectl deepseek lr --draw` and for docs/learning-rate.svg.
"""

import io
from collections.abc import Iterator
from html import escape
from typing import NamedTuple

from PIL import Image, ImageDraw, ImageFont

from .lr_series import Plan

WIDTH, HEIGHT = 720, 360
COLOURS = ("#0e7490", "#a21caf", "#a16207", "#15803d")
GRID, BLACK = "#dddddd", "#000000"
PNG_SCALE = 2
"""Pixels for each unit of the drawing: sharp on the screens that people have."""
PNG_ANCHORS = {"start": "ls", "middle": "ms", "end": "rs"}


class Line(NamedTuple):
    points: tuple[tuple[float, float], ...]
    colour: str
    width: float = 1.0


class Label(NamedTuple):
    x: float
    y: float
    """Of its base line."""
    text: str
    anchor: str = "start"
    colour: str = BLACK
    size: int = 12


def svg(plan: Plan) -> str:
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>',
    ]
    for mark in _marks(plan):
        match mark:
            case Line():
                points = " ".join(f"{x:.1f},{y:.1f}" for x, y in mark.points)
                parts.append(
                    f'<polyline points="{points}" fill="none" stroke="{mark.colour}" stroke-width="{mark.width}"/>'
                )
            case Label():
                place = f'x="{mark.x:.1f}" y="{mark.y:.1f}" text-anchor="{mark.anchor}" font-size="{mark.size}"'
                parts.append(f'<text {place} fill="{mark.colour}">{escape(mark.text)}</text>')
    return "\n".join((*parts, "</svg>\n"))


def png(plan: Plan) -> bytes:
    image = Image.new("RGB", (WIDTH * PNG_SCALE, HEIGHT * PNG_SCALE), "white")
    draw = ImageDraw.Draw(image)
    for mark in _marks(plan):
        match mark:
            case Line():
                points = [(x * PNG_SCALE, y * PNG_SCALE) for x, y in mark.points]
                draw.line(points, fill=mark.colour, width=round(mark.width * PNG_SCALE), joint="curve")
            case Label():
                place = (mark.x * PNG_SCALE, mark.y * PNG_SCALE)
                font = ImageFont.load_default(mark.size * PNG_SCALE)
                draw.text(place, mark.text, fill=mark.colour, font=font, anchor=PNG_ANCHORS[mark.anchor])
    file = io.BytesIO()
    image.save(file, "PNG")
    return file.getvalue()


def _marks(plan: Plan) -> Iterator[Line | Label]:
    left, right, above, below = 70, 40, 40, 40 + 18 * len(plan.series)
    top, last = plan.top, max(2, plan.steps[-1])

    def x(step: int) -> float:
        return left + (step - 1) / (last - 1) * (WIDTH - left - right)

    def y(value: float) -> float:
        return above + (1 - value / top) * (HEIGHT - above - below)

    yield Label(left, 24, plan.title, size=14)
    for part in (0.0, 0.25, 0.5, 0.75, 1.0):
        value, step = top * part, 1 + round(part * (last - 1))
        yield Line(((left, y(value)), (WIDTH - right, y(value))), GRID)
        yield Label(left - 6, y(value) + 4, f"{value:.2e}", "end")
        yield Label(x(step), HEIGHT - below + 18, f"{step:,}", "middle")
    for number, series in enumerate(plan.series):
        colour = COLOURS[number % len(COLOURS)]
        yield Line(
            tuple((x(step), y(value)) for step, value in zip(plan.steps, series.values, strict=True)), colour, 1.5
        )
        yield Label(left, HEIGHT - below + 40 + 18 * number, series.label, colour=colour)
