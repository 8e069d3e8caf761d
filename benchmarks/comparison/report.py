"""Turns the raw samples and the model into docs/measurements/comparison.md and its chart."""

import re
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks import save_pauses
from benchmarks.comparison import model
from benchmarks.comparison.chart import render_chart
from benchmarks.comparison.results import Fault, Planning, Rates, Recovery, Results, Sample, SaveRate
from benchmarks.comparison.workloads import OFFSETS
from ciuic_operator.planner.checkpoints.requests import GPU_SECONDS_PER_FAILURE
from tests.support import ROOT, benchmark_report

RECORD = ROOT / "docs/measurements/comparison.json"
OURS = "deepseekjob"
WITH_SPARE = "deepseekjob-spare"
OUR_SCHEMES = (OURS, WITH_SPARE)
TORCHRUN = "torchrun"
TITLES = {
    OURS: "DeepSeekJob",
    WITH_SPARE: "DeepSeekJob with a spare",
    TORCHRUN: "torchrun",
    "nvrx": "NVRx",
    "dlrover": "DLRover",
    "jobset": "JobSet",
    "kubeflow-trainer": "Kubeflow Trainer",
}
BEST_PEER = "Best peer (changed code, a spare)"
MODELS: dict[str, model.Model] = {
    TITLES[OURS]: model.model_deepseekjob,
    TITLES[WITH_SPARE]: partial(model.model_deepseekjob, has_spare=True),
    TITLES[TORCHRUN]: model.model_torchrun,
    BEST_PEER: model.model_best_peer,
}
TOLERANCE_POINTS = 0.1
UNKNOWN = "not measured"


def render_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(UNKNOWN if cell is None else str(cell) for cell in line)} |" for line in lines)


