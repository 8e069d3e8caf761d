"""Checks that a page fits a phone, a small laptop and a desktop, whatever the length of a job's name."""

import re
from pathlib import Path

from playwright.sync_api import Page

LONG_NAME = "qwen25-7b-instruct-lora-rank16-lr3e4-seed1234-try2"
WIDTHS = (390, 1024, 1280)
FIND_OVERFLOW = """() => [...document.querySelectorAll("html, .runs .scroll, .banner, .card, .top")]
  .filter((element) => element.scrollWidth > element.clientWidth + 1)
  .map((element) => `${element.tagName}.${element.className}`)"""


def check_widths(page: Page, screenshots: Path, name: str) -> None:
    """Save the page at each width in both languages. Neither it nor a list on it may need sideways scrolling."""
    size = page.viewport_size
    for language in ("en", "zh"):
        for width in WIDTHS:
            page.set_viewport_size({"width": width, "height": 900})
            page.screenshot(path=screenshots / f"long-{name}-{language}-{width}.png", full_page=True)
            assert page.evaluate(FIND_OVERFLOW) == [], f"{name}-{language}-{width}"
        assert not re.search(r"undefined|\[object|null|false", page.inner_text("body"))
        page.dispatch_event("#language", "click")
    page.set_viewport_size(size)
