"""Tests the log view and the failure page in Chromium with synthetic jobs."""

import pytest
from playwright.sync_api import Page, expect

pytestmark = pytest.mark.suite("pods")

DELETED = "runs/research/research~sweep-1e-3"


def test_complete_log_has_all_attempts(page: Page, url: str) -> None:
    for route in (f"{url}research/sweep-1e-4/logs", url.removesuffix("jobs/") + f"{DELETED}/logs"):
        page.goto(route)
        if DELETED not in route:
            page.get_by_role("link", name="Complete log").click()
        expect(page.locator(".boundary")).to_contain_text(["Attempt 1", "Attempt 2"])
        page.get_by_role("link", name="Last", exact=True).click()
        expect(page.locator("pre.log")).to_contain_text("attempt 2 step 1499")
