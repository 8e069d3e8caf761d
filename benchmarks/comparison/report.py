"""Turns the raw samples into the results in docs/comparison.md and the chart of the READMEs.

A measured loss is detection, restart and repeated work. A calculated loss keeps the measured detection and restart, and
replaces the repeated work with its expected value, half the time between two saves.
"""

import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from benchmarks.comparison.chart import Bar, render_chart
from benchmarks.comparison.results import Fault, Recovery, Results, Sample
from tests.support import ROOT

RECORD = ROOT / "docs/comparison.json"
OURS = "deepseekjob"
PEERS = {
    "torchrun": "torchrun",
    "dlrover": "DLRover",
    "nvrx": "NVRx",
    "jobset": "JobSet",
    "kubeflow-trainer": "Kubeflow Trainer",
}
LLAMAFACTORY = {
    "llamafactory-deepseekjob": "**DeepSeekJob**, LLaMA-Factory",
    "llamafactory-torchrun": "torchrun, LLaMA-Factory",
}
TITLES = {OURS: "**DeepSeekJob**", **PEERS, **LLAMAFACTORY}
LONG_INTERVAL_SECONDS = 600.0
SECONDS_BETWEEN_FAILURES = 3 * 3600.0
RESTART_TARGET, TOTAL_TARGET, OVERHEAD_BUDGET = 5, 10, 0.02
UNKNOWN = "not measured"
GENERATED = re.compile(r"(?<=<!-- comparison -->\n).*?(?=<!-- /comparison -->)", re.DOTALL)


@dataclass(frozen=True)
class Loss:
    seconds: float
    is_lower_bound: bool = False
    """Whether the benchmark stopped waiting for a recovery."""

    def __str__(self) -> str:
        return f"{'> ' if self.is_lower_bound else ''}{self.seconds:.1f} s"


def average(losses: Sequence[Loss | None]) -> Loss | None:
    known = [loss for loss in losses if loss is not None]
    if not known or len(known) < len(losses):
        return None
    return Loss(statistics.mean(loss.seconds for loss in known), any(loss.is_lower_bound for loss in known))


def find_median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None


def get_downtime(recovery: Recovery) -> Loss:
    if recovery.detection_seconds is None or recovery.restart_seconds is None:
        return Loss(recovery.waited_seconds, is_lower_bound=True)
    return Loss(recovery.detection_seconds + recovery.restart_seconds)


def get_repeated_seconds(sample: Sample, recovery: Recovery) -> float:
    return recovery.repeated_steps * (sample.step_seconds or 0.0)


def estimate_repeated_seconds(sample: Sample, recovery: Recovery, interval_seconds: float) -> float:
    """Return the expected repeated work if the script saves every `interval_seconds`.

    It is less than half that interval only if this recovery was seen to continue from a save that the script did not schedule.
    """
    if recovery.from_automatic_save and recovery.fault is Fault.DRAIN and recovery.repeated_steps == 0:
        return 0.0
    if recovery.from_automatic_save and sample.automatic_saves:
        automatic_seconds = statistics.mean(saves.interval_seconds for saves in sample.automatic_saves)
        return max(automatic_seconds / 2, get_repeated_seconds(sample, recovery))
    return interval_seconds / 2


class Row:
    """The samples of one scheme. Several rounds give their mean."""

    def __init__(self, results: Results, scheme: str) -> None:
        self.title = TITLES[scheme]
        self.samples = [sample for sample in results.samples if sample.scheme == scheme]
        saves = [item for sample in self.samples for item in sample.automatic_saves]
        self.automatic_interval_seconds = find_median(save.interval_seconds for save in saves)
        self.automatic_overhead = find_median(
            max(save.overhead_fraction, save.cost_seconds / save.interval_seconds) for save in saves
        )
        self.automatic_cost_seconds = find_median(save.cost_seconds for save in saves)
        self.save_seconds = find_median(sample.save_seconds for sample in self.samples)

    def select(self, fault: Fault) -> list[tuple[Sample, Recovery]]:
        return [(sample, item) for sample in self.samples for item in sample.recoveries if item.fault is fault]

    def get_downtime(self, fault: Fault) -> Loss | None:
        return average([get_downtime(recovery) for _, recovery in self.select(fault)])

    def calculate_loss(self, fault: Fault, interval_seconds: float) -> Loss | None:
        downtime = self.get_downtime(fault)
        if downtime is None:
            return None
        repeated = statistics.mean(estimate_repeated_seconds(*pair, interval_seconds) for pair in self.select(fault))
        return Loss(downtime.seconds + repeated, downtime.is_lower_bound)

    def calculate_mean_loss(self, interval_seconds: float) -> Loss | None:
        return average([self.calculate_loss(fault, interval_seconds) for fault in Fault])

    def calculate_overhead(self, interval_seconds: float) -> float | None:
        """Return the fraction of the time that the script's saves and the automatic ones take."""
        if self.save_seconds is None:
            return None
        return self.save_seconds / interval_seconds + (self.automatic_overhead or 0.0)

    def calculate_loss_with_saves(self, interval_seconds: float) -> Loss | None:
        loss, overhead = self.calculate_mean_loss(interval_seconds), self.calculate_overhead(interval_seconds)
        if loss is None or overhead is None:
            return None
        return Loss(loss.seconds + overhead * SECONDS_BETWEEN_FAILURES, loss.is_lower_bound)


