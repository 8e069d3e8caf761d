"""Tests the list, the deleted jobs and the comparison in Chromium, with 40 jobs."""

import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from playwright.sync_api import Page, expect

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.directory import DirectoryStore
from deepseekjob.cluster.kube import JOBS
from deepseekjob.errors import ClientError
from tests.dashboard.layout import check_widths
from tests.support.fakes import crowded_cluster
from tests.support.fakes.sample_cluster import POD_SECRET, SampleCluster, attach_store, stamp

pytestmark = pytest.mark.suite("pods")

SEEDS = "compare?runs=" + ",".join(f"jobs/research/seed-{seed}" for seed in (1, 2, 3))
ATTENTION = ["long-context", "moe-236b-ablation", "sft-chat", "without-secret", "wrong-image", "high-rate", "moe-236b"]
FIND_CUT_OFF = """() => [...document.querySelectorAll("html, main *")].filter((element) => {
  if (element.closest(".plot") || !element.clientWidth) return false;
  const isClipped = getComputedStyle(element).overflowY === "hidden" && element.scrollHeight > element.clientHeight + 1;
  return isClipped || element.scrollWidth > element.clientWidth + 1;
}).map((element) => `${element.tagName}.${element.className}`)"""


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SampleCluster:
    cluster = SampleCluster()
    attach_store(cluster, tmp_path, monkeypatch)
    crowded_cluster.add_jobs(cluster)
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(tmp_path)))
    crowded_cluster.add_reused_name(store, cluster.now)
    return cluster


@pytest.fixture
def root(url: str) -> str:
    return url.removesuffix("jobs/")


def test_jobs_that_need_a_person_come_first_and_counts_filter(page: Page, root: str) -> None:
    names = page.locator(".name")
    expect(names).to_have_count(40)
    assert names.all_inner_texts()[: len(ATTENTION)] == ATTENTION
    page.get_by_role("button", name="Needs attention 7").click()
    expect(names).to_have_text(ATTENTION)
    page.get_by_role("button", name="Waiting 1").click()
    expect(names).to_have_text(["a-queued"])
    expect(page.get_by_role("button", name="Suspended 13")).to_be_visible()
    page.get_by_role("button", name="Waiting 1").click()
    expect(names).to_have_count(40)
    page.get_by_role("link", name="wrong-image").click()
    expect(page.locator(".banner.bad")).to_be_visible()
    expect(page.locator(".heading")).not_to_contain_text("Started")


def test_filter_matches_the_screen_in_both_languages(page: Page, root: str) -> None:
    for text, expected in (("diverged", ["high-rate"]), ("Stalled", ["moe-236b-ablation"]), ("seed-11", [])):
        page.fill("#filter", text)
        expect(page.locator(".name")).to_have_text(expected)
    page.click("#language")
    for text, expected in (("运行中 sweep", ["sweep-1e-4", "sweep-3e-4"]), ("镜像拉取", ["wrong-image"])):
        page.fill("#filter", text)
        expect(page.locator(".name")).to_have_text(expected)


def test_comparison_has_only_the_differences_and_back_keeps_the_list(page: Page, root: str) -> None:
    page.get_by_role("button", name="Healthy").click()
    page.fill("#filter", "seed-")
    for seed in (1, 2, 3):
        page.get_by_label(f"Select seed-{seed}").check()
    with page.expect_response("**/differences*") as response:
        page.get_by_role("button", name="Compare (3)").click()
    assert POD_SECRET not in response.value.text()
    expect(page.locator("th:nth-child(n + 5)")).to_have_text(["--seed", "--max-token-length", "WARMUP", "DATABASE"])
    cells = page.locator("tr:nth-child(2) td:nth-child(n + 5)")
    expect(cells).to_have_text(["2", "1024", "200", "differs (value B)"])
    expect(page.locator("[data-label='Step']")).to_have_text(["120"] * 3)
    page.go_back()
    expect(page.locator("#filter")).to_have_value("seed-")
    expect(page.get_by_role("button", name="Healthy")).to_have_attribute("aria-pressed", "true")
    expect(page.locator("input:checked")).to_have_count(3)


def test_namesakes_get_different_labels(page: Page, root: str, cluster: SampleCluster) -> None:
    crowded_cluster.add_job(cluster, "seed-1", {}, namespace="empty")
    page.goto(f"{root}compare?runs=jobs/research/seed-1,jobs/empty/seed-1")
    expect(page.locator(".compared .name")).to_have_text(["research/seed-1", "empty/seed-1"])


