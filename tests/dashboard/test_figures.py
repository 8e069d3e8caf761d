"""Tests the figures of a job's page in Chromium, on recorded data."""

import re

import pytest
from playwright.sync_api import expect

from ciuic_api import records
from ciuic_api.wire.messages import GpuUsage
from tests.support.fakes.sample_cluster import stamp

pytestmark = pytest.mark.suite("pods")

STRAGGLER = 77


def add_script(cluster, name, progress, losses, nodes=1, **status):
    """Add a running script with one sample for each loss. None stands for a loss that is not finite."""
    running = {"state": "Running", "reason": "Training", "attempt": 1, "startTime": stamp(cluster.now - 600)}
    cluster._add_job(name, nodes, running | {"progress": progress} | status, custom_script=True)
    start = cluster.now - len(losses)
    samples = tuple(
        records.Sample(start + step, attempt=1, step=step, loss=loss, nonfinite=loss is None)
        for step, loss in enumerate(losses, 1)
    )
    cluster._add_record(name, records.RecordKind.HISTORY, records.History(samples))
    return samples


def add_ranks(cluster, name, rows):
    pods = tuple(
        records.PodRow(slot, f"{name}-{slot}", f"gpu-{slot:03d}", 0, tuple(rows[8 * slot :][:8]))
        for slot in range(len(rows) // 8)
    )
    cluster._add_record(name, records.RecordKind.RANKS, records.RankTable(cluster.now, 1, pods))


def find_tile(page, label):
    return page.locator(".stat", has=page.locator("dt", has_text=re.compile(f"^{label}$")))


def check_layouts(page, screenshots, name):
    """Check that the page fits a phone and a desktop in both languages, and save a screenshot of each."""
    for language in ("en", "zh"):
        for width in (390, 1400):
            page.set_viewport_size({"width": width, "height": 900})
            page.wait_for_function("width => document.documentElement.scrollWidth === width", arg=width)
            page.screenshot(path=screenshots / f"figures-{name}-{language}-{width}.png", full_page=True)
        page.dispatch_event("#language", "click")


def test_logged_step_and_loss_are_approximate_and_nothing_contradicts_them(page, url, cluster, screenshots):
    progress = {"step": 71, "loss": "0.0141", "fromLog": ["Step", "Loss"]}
    add_script(cluster, "printer", progress, [1 / step for step in range(1, 72)])
    add_ranks(cluster, "printer", [records.RankRow(rank, "init", 0) for rank in range(8)])
    page.goto(f"{url}research/printer")
    expect(find_tile(page, "Step").locator("dd > div")).to_have_text(["~71", "Read from the log"])
    expect(find_tile(page, "Loss").locator("dd > div")).to_have_text(["~0.0141", "Read from the log"])
    expect(page.locator("#readout-loss")).to_have_text("0.01408")
    expect(page.locator(".grid .cell.healthy")).to_have_count(8)
    expect(page.locator("#rank-details dt")).to_have_text(["Pod"])
    expect(page.locator(".card", has_text="Lost time")).to_contain_text("Steps in the log do not count")
    check_layouts(page, screenshots, "logged")


@pytest.mark.parametrize(
    ("status", "sample", "readout"), [("1.03e-06", 1.03e-6, "1.03e-6"), ("nan", None, "nan"), ("inf", None, "inf")]
)
def test_tile_and_chart_show_the_same_loss(page, url, cluster, status, sample, readout):
    add_script(cluster, "fit", {"step": 4, "loss": status}, [0.5, 0.01, 2e-5, sample])
    page.goto(f"{url}research/fit")
    expect(find_tile(page, "Loss").locator(".value")).to_have_text(status)
    expect(page.locator("#readout-loss")).to_have_text(readout)


def test_ended_stall_stays_listed_and_lost_after_a_kill(page, url, cluster, screenshots):
    keys = ("step", "elapsedMilliseconds", "productiveMilliseconds")
    marks = [dict(zip(keys, mark, strict=True)) for mark in ((0, 0, 0), (1, 2000, 0), (101, 145_000, 100_000))]
    goodput = {"since": stamp(cluster.now - 145), "marks": marks, "stalledMilliseconds": 28_000}
    kill = {"attempt": 1, "reason": "RankKilled", "cause": "Rank 1 was killed.", "at": stamp(cluster.now - 50)}
    kill |= {"step": 60, "lostSteps": 10, "stages": {"kill": 1000, "firstStep": 4000}, "recoveredSeconds": 5}
    progress = {"step": 101, "lostSteps": 10, "ettr": "0.689", "goodput": goodput}
    add_script(cluster, "paused", progress, [0.5, 0.4], attempt=2, failureHistory=[kill], restarts={"total": 1})
    stall = records.EarlierStall(cluster.now - 90, "No rank has made progress for 16 s.")
    incident = records.Incident(1, cluster.now - 50, kill, True, earlier_stalls=(stall,))
    cluster._add_record("paused", records.RecordKind.FAILURES, records.Failures((incident,)))
    page.goto(f"{url}research/paused")
    expect(page.locator(".incidents .clamp")).to_have_text([kill["cause"], stall.cause])
    expect(page.locator(".breakdown li", has_text="Stalls").locator(".figure")).to_have_text("28s")
    check_layouts(page, screenshots, "stall")
    page.get_by_role("link", name="RankKilled").click()
    expect(find_tile(page, "Lost steps").locator(".value")).to_have_text("10")
    expect(find_tile(page, "Resumed from").locator(".value")).to_have_text("step 50")


def test_failure_of_a_script_without_counted_steps_is_not_at_step_0(page, url, cluster):
    kill = {"attempt": 1, "reason": "RankKilled", "cause": "Rank 0 was killed.", "at": stamp(cluster.now), "step": 0}
    progress = {"step": 299, "fromLog": ["Step", "Loss"]}
    add_script(cluster, "printer", progress, [0.5] * 299, attempt=2, failureHistory=[kill], restarts={"total": 1})
    incident = records.Incident(1, cluster.now, kill, True)
    cluster._add_record("printer", records.RecordKind.FAILURES, records.Failures((incident,)))
    page.goto(f"{url}research/printer")
    page.get_by_role("link", name="RankKilled").click()
    expect(find_tile(page, "Lost steps")).to_be_visible()
    expect(find_tile(page, "Lost steps")).not_to_contain_text("after step")


def test_curve_continues_across_steps_without_a_loss(page, url, cluster, screenshots):
    add_script(cluster, "sparse", {"step": 41, "loss": "0.0250"}, [])
    samples = tuple(
        records.Sample(cluster.now - 50 + step, attempt=1, step=step, loss=None if step % 2 else 1 / step)
        for step in range(1, 42)
    )
    cluster._add_record("sparse", records.RecordKind.HISTORY, records.History(samples))
    page.goto(f"{url}research/sparse")
    expect(page.locator("#readout-loss")).to_have_text("0.025")
    page.screenshot(path=screenshots / "figures-sparse.png")


@pytest.fixture
def gpu_job(cluster):
    """Add a job of 16 pods with 8 GPUs each, of which one is hot and slow, and return its route."""
    progress = {"step": 300, "totalSteps": 1000, "loss": "1.03e-06"}
    samples = add_script(cluster, "wide", progress, [1.03e-6 * (300 / step) ** 2 for step in range(1, 301)], nodes=16)
    summaries = {"mean_busy_percent": 96.0, "min_busy_percent": 61.0, "max_used_bytes": 70.0 * 2**30}
    summaries |= {"max_temperature_celsius": 89.0, "total_power_watts": 76_800.0}
    gpus = tuple(records.GpuSample(sample.time, attempt=1, summaries=summaries) for sample in samples[9::10])
    cluster._add_record("wide", records.RecordKind.HISTORY, records.History(samples, gpus))
    rows = []
    for rank in range(128):
        seconds, celsius = (1.6, 89) if rank == STRAGGLER else (0.8, 64)
        gpu = GpuUsage(busy_percent=96, used_bytes=70 * 2**30, temperature_celsius=celsius)
        rows.append(records.RankRow(rank, "step", 300, compute_seconds=seconds, gpu=gpu))
    add_ranks(cluster, "wide", rows)
    return "research/wide"


def test_gpu_curves_show_the_recorded_readings(page, url, gpu_job):
    page.goto(url + gpu_job)
    readouts = {"gpuBusy": "96", "gpuMemory": "70.0 GiB", "gpuTemperature": "89", "gpuPower": "76.8K"}
    for axis in ("Time", "Step"):
        page.get_by_role("button", name=axis, exact=True).click()
        for chart, readout in readouts.items():
            expect(page.locator(f"#chart-{chart} canvas")).to_be_visible()
            expect(page.locator(f"#readout-{chart}")).to_have_text(readout)
    page.locator("#chart-gpuBusy .u-over").hover()
    expect(page.locator("#readout-gpuBusy")).to_have_text("96 · Lowest 61")


def test_grid_of_128_ranks_points_to_the_straggler(page, url, gpu_job, screenshots):
    page.goto(url + gpu_job)
    expect(page.locator(".grid .pod")).to_have_count(16)
    expect(page.locator(".grid .cell.healthy")).to_have_count(127)
    expect(page.locator(".grid .cell.slow")).to_have_id(f"rank-{STRAGGLER}")
    expect(page.locator("#rank-details")).to_contain_text("1,600 ms, 2.00")
    page.set_viewport_size({"width": 390, "height": 900})
    assert page.locator(".problem .grow").evaluate("line => line.scrollWidth <= line.clientWidth")
    check_layouts(page, screenshots, "gpus")
    page.locator("#rank-127").click()
    expect(page.locator("#rank-details")).to_contain_text("wide-15 · gpu-015")
    expect(page.locator("#rank-details")).to_contain_text("96% · 70.0 GiB · 64 °C")
