"""Turns the recorded runs into the tables of docs/measurements/comparison.md, and into the chart."""

import re

from benchmarks import save_pauses
from benchmarks.comparison import model
from benchmarks.comparison.chart import render_chart
from benchmarks.comparison.costs import (
    DAY_SECONDS,
    HOUR_SECONDS,
    Costs,
    compute_costs,
    count_repeated_steps,
    describe_break_even,
)
from benchmarks.comparison.results import FULL, Fault, Results, Schedule
from benchmarks.comparison.rows import PAIRS
from benchmarks.fault_matrix.report import render_table
from tests.support import ROOT, benchmark_report

RECORD = ROOT / "docs/measurements/comparison.json"
MAX_OVERHEAD = 0.01
HEADER = (
    "One run each",
    "Cost without faults",
    *(fault.capitalize() for fault in Fault),
    "Goodput, a fault per hour",
    "A fault per day",
)
CHART_DESCRIPTION = "Steps over time. Each fault is a level line, and repeated steps are a drop."


def format_percent(fraction: float) -> str:
    return f"{100 * fraction:.1f} %"


def judge(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


def list_cells(costs: Costs) -> list[str]:
    return [
        format_percent(costs.overhead),
        *(f"{costs.fault_seconds[fault]:.0f} s" for fault in Fault),
        format_percent(costs.compute_goodput(HOUR_SECONDS)),
        format_percent(costs.compute_goodput(DAY_SECONDS)),
    ]


def render_costs(results: Results, schedule: Schedule) -> str:
    """Return the main table, with the rows that have been measured."""
    lines = [
        [row.title, *list_cells(costs)]
        for pair in PAIRS
        for row in (pair.ours, pair.peer)
        if (costs := compute_costs(results, pair, row, schedule))
    ]
    return render_table(HEADER, lines)


def render_targets(results: Results, schedule: Schedule) -> str:
    lines = []
    for pair in PAIRS:
        ours = compute_costs(results, pair, pair.ours, schedule)
        peer = compute_costs(results, pair, pair.peer, schedule)
        if ours is None or peer is None:
            continue
        overhead = f"{100 * ours.overhead:.2f} %: {judge(ours.overhead <= MAX_OVERHEAD)}"
        totals = f"{ours.total_seconds:.0f} s and {peer.total_seconds:.0f} s"
        verdict = judge(ours.total_seconds < peer.total_seconds)
        lost_faults = [fault for fault in Fault if ours.fault_seconds[fault] > peer.fault_seconds[fault]]
        losses = ["without faults"] * (ours.overhead > peer.overhead) + lost_faults
        lines.append(
            (pair.name, overhead, f"{totals}: {verdict}", describe_break_even(ours, peer), ", ".join(losses) or "none")
        )
    header = (
        "Pair",
        f"Our cost without faults (target: {100 * MAX_OVERHEAD:.0f} %)",
        "Our time with faults and the peer's (target: lower)",
        "With these settings, our goodput is higher",
        "Where we lose",
    )
    return render_table(header, lines)


def render_repeated_steps(results: Results, schedule: Schedule) -> str:
    lines = []
    for pair in PAIRS:
        for row in (pair.ours, pair.peer):
            if run := results.find_run(row.name, has_faults=True):
                counts = count_repeated_steps(run, schedule)
                lines.append([row.title, *(str(counts[fault]) for fault in Fault)])
    return render_table(("Repeated steps", *(fault.capitalize() for fault in Fault)), lines)


def list_unmeasured_rows(results: Results, schedule: Schedule) -> list[str]:
    titles = []
    for pair in PAIRS:
        titles += [row.title for row in (pair.ours, pair.peer) if not compute_costs(results, pair, row, schedule)]
    return titles


def render_measurements(results: Results, schedule: Schedule) -> str:
    origins = dict.fromkeys(f"{run.date} at commit {run.commit}, on {run.machine}" for run in results.runs)
    missing = list_unmeasured_rows(results, schedule)
    parts = []
    if len(missing) < 2 * len(PAIRS):
        parts += [render_costs(results, schedule), render_targets(results, schedule)]
        parts.append(render_repeated_steps(results, schedule))
        parts.append(f"![{CHART_DESCRIPTION}](../images/comparison.svg)")
        parts.append(f"Measured on {'; '.join(origins)}. [comparison.json](comparison.json) has every step.")
    if missing:
        parts.append(f"Not measured: {'; '.join(missing)}.")
    return "\n\n".join(parts)


def read_rates() -> model.Rates:
    """Return the recorded speeds of a sharded save and of a copy to a peer."""
    _, ordinary_seconds, _, pooled_seconds, _ = benchmark_report.read_rows("The pause of an automatic save")[-1]
    megabytes_per_second = benchmark_report.read_rows("Shard transfers: peer")[0][1]
    return model.Rates(
        ordinary_save=save_pauses.SIZE_GB / float(ordinary_seconds),
        copy_to_memory=save_pauses.SIZE_GB / float(pooled_seconds),
        copy_to_peer=float(megabytes_per_second) / 1000,
    )


def render_estimate(rates: model.Rates) -> str:
    estimates = (model.estimate_deepseekjob, model.estimate_blocking_peer, model.estimate_asynchronous_peer)
    lines = []
    for job in model.JOBS:
        goodputs = [format_percent(estimate(job, rates, DAY_SECONDS)) for estimate in estimates]
        lines.append((f"{job.name} on {job.gpus:,} GPUs", f"{job.rank_gb} GB", f"{job.restart_seconds} s", *goodputs))
    header = ("Job", "State per rank", "Restart", "DeepSeekJob", "Blocking saves", "Asynchronous saves")
    return render_table(header, lines)


def fill_blocks(name: str, **blocks: str) -> str:
    """Return the text of a page with new contents between the comments that mark each block."""
    text = (ROOT / name).read_text()
    for block, content in blocks.items():
        before, _, after = re.split(f"<!-- /?{block} -->", text)
        text = f"{before}<!-- {block} -->\n\n{content}\n\n<!-- /{block} -->{after}"
    return text


def render_pages(results: Results) -> dict[str, str]:
    """Return the new text of each page and of the chart, by its path in the repository."""
    page = "docs/measurements/comparison.md"
    return {
        page: fill_blocks(page, comparison=render_measurements(results, FULL), estimate=render_estimate(read_rates())),
        "docs/images/comparison.svg": render_chart(results, FULL),
    }


def read_results() -> Results:
    return Results.model_validate_json(RECORD.read_text())


def write(results: Results) -> None:
    runs = ",\n".join(run.model_dump_json() for run in results.runs)
    RECORD.write_text(f'{{"runs": [\n{runs}\n]}}\n')
    for name, text in render_pages(results).items():
        (ROOT / name).write_text(text)


if __name__ == "__main__":
    write(read_results())