def render_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(UNKNOWN if cell is None else str(cell) for cell in line)} |" for line in lines)


def format_seconds(value: float | None, digits: int = 1) -> str | None:
    return None if value is None else f"{value:.{digits}f} s"


def format_percent(value: float | None) -> str | None:
    return None if value is None else f"{100 * value:.2f} %"


def format_ratio(value: float | None) -> str | None:
    return None if value is None else f"{value:.1f}x"


def render_measurements(rows: Sequence[Row]) -> str:
    lines: list[Sequence[object]] = []
    for fault in Fault:
        for row in rows:
            for sample, recovery in row.select(fault):
                detection = format_seconds(recovery.detection_seconds) or "not detected"
                downtime, repeated = get_downtime(recovery), get_repeated_seconds(sample, recovery)
                if downtime.is_lower_bound:
                    lines.append((fault, row.title, detection, "no recovery", None, downtime))
                    continue
                origin = "a requested save" if recovery.fault is Fault.DRAIN else "an automatic save"
                work = f"{repeated:.1f} s, from {origin}" if recovery.from_automatic_save else f"{repeated:.1f} s"
                restart = format_seconds(recovery.restart_seconds)
                lines.append((fault, row.title, detection, restart, work, Loss(downtime.seconds + repeated)))
    return render_table(("Fault", "Scheme", "Detection", "Restart", "Repeated work", "Total"), lines)


def render_saves(rows: Sequence[Row]) -> str:
    header = ("Scheme", "Step", "Script's interval", "Script's save", "Automatic interval", "Automatic save")
    lines = [
        (
            row.title,
            format_seconds(find_median(item.step_seconds for item in row.samples), 4),
            format_seconds(
                find_median(item.step_seconds and item.step_seconds * item.save_steps for item in row.samples)
            ),
            format_seconds(row.save_seconds, 3),
            format_seconds(row.automatic_interval_seconds) or "none",
            format_seconds(row.automatic_cost_seconds, 3) or "none",
        )
        for row in rows
    ]
    return render_table(header, lines)


def render_calculation(rows: Sequence[tuple[Row, float]]) -> str:
    header = (
        "Scheme",
        *(fault.capitalize() for fault in Fault),
        "Mean",
        "Time spent saving",
        "Mean with 3 hours of saves",
    )
    lines = [
        (
            row.title,
            *(row.calculate_loss(fault, interval) for fault in Fault),
            row.calculate_mean_loss(interval),
            format_percent(row.calculate_overhead(interval)),
            row.calculate_loss_with_saves(interval),
        )
        for row, interval in rows
    ]
    return render_table(header, lines)


def compare(ours: Loss | None, peers: Iterable[Loss | None]) -> float | None:
    """Return how many times the best peer's loss exceeds ours. A peer's lower bound counts as its loss."""
    known = [loss.seconds for loss in peers if loss is not None]
    if ours is None or ours.is_lower_bound or not known:
        return None
    return min(known) / ours.seconds


def judge(ratio: float | None, target: int) -> tuple[str | None, str]:
    if ratio is None:
        return None, f"{target}x"
    return format_ratio(ratio), f"{target}x: {'met' if ratio >= target else '**missed**'}"