def judge(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


# Measurements


def select_samples(results: Results, scheme: str) -> list[Sample]:
    return [sample for sample in results.samples if sample.scheme == scheme]


def select_recoveries(results: Results, scheme: str, fault: Fault) -> list[Recovery]:
    return [item for sample in select_samples(results, scheme) for item in sample.recoveries if item.fault is fault]


class Loss(NamedTuple):
    """The means of one scheme after one kind of fault."""

    restart_seconds: float
    repeated_seconds: float
    repeated_steps: float

    @property
    def seconds(self) -> float:
        return self.restart_seconds + self.repeated_seconds


def find_loss(results: Results, scheme: str, fault: Fault) -> Loss | None:
    """Return the mean loss, or None unless the job has recovered at every offset. Fewer would not be comparable."""
    recoveries = select_recoveries(results, scheme, fault)
    if len(recoveries) < len(OFFSETS) or any(item.lost_seconds is None for item in recoveries):
        return None
    return Loss(
        statistics.mean(item.restart_seconds or 0 for item in recoveries),
        statistics.mean(item.repeated_seconds or 0 for item in recoveries),
        statistics.mean(item.repeated_steps for item in recoveries),
    )


def has_failed(results: Results, scheme: str, fault: Fault) -> bool:
    return any(item.lost_seconds is None for item in select_recoveries(results, scheme, fault))


def format_seconds(values: Iterable[float | None], digits: int = 1) -> str | None:
    """Return the mean and the range of the known values."""
    known = [value for value in values if value is not None]
    if not known:
        return None
    return f"{statistics.mean(known):.{digits}f} s ({min(known):.{digits}f} to {max(known):.{digits}f})"


def render_recovery_targets(results: Results) -> str:
    """Compare DeepSeekJob with the best peer for each fault. No peer has a spare, so neither has it."""
    rows: list[Sequence[object]] = []
    for fault in Fault:
        ours = find_loss(results, OURS, fault)
        peers = {}
        for scheme, title in TITLES.items():
            if scheme not in OUR_SCHEMES and (loss := find_loss(results, scheme, fault)):
                peers[title] = loss.seconds
        if has_failed(results, OURS, fault):
            rows.append((fault, "did not always recover", None, judge(False)))
        elif ours is None or not peers:
            rows.append((fault, None, None, None))
        else:
            best = min(peers, key=peers.__getitem__)
            is_met = ours.seconds <= peers[best]
            rows.append((fault, f"{ours.seconds:.1f} s", f"{peers[best]:.1f} s ({best})", judge(is_met)))
    return render_table(("Fault", "DeepSeekJob", "Lowest of the others", "Target: the lowest loss"), rows)


def render_recoveries(results: Results) -> str:
    rows = []
    for fault in Fault:
        for scheme, title in TITLES.items():
            recoveries = select_recoveries(results, scheme, fault)
            if not recoveries:
                continue
            done = [item for item in recoveries if item.lost_seconds is not None]
            done.sort(key=lambda item: item.offset_steps)
            loss = format_seconds(item.lost_seconds for item in done)
            restart = format_seconds(item.restart_seconds for item in done)
            repetition = format_seconds(item.repeated_seconds for item in done)
            steps = ", ".join(f"{item.repeated_steps} of {item.offset_steps}" for item in done)
            rows.append((fault, title, f"{len(done)} of {len(recoveries)}", loss, restart, repetition, steps))
    header = ("Fault", "Scheme", "Recovered", "Loss", "Restart", "Repetition", "Repeated steps since the script's save")
    return render_table(header, rows)


def render_saves(results: Results) -> str:
    rows = []
    for scheme, title in TITLES.items():
        samples = [sample for sample in select_samples(results, scheme) if sample.checkpoint_bytes]
        if samples:
            size = f"{min(sample.checkpoint_bytes or 0 for sample in samples) / 1e9:.2f} GB"
            own = format_seconds((sample.save_seconds for sample in samples), 2)
            automatic = format_seconds((sample.automatic_save_seconds for sample in samples), 2)
            step = format_seconds((sample.step_seconds for sample in samples), 3)
            rows.append((title, size, step, own, automatic if scheme in OUR_SCHEMES else "none"))
    header = ("Scheme", "Checkpoint", "Step", "Pause of the script's first save", "Pause of an automatic save")
    return render_table(header, rows)


def render_measurements(results: Results) -> str:
    if not results.samples:
        return "The comparison is not measured yet."
    runs = dict.fromkeys(f"{item.date} at commit {item.commit}, on {item.machine}" for item in results.samples)
    parts = [f"Measured on {'; '.join(runs)}. Times are means and ranges of the [raw samples](comparison.json)."]
    if missing := [title for scheme, title in TITLES.items() if not select_samples(results, scheme)]:
        parts.append(f"Not run: {', '.join(missing)}.")
    parts += [f"A job of {TITLES[item.scheme]} is incomplete: {item.error}." for item in results.samples if item.error]
    return "\n\n".join((*parts, render_recovery_targets(results), render_recoveries(results), render_saves(results)))


# The model


class Case(NamedTuple):
    job: model.Job
    rate: str
    failure_seconds: float
    outcomes: dict[str, model.Outcome]

    def get_lead_points(self, scheme: str, other: str) -> float:
        return 100 * (self.outcomes[scheme].ettr - self.outcomes[other].ettr)


def list_cases(rates: Rates) -> Iterator[Case]:
    for job in model.JOBS:
        intervals = {
            "Published failure rate": job.published_failure_seconds,
            "A failure per day": 24 * 3600,
            "A failure per 3 hours": 3 * 3600,
        }
        for rate, seconds in intervals.items():
            outcomes = {name: model.find_best_outcome(each, job, rates, seconds) for name, each in MODELS.items()}
            yield Case(job, rate, seconds, outcomes)


def render_model_targets(cases: Sequence[Case]) -> str:
    rows = []
    for scheme, other in ((TITLES[OURS], TITLES[TORCHRUN]), (TITLES[WITH_SPARE], BEST_PEER)):
        leads = [case.get_lead_points(scheme, other) for case in cases]
        count = sum(lead >= -TOLERANCE_POINTS for lead in leads)
        result = f"{judge(count == len(leads))}: true in {count} of {len(leads)} cases"
        rows.append((scheme, other, f"{min(leads):+.2f} to {max(leads):+.2f}", result))
    return render_table(("Scheme", "Against", "Points of ETTR", f"Target: at most {TOLERANCE_POINTS} below"), rows)


def format_interval(seconds: float) -> str:
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"


def render_model(rates: Rates) -> str:
    cases = list(list_cases(rates))
    rows = []
    for case in cases:
        cells = []
        for item in case.outcomes.values():
            interval = format_interval(item.own_interval_seconds)
            cells.append(f"{100 * item.ettr:.2f} % ({item.lost_seconds / 60:.0f} min; {interval})")
        rows.append((case.job.name, f"{case.failure_seconds / 3600:,.0f} h", *cells))
    table = render_table(("Job", "Time between failures", *MODELS), rows)
    caption = (
        "Each cell has the ETTR, which includes the pauses of all saves, the mean time lost per failure, and the best"
        " interval for the script's own saves."
    )
    return "\n\n".join((render_model_targets(cases), caption, table))


def render_inputs(rates: Rates) -> str:
    def format_rates(job: model.Job) -> str:
        rate = rates.saves[job.file_format]
        return f"{rate.ordinary:.2f}; {rate.pooled:.2f} GB/s"

    def format_planning(job: model.Job) -> str:
        return f"{job.get_planning_seconds(rates):.1f}; {job.get_periodic_planning_seconds(rates):.1f} s"

    lines: dict[tuple[str, str], Callable[[model.Job], object]] = {
        ("Framework", "chosen"): lambda job: job.framework,
        ("Pods x GPUs", "chosen"): lambda job: f"{job.pods} x {job.ranks_per_pod}",
        ("State per pod", "scaled"): lambda job: f"{job.pod_gb:.0f} GB",
        ("Weights that the script's save also gathers", "scaled"): lambda job: f"{job.gathered_gb} GB",
        ("A rank's ordinary save; its pooled save", "measured"): format_rates,
        ("Copy between two pods", "measured"): lambda _: f"{rates.peer:.2f} GB/s",
        ("Loaded from the files of other pods", "assumed"): lambda job: f"{job.foreign_gb} GB",
        ("Planning of the script's save; of a periodic one", "70B measured, others assumed"): format_planning,
        ("Imports", "assumed"): lambda job: f"{job.import_seconds} s",
        ("NCCL, model setup and the first step", "assumed"): lambda job: f"{job.setup_seconds} s",
        ("Pause of the script's save", "calculated"): lambda job: f"{job.get_own_pause_seconds(rates):.1f} s",
        ("Pause of an automatic save", "calculated"): lambda job: f"{job.get_pooled_pause_seconds(rates):.1f} s",
    }
    rows = [(*labels, *map(describe, model.JOBS)) for labels, describe in lines.items()]
    assumptions = f"""These values are assumed too:

- The script saves to a shared volume, at least every {format_interval(max(model.OWN_INTERVALS_SECONDS))}.
- Each rank loads at {model.LOAD_RATE:g} GB/s.
- The published rate is one failure in {GPU_SECONDS_PER_FAILURE // 3600:,} GPU-hours, as reported for Llama 3.
- A crash is detected in {model.CRASH_DETECTION_SECONDS} s, and a new pod starts in {model.NEW_POD_SECONDS} s.
- DeepSeekJob detects a lost node in {model.OUR_NODE_DETECTION_SECONDS} s, and the others in \
{model.PEER_NODE_DETECTION_SECONDS} s.
- The best peer saves and copies at our rates, and needs {100 * model.PEER_PLANNING_SHARE:.0f} % of the planning time, \
or ours if that is less.
- Reusing a plan saves Megatron the same share of that time as was measured for the 70B job."""
    return f"{render_table(('Input', 'Source', *(job.name for job in model.JOBS)), rows)}\n\n{assumptions}"


def render_ettr_chart(rates: Rates) -> str:
    panels: dict[str, dict[str, dict[str, float]]] = {}
    for case in list_cases(rates):
        panel = panels.setdefault(f"{case.job.name} on {case.job.gpus:,} GPUs", {})
        panel[case.rate] = {name: 100 * outcome.ettr for name, outcome in case.outcomes.items()}
    return render_chart(panels)


def read_rates() -> Rates:
    """Return the results that the benchmarks `save-pauses`, `save-planning` and `transfers` have recorded."""
    saves = {}
    for name, ordinary, _, pooled, _ in benchmark_report.read_rows("The pause of an automatic save"):
        size = save_pauses.SIZE_GB
        saves[name.strip("`")] = SaveRate(ordinary=size / float(ordinary), pooled=size / float(pooled))
    megabytes_per_second = benchmark_report.read_rows("Shard transfers: peer")[0][1]
    common, reused, local = (float(row[1]) for row in benchmark_report.read_rows("The planning of a sharded save"))
    planning = Planning(common_seconds=common, reused_seconds=reused, rank_local_seconds=local)
    return Rates(saves=saves, planning=planning, peer=float(megabytes_per_second) / 1000)


# Pages


def fill_blocks(name: str, **blocks: str) -> str:
    """Return the text of a page with new contents between the comments that mark each block."""
    text = (ROOT / name).read_text()
    for block, content in blocks.items():
        before, _, after = re.split(f"<!-- /?{block} -->", text)
        text = f"{before}<!-- {block} -->\n\n{content}\n\n<!-- /{block} -->{after}"
    return text


def render_pages(results: Results) -> dict[str, str]:
    """Return the new text of each page and of the chart, by its path in the repository."""
    pages = {}
    pages["docs/measurements/comparison.md"] = fill_blocks(
        "docs/measurements/comparison.md",
        comparison=render_measurements(results),
        model=render_model(results.rates),
        inputs=render_inputs(results.rates),
    )
    pages["docs/images/comparison.svg"] = render_ettr_chart(results.rates)
    return pages


def read_results() -> Results:
    return Results.model_validate_json(RECORD.read_text())


def write(samples: list[Sample]) -> None:
    results = Results(rates=read_rates(), samples=samples)
    RECORD.write_text(results.model_dump_json(indent=1) + "\n")
    for name, text in render_pages(results).items():
        (ROOT / name).write_text(text)


if __name__ == "__main__":
    write(read_results().samples)