def test_deleted_jobs_with_one_name_are_listed_and_compared(page: Page, root: str) -> None:
    page.goto(f"{root}jobs/*?filter=again")
    page.get_by_role("link", name="research", exact=True).click()
    expect(page.locator("#stores")).to_contain_text("Read from pvc://shared/runs.")
    expect(page.locator(".name")).to_have_text(["again"] * 3)
    expect(page.locator("[data-label='Step']")).to_have_text(["~3", "~2", "~1"])
    page.get_by_label("Select again").first.check()
    page.get_by_label("Select again").last.check()
    page.get_by_role("button", name="Compare (2)").click()
    expect(page.locator("[data-label='--seed']")).to_have_text(["3", "1"])
    expect(page.locator("[data-label='Step']")).to_have_text(["~3", "~1"])
    assert len(set(page.locator(".compared .name").all_inner_texts())) == 2


def test_job_that_is_deleted_while_open_leads_to_its_run(page: Page, root: str, cluster: SampleCluster) -> None:
    page.get_by_role("link", name="sweep-1e-4").click()
    expect(page.locator(".stats")).to_be_visible()
    del cluster.objects[f"{JOBS}/namespaces/research/deepseekjobs/sweep-1e-4"]
    page.get_by_role("link", name="among the deleted jobs").click()
    page.locator(".name[href^='#/runs/']").click()
    expect(page.locator(".banner").first).to_contain_text("pvc://shared/runs/research/sweep-1e-4")


def test_polling_does_not_retry_a_store(page: Page, root: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic_cli.dashboard.runs.open_run_store", Mock(side_effect=ClientError("it is unreachable")))
    reads = []
    page.on("request", lambda sent: reads.append(sent.url) if "/api/runs/" in sent.url else None)
    page.get_by_role("link", name="Show deleted jobs").click()
    expect(page.get_by_text("it is unreachable")).to_be_visible()
    with page.expect_response("**/api/operator"):
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    assert len(reads) == 1


def test_address_without_a_token_has_not_expired(page: Page, root: str) -> None:
    page.evaluate("localStorage.removeItem('token')")
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("This address lacks the token")


def test_nothing_is_cut_off_on_a_phone(page: Page, root: str, screenshots: Path) -> None:
    for name, route, selector in (
        ("list", "runs/research", "#stores"),
        ("compare", f"{SEEDS},jobs/research/sweep-1e-4,runs/research/research~again~~again-1", ".compared"),
        ("blocked", "jobs/research/wrong-image", ".banner"),
    ):
        page.goto(root + route)
        page.wait_for_selector(selector)
        for language in ("en", "zh"):
            for width in (1400, 390):
                page.set_viewport_size({"width": width, "height": 900})
                page.screenshot(path=screenshots / f"crowded-{name}-{language}-{width}.png", full_page=True)
            assert page.evaluate(FIND_CUT_OFF) == [], f"{name}-{language}"
            assert not re.search(r"undefined|\[object|null|false", page.inner_text("body"))
            page.click("#language")


def test_focus_stays_with_its_job_when_the_list_changes(page: Page, root: str, cluster: SampleCluster) -> None:
    page.get_by_role("link", name="seed-2").focus()
    warning = {"reason": "Diverged", "since": stamp(cluster.now), "cause": "The loss is NaN."}
    crowded_cluster.add_job(cluster, "a-new", {"state": "Complete", "reason": "Completed", "warnings": [warning]})
    expect(page.get_by_role("button", name="Needs attention 8")).to_be_visible()
    expect(page.get_by_role("link", name="seed-2")).to_be_focused()


def test_job_links_to_the_jobs_that_it_waits_for_and_keeps_the_lines_of_its_command(
    page: Page, root: str, cluster: SampleCluster, screenshots: Path
) -> None:
    outcomes = {"seed-1": "Pending", "seed-2": "Succeeded", "seed-3": "Pending"}
    earlier = [
        {"name": name, "uid": name, "createdAt": stamp(cluster.now), "address": "s3://a/b/", "outcome": outcome}
        for name, outcome in outcomes.items()
    ]
    script = 'set -e\npython merge.py --name "all seeds"\npython evaluate.py\npython report.py'
    status = {"state": "Pending", "reason": "WaitingForJob", "message": "Waiting.", "earlierJobs": earlier}
    crowded_cluster.add_job(cluster, "merge", status, command=["bash", "-c", script, "it's"])
    page.goto(f"{root}jobs/research/merge")
    expect(page.locator("#awaited a")).to_have_text(["seed-1", "seed-3"])
    command = page.locator(".facts code").first
    assert shlex.split(command.inner_text()) == ["bash", "-c", script, "it's"]
    assert command.evaluate("(element) => element.scrollHeight <= element.clientHeight")
    check_widths(page, screenshots, "awaited")
    page.get_by_role("link", name="seed-3").click()
    expect(page.locator("h1")).to_have_text("seed-3")
