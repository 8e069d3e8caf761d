"""Turns the recorded runs into the tables of docs/measurements/comparison.md and into the chart."""

import math
import re

from benchmarks import save_pauses
from benchmarks.comparison import model
from benchmarks.comparison.chart import render_chart
from benchmarks.comparison.costs import DAY_SECONDS, HOUR_SECONDS, Costs, measure_costs
from benchmarks.comparison.results import FULL, Fault, Results, Schedule
from benchmarks.comparison.rows import PAIRS, Row
from benchmarks.fault_matrix.report import render_table
from tests.support import ROOT, benchmark_report

RECORD = ROOT / "docs/measurements/comparison.json"
RATES = {
    "A fault per hour": HOUR_SECONDS,
    "A fault in 6 hours": 6 * HOUR_SECONDS,
    "A fault per day": DAY_SECONDS,
    "No fault": math.inf,
}
CHART_DESCRIPTION = "Steps over time. Each fault is a level line, and repeated steps are a drop."


def format_percent(fraction: float) -> str:
    return f"{100 * fraction:.1f} %"


def format_loss(costs: Costs, fault_interval_seconds: float) -> str:
    loss, error = costs.compute_loss(fault_interval_seconds), costs.compute_error(fault_interval_seconds)
    return f"{100 * loss:.1f} ± {math.ceil(1000 * error) / 10} %" if loss else "0 %"


def measure_rows(results: Results, schedule: Schedule) -> dict[Row, Costs]:
    """Return the costs of the rows that have been measured."""
    rows = [(pair, row) for pair in PAIRS for row in (pair.ours, pair.peer)]
    return {row: costs for pair, row in rows if (costs := measure_costs(results, pair, row, schedule))}


def render_paired_run(rows: dict[Row, Costs]) -> str:
    """Return the table of the costs of steps and saves. Both pairs share them, so each launcher has one line."""
    launchers = {"torchrun in a JobSet" if row.is_bare else "DeepSeekJob": costs for row, costs in rows.items()}
    lines = []
    for title, costs in launchers.items():
        slowdown, automatic = "the reference", "none"
        if costs.automatic_save_seconds is not None:
            slowdown = f"{100 * costs.slowdown:.2f} ± {100 * costs.errors['slowdown']:.2f} %"
            automatic = (
                f"{costs.automatic_save_seconds:.1f} ± {costs.errors['automatic_save_seconds']:.1f} s "
                f"(pause: {costs.pause_seconds:.1f} s, warmup: {costs.warmup_seconds:.1f} s)"
            )
        own = f"{costs.own_save_seconds:.1f} ± {costs.errors['own_save_seconds']:.1f} s"
        lines.append((title, slowdown, own, automatic))
    return render_table(
        ("**Measured** in the paired run", "Slower steps", "The script's save", "An automatic save"), lines
    )


def render_idle_times(rows: dict[Row, Costs]) -> str:
    lines = []
    for row, costs in rows.items():
        idle = [f"{costs.idle_seconds[fault]:.0f} s" if fault in costs.idle_seconds else "not run" for fault in Fault]
        lines.append([row.title, *idle])
    return render_table(("**Measured:** idle time", *(fault.capitalize() for fault in Fault)), lines)


def render_losses(rows: dict[Row, Costs]) -> str:
    lines = [[row.title, *(format_loss(costs, seconds) for seconds in RATES.values())] for row, costs in rows.items()]
    return render_table(("**Calculated:** time lost in a long run", *RATES), lines)


def render_defeats(rows: dict[Row, Costs]) -> str:
    """Name each fault and each rate at which the peer does better."""
    lines = []
    for pair in PAIRS:
        if pair.ours in rows and pair.peer in rows:
            ours, peer = rows[pair.ours], rows[pair.peer]
            faults = [fault for fault, seconds in ours.idle_seconds.items() if seconds > peer.idle_seconds[fault]]
            rates = [rate for rate, seconds in RATES.items() if ours.compute_loss(seconds) > peer.compute_loss(seconds)]
            lines.append((pair.name, ", ".join(faults) or "none", ", ".join(rates).lower() or "none"))
    return render_table(("Where we lose", "Longer idle time", "More time lost"), lines)


def render_measurements(results: Results, schedule: Schedule) -> str:
    origins = dict.fromkeys(f"{run.date} at commit {run.commit}, on {run.machine}" for run in results.runs)
    rows = measure_rows(results, schedule)
    parts = []
    if rows:
        parts += [render_losses(rows), render_paired_run(rows), render_idle_times(rows), render_defeats(rows)]
        parts.append(f"![{CHART_DESCRIPTION}](../images/comparison.svg)")
        stolen = [run.stolen_share for run in results.runs]
        parts.append(
            f"Measured on {'; '.join(origins)}.\nOther virtual machines took {format_percent(min(stolen))} to "
            f"{format_percent(max(stolen))} of the CPU time of a run. "
            "[comparison.json](comparison.json) has every step."
        )
    if missing := [row.title for pair in PAIRS for row in (pair.ours, pair.peer) if row not in rows]:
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
    """Return the new text of the page and of the chart, by their paths in the repository."""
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
