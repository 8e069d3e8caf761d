"""Follows a synthetic job with the longest name through the dashboard, at three widths of the window."""

import pytest
from playwright.sync_api import expect

from ciuic_api import records
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob.cluster.kube import JOBS
from tests.dashboard.layout import LONG_NAME, WIDTHS, check_widths
from tests.support.fakes import crowded_cluster
from tests.support.fakes.sample_pod import SamplePod

pytestmark = pytest.mark.suite("pods")

RUNNING = {"state": "Running", "reason": "Training", "attempt": 1, "progress": {"step": 120, "loss": "2.5000"}}
ROWS = "#log > div:not(.boundary)"
IS_VISIBLE = """(mark) => {
  mark.closest("pre").scrollIntoView();
  const { left, top, height } = mark.getClientRects()[0];
  return document.elementFromPoint(left + 2, top + height / 2) === mark;
}"""


@pytest.fixture(params=WIDTHS)
def width(request, page):
    page.set_viewport_size({"width": request.param, "height": 900})
    return request.param


def test_long_name_hides_no_reason(page, url, cluster, screenshots):
    assert len(LONG_NAME) == 50
    crowded_cluster.add_jobs(cluster)
    unbroken = "w" * 50
    for name in (LONG_NAME, unbroken):
        cause = crowded_cluster.IMAGE_ERROR
        problem = {"reason": "ImageUnavailable", "cause": cause}
        crowded_cluster.add_job(cluster, name, {"state": "Pending", "reason": "ImageUnavailable", "problem": problem})
    page.goto(url.removesuffix("jobs/") + "runs/research")
    page.wait_for_selector("#stores")
    expect(page.get_by_role("link", name=LONG_NAME)).to_be_visible()
    check_widths(page, screenshots, "list")
    page.click("#language")
    expect(page.locator("tr", has_text=LONG_NAME).locator(".pill")).to_have_text("无法启动")
    page.click("#language")
    page.get_by_role("link", name=unbroken).click()
    page.wait_for_selector(".banner")
    check_widths(page, screenshots, "blocked")


@pytest.mark.usefixtures("width")
def test_rank_box_follows_back(page, url, cluster):
    crowded_cluster.add_job(cluster, LONG_NAME, RUNNING, command=["python", "train.py"], ranksPerNode=2)
    page.goto(f"{url}research/{LONG_NAME}/logs")
    expect(page.locator("#log")).to_contain_text("step 61100")
    page.fill("#rank", "1")
    page.keyboard.press("Enter")
    expect(page.locator("#log")).to_contain_text("a line of another rank")
    page.go_back()
    expect(page.locator("#log")).to_contain_text("step 61100")
    assert page.input_value("#rank") == "0"


def test_search_result_shows_its_match_and_leads_to_the_lines_around_it(
    page, url, cluster, monkeypatch, width, screenshots
):
    pod = SamplePod(cluster, monkeypatch)
    long_line = f"[rank 0] {'word ' * 5000}needle {'word ' * 5000}"
    pod.print("[rank 0] before", long_line, "[rank 0] after", *["[rank 0] other"] * 100, long_line)
    page.goto(f"{url}research/sweep-1e-4/logs/0?search=needle")
    expect(page.locator("#log mark")).to_have_count(2)
    assert [mark.evaluate(IS_VISIBLE) for mark in page.locator("#log mark").all()] == [True, True]
    page.screenshot(path=screenshots / f"long-search-{width}.png")
    page.get_by_role("link", name="Context").first.click()
    expect(page.locator(".pager")).to_contain_text("Page 2")
    expect(page.locator(f"{ROWS}:has(+ .target), .target + div")).to_have_text(["before", "after"])
    assert page.locator("#log mark").evaluate(IS_VISIBLE)
    page.screenshot(path=screenshots / f"long-context-{width}.png")


def test_open_log_does_not_join_two_jobs_with_one_name(page, url, cluster, monkeypatch, screenshots):
    crowded_cluster.add_job(cluster, LONG_NAME, RUNNING)
    pod = SamplePod(cluster, monkeypatch)
    pod.print("[rank 0] first job")
    page.goto(f"{url}research/{LONG_NAME}/logs")
    expect(page.locator("#log")).to_contain_text("first job")
    pod.output.clear()
    cluster.objects[f"{JOBS}/namespaces/research/deepseekjobs/{LONG_NAME}"]["metadata"]["uid"] = "another"
    pod.print("[rank 0] second job")
    expect(page.locator(ROWS)).to_have_text(["second job"])
    check_widths(page, screenshots, "reused-log")


def test_comparison_outlives_a_job(page, url, cluster, tmp_path, screenshots):
    commands = [("bash", "-c", f"# Don't resume.\npython train.py --lr {rate}\n") for rate in (1, 2)]
    for name, command in zip((LONG_NAME, "short"), commands, strict=True):
        crowded_cluster.add_job(cluster, name, RUNNING, command=list(command))
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(tmp_path)))
    archive = RunArchive(store, f"runs/research/{LONG_NAME}")
    facts = {"command": commands[0], "spec": {"command": commands[0]}, "attempt": 1}
    archive.put_summary(RunSummary(namespace="research", name=LONG_NAME, uid=LONG_NAME, created=1, updated=2, **facts))
    archive.extend_history(LONG_NAME, records.History((records.Sample(1, attempt=1, step=1, loss=0.25),)))
    for name in (LONG_NAME, "short"):
        page.get_by_label(f"Select {name}").check()
    page.get_by_role("button", name="Compare (2)").click()
    expect(page.locator("[data-label='--lr']")).to_have_text(["1", "2"])

    del cluster.objects[f"{JOBS}/namespaces/research/deepseekjobs/{LONG_NAME}"]
    page.reload()
    expect(page.locator("[data-label='Last value']").first).to_have_text("0.25")
    expect(page.locator("[data-label='--lr']")).to_have_text(["1", "2"])
    check_widths(page, screenshots, "compare")
    page.go_back()
    expect(page.locator("input:checked")).to_have_count(1)
    expect(page.locator("#compare")).to_have_text("Compare (1)")
    page.get_by_role("button", name="Clear the selection").click()
    expect(page.locator("#compare")).to_be_disabled()
