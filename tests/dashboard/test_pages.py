"""Tests every page of the dashboard in Chromium with synthetic jobs, and saves screenshots of them."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.fakes.sample_cluster import MARKUP, STRAGGLER, SUSPECT, SampleCluster

pytestmark = pytest.mark.suite("pods")

DELETED = "runs/research/research~sweep-1e-3"
COMPARED = f"jobs/research/sweep-1e-4,jobs/research/sweep-3e-4,{DELETED},jobs/research/gone"
PAGES = {
    "list": ("jobs/research", "table"),
    "job": ("jobs/research/moe-236b", "canvas"),
    "job-stalled": ("jobs/research/moe-236b-ablation", ".cell.outlier"),
    "job-failed": ("jobs/research/sft-chat", ".cell.suspect"),
    "job-pending": ("jobs/research/long-context", ".banner.bad"),
    "job-script": ("jobs/research/reward-model", "canvas"),
    "failure": ("jobs/research/moe-236b/failures/3", ".stack.suspect"),
    "failure-fatal": ("jobs/research/sft-chat/failures/3", ".alarm"),
    "failure-empty": ("jobs/research/moe-236b/failures/1", ".empty strong:not(:has-text('…'))"),
    "logs": ("jobs/research/moe-236b/logs", "#log"),
    "preflight": ("jobs/research/moe-236b/preflight", "table"),
    "empty": ("jobs/empty", ".empty .command"),
    "forbidden": ("jobs/private", "[role=alert]"),
    "not-found": ("jobs/research/missing", "[role=alert]"),
    "compare": (
        f"compare?runs={COMPARED}&scale=log&smoothing=0.9",
        "canvas",
    ),
    "deleted-list": ("runs/research", "text=sweep-1e-3"),
    "deleted-without-store": ("runs/empty", "text=--store"),
    "deleted-job": (f"{DELETED}?scale=log&smoothing=0.8", "canvas"),
    "deleted-log": (f"{DELETED}/logs/0?page=2", ".pager"),
}
"""The route of each page, and an element that shows that it has loaded."""
FIND_LOW_CONTRAST = """() => {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  const paint = (color) => {
    canvas.fillStyle = color;
    canvas.fillRect(0, 0, 1, 1);
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data]
      .map((byte) => ((byte / 255 + 0.055) / 1.055) ** 2.4);
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  const paintBackground = (element) => {
    if (element.parentElement) paintBackground(element.parentElement);
    return paint(getComputedStyle(element).backgroundColor);
  };
  const selector = ".pill, .banner strong, .banner p, .choices > *, .action, mark";
  return [...document.querySelectorAll(selector)].filter((element) => {
    const ratio = paintBackground(element) / paint(getComputedStyle(element).color);
    return Math.max(ratio, 1 / ratio) < 4.5;
  }).map((element) => element.textContent);
}"""
"""Returns the labels on colored backgrounds that are below the contrast ratio of WCAG 2 AA."""


def test_every_page_renders_in_both_themes_and_languages(page: Page, url: str, screenshots: Path) -> None:
    for name, (route, selector) in PAGES.items():
        page.goto(url.removesuffix("jobs/") + route)
        page.reload()
        page.wait_for_selector(selector)
        for variant, switch in (
            ("en-light", "theme"),
            ("en-dark", "language"),
            ("zh-dark", "theme"),
            ("zh-light", "language"),
        ):
            text = page.inner_text("body")
            assert not [word for word in ("undefined", "NaN", "[object", "null", "false") if word in text], name
            assert page.evaluate(FIND_LOW_CONTRAST) == [], f"{name}-{variant}"
            page.screenshot(path=screenshots / f"{name}-{variant}.png", full_page=True)
            page.dispatch_event(f"#{switch}", "click")


def test_markup_is_shown_as_text(page: Page, url: str) -> None:
    for route, selector in (
        ("research", ".cause"),
        ("research/sft-chat", ".banner"),
        ("research/sft-chat/failures/3", ".frames"),
        ("research/sft-chat/logs", "#log"),
    ):
        page.goto(url + route)
        expect(page.locator(selector, has_text=MARKUP)).to_be_visible()
        assert page.locator("main img, main script").count() == 0
    assert page.evaluate("window.attacked") is None


def test_keyboard_reaches_a_rank_and_its_log(page: Page, url: str) -> None:
    page.keyboard.press("/")
    page.keyboard.type("moe-236b running")
    expect(page.locator("tbody tr")).to_have_count(1)
    page.keyboard.press("Tab")  # This is the row's checkbox.
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#rank-details strong")).to_have_text(f"Rank {STRAGGLER}")
    page.focus("#chart-loss")
    page.keyboard.press("ArrowLeft")
    expect(page.locator("#readout-loss")).to_contain_text("step 61,")
    page.focus("[role=listbox]")
    with page.expect_response("**/history"):  # An update must not take the focus.
        page.keyboard.press("ArrowRight")
    page.keyboard.press("ArrowRight")
    page.keyboard.press("Enter")
    expect(page.locator("#rank")).to_have_value(str(STRAGGLER + 2))


def test_chart_controls_and_a_narrow_window(page: Page, url: str, screenshots: Path) -> None:
    page.goto(f"{url}research/moe-236b")
    whole_run = page.get_by_role("button", name="Whole run")
    plot = page.locator("#chart-loss .u-over")
    plot.hover(position={"x": 250, "y": 50})
    page.mouse.down()
    plot.hover(position={"x": 300, "y": 50})
    plot.hover(position={"x": 550, "y": 50})
    page.mouse.up()
    expect(whole_run).to_have_attribute("aria-pressed", "false")
    page.get_by_label("Color by").select_option("gpu_temperature_celsius")
    expect(page.locator(f"#rank-{STRAGGLER}")).to_have_attribute("title", f"Rank {STRAGGLER}: 89 °C")
    page.screenshot(path=screenshots / "job-zoomed.png")
    page.get_by_role("button", name="Step", exact=True).click()
    expect(whole_run).to_have_attribute("aria-pressed", "true")
    page.set_viewport_size({"width": 420, "height": 900})
    page.screenshot(path=screenshots / "job-narrow.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") == 420


def test_selected_runs_are_overlaid_and_the_address_keeps_the_view(page: Page, url: str) -> None:
    page.get_by_label("Select sweep-1e-4").check()
    page.get_by_role("link", name="Show deleted jobs").click()
    page.get_by_label("Select sweep-1e-3").check()
    page.get_by_role("button", name="Compare (2)").click()
    expect(page.locator("[data-label='--lr']")).to_have_text(["1e-4", "1e-3"])
    page.get_by_label("Metric").select_option(label="accuracy")
    page.get_by_label("Log scale").check()
    page.get_by_label("Smoothing").fill("0.6")
    page.get_by_role("button", name="Elapsed time").click()
    page.reload()
    expect(page.get_by_label("Log scale")).to_be_checked()
    expect(page.get_by_label("Smoothing")).to_have_value("0.6")
    expect(page.get_by_role("button", name="Elapsed time")).to_have_attribute("aria-pressed", "true")
    page.get_by_role("img", name="accuracy").locator(".u-over").hover()
    expect(page.locator(".reading")).to_have_text([re.compile(r"0\.\d+")] * 2)
    smoothed = page.evaluate("import('/static/charts.js').then(({ smooth }) => smooth([3, null, 6], 0.5))")
    assert smoothed == [3, None, 5]


def test_stopped_operator_is_not_shown_as_live(page: Page, url: str, cluster: SampleCluster) -> None:
    expect(page.locator(".live")).to_have_text("Live")
    cluster.lease["spec"]["holderIdentity"] = ""
    page.goto(f"{url}research/moe-236b")
    expect(page.locator(".live")).to_have_text("Not updating")
    expect(page.get_by_role("alert").first).to_contain_text("failures are not recovered")


def test_outage_keeps_the_data_and_a_wrong_token_hides_it(
    page: Page, url: str, cluster: SampleCluster, screenshots: Path
) -> None:
    page.goto(f"{url}research/moe-236b/failures/3")
    expect(page.locator("#suspect")).to_have_text(f"Rank {SUSPECT}")
    cluster.outage.append(True)
    expect(page.get_by_role("alert")).to_contain_text("API server is not responding")
    expect(page.locator("#suspect")).to_be_visible()
    page.screenshot(path=screenshots / "outage.png")
    cluster.outage.clear()
    expect(page.get_by_role("alert")).to_have_count(0)
    page.evaluate("localStorage.setItem('token', 'old')")
    expect(page.get_by_role("alert")).to_contain_text("This link has expired")
    expect(page.locator("#suspect")).to_have_count(0)
    page.screenshot(path=screenshots / "expired.png")