class Comparison:
    def __init__(self, results: Results) -> None:
        self.ours, self.peers = Row(results, OURS), [Row(results, scheme) for scheme in PEERS]
        self.rows = [self.ours, *self.peers]
        self.llamafactory = [Row(results, scheme) for scheme in LLAMAFACTORY]

    def compare_restarts(self) -> list[float | None]:
        """Return the ratio of the times from a kill to the next step, for the Trainer script and for LLaMA-Factory."""
        return [
            compare(ours.get_downtime(Fault.CRASH), (peer.get_downtime(Fault.CRASH) for peer in peers))
            for ours, *peers in (self.rows, self.llamafactory)
        ]

    def compare_fault(self, fault: Fault) -> float | None:
        ours, *peers = (row.calculate_loss(fault, LONG_INTERVAL_SECONDS) for row in self.rows)
        return compare(ours, peers)

    def render_targets(self) -> str:
        script, llamafactory = self.compare_restarts()
        lines: list[Sequence[object]] = [
            ("Kill to next step, Trainer script", *judge(script, RESTART_TARGET)),
            ("Kill to next step, LLaMA-Factory", *judge(llamafactory, RESTART_TARGET)),
        ]
        lines += [
            (f"Time lost per {fault} (calculated)", *judge(self.compare_fault(fault), TOTAL_TARGET)) for fault in Fault
        ]
        ours, *peers = (row.calculate_mean_loss(LONG_INTERVAL_SECONDS) for row in self.rows)
        lines.append(("Mean time lost per failure (calculated)", *judge(compare(ours, peers), TOTAL_TARGET)))
        ours, *peers = (row.calculate_loss_with_saves(LONG_INTERVAL_SECONDS) for row in self.rows)
        lines.append(("The same with the cost of 3 hours of saves", format_ratio(compare(ours, peers)), "none"))
        overhead, budget = self.ours.automatic_overhead, f"at most {OVERHEAD_BUDGET:.0%}"
        if overhead is not None:
            budget += ": met" if overhead <= OVERHEAD_BUDGET else ": **missed**"
        lines.append(("Time spent on automatic saves", format_percent(overhead), budget))
        return render_table(("DeepSeekJob against the best peer", "Result", "Target"), lines)


def render_results(results: Results) -> str:
    if not results.samples:
        return "The comparison is not measured yet."
    comparison = Comparison(results)
    rows, interval = comparison.rows, comparison.ours.automatic_interval_seconds
    runs = dict.fromkeys(f"{item.date} at commit {item.commit}, on {item.machine}" for item in results.samples)
    parts = [
        f"Measured on {'; '.join(runs)}. The [raw samples](comparison.json) have the details.",
        *(
            f"The measurement of {TITLES[item.scheme]} is incomplete: {item.error}."
            for item in results.samples
            if item.error
        ),
        "### Targets",
        "The calculated rows assume a script that saves every 10 minutes.",
        comparison.render_targets(),
        "### Measured",
        "Each line is one injected fault.",
        render_measurements([*rows, *comparison.llamafactory]),
        render_saves(rows),
        "### Calculated: the script saves every 10 minutes",
        render_calculation([(row, LONG_INTERVAL_SECONDS) for row in rows]),
    ]
    if interval is not None:
        parts += [
            "### Calculated: the peers' script saves as often as DeepSeekJob",
            f"The script saves every {interval:.1f} s under the peers, and every 10 minutes under DeepSeekJob.",
            render_calculation(
                [(comparison.ours, LONG_INTERVAL_SECONDS), *((row, interval) for row in comparison.peers)]
            ),
        ]
    return "\n\n".join(parts)


HEADLINES = {
    "README.md": "From a kill to the next step, the best peer takes {} as long for this script and {} for LLaMA-Factory.",
    "README.zh-CN.md": "从进程被杀到完成下一步，最佳对比方案的耗时在该脚本上是 DeepSeekJob 的 {}，在 LLaMA-Factory 上是 {}。",
}


def render_losses(comparison: Comparison) -> str:
    """Return the chart of the calculated losses. It leaves out what was not measured."""
    interval = comparison.ours.automatic_interval_seconds or LONG_INTERVAL_SECONDS
    panels: dict[str, list[Bar]] = {}
    for fault in Fault:
        for row in comparison.rows:
            loss, frequent = row.calculate_loss(fault, LONG_INTERVAL_SECONDS), row.calculate_loss(fault, interval)
            if loss is not None and frequent is not None:
                peer_seconds = None if row is comparison.ours else frequent.seconds
                bar = Bar(row.title.strip("*"), loss.seconds, str(loss), peer_seconds)
                panels.setdefault(fault.capitalize(), []).append(bar)
    legend = ("The script saves every 10 minutes", f"The script is changed to save every {interval:.0f} s")
    return render_chart(panels, legend)


def render_pages(results: Results) -> dict[str, str]:
    """Return the new text of each page and of the chart, by its path in the repository."""
    comparison = Comparison(results)
    ratios = [format_ratio(ratio) or f"({UNKNOWN})" for ratio in comparison.compare_restarts()]
    parts = {name: text.format(*ratios) for name, text in HEADLINES.items()}
    parts["docs/comparison.md"] = render_results(results)
    pages = {name: GENERATED.sub(f"\n{part}\n\n", (ROOT / name).read_text()) for name, part in parts.items()}
    if any(row.get_downtime(fault) for row in comparison.rows for fault in Fault):
        pages["docs/images/comparison.svg"] = render_losses(comparison)
    return pages


def read_results() -> Results:
    return Results.model_validate_json(RECORD.read_text())


def write(results: Results) -> None:
    RECORD.write_text(results.model_dump_json(indent=1) + "\n")
    for name, text in render_pages(results).items():
        (ROOT / name).write_text(text)


if __name__ == "__main__":
    write(read_results())
