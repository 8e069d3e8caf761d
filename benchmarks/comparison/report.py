"""Turns the raw samples and the model into docs/measurements/comparison.md, and into the chart and the summary of the
READMEs."""

import re
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks import save_pauses
from benchmarks.comparison import model
from benchmarks.comparison.chart import render_chart
from benchmarks.comparison.results import Fault, Planning, Rates, Recovery, Results, Sample, SaveRate
from ciuic_operator.planner.checkpoints.requests import GPU_SECONDS_PER_FAILURE
from tests.support import ROOT, benchmark_report

RECORD = ROOT / "docs/measurements/comparison.json"
OURS = "deepseekjob"
WITH_SPARE = "deepseekjob-spare"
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
MODELS: dict[str, Callable[[model.Job, Rates, float], model.Outcome]] = {
    TITLES[OURS]: model.model_deepseekjob,
    TITLES[WITH_SPARE]: partial(model.model_deepseekjob, has_spare=True),
    TITLES[TORCHRUN]: model.model_torchrun,
    BEST_PEER: model.model_best_peer,
}
RECOVERY_TARGETS = {
    (OURS, Fault.CRASH): 0.55,
    (OURS, Fault.DRAIN): 0.75,
    (OURS, Fault.LOST_NODE): 0.9,
    (WITH_SPARE, Fault.LOST_NODE): 0.75,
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


def find_recovery_seconds(results: Results, scheme: str, fault: Fault) -> float | None:
    """Return the median time from the fault to the next step, or None unless the job recovered every time."""
    times = [recovery.total_seconds for recovery in select_recoveries(results, scheme, fault)]
    if not times or None in times:
        return None
    return statistics.median(filter(None, times))


def format_seconds(values: Iterable[float | None], digits: int = 1) -> str | None:
    """Return the median and the range of the known values."""
    known = [value for value in values if value is not None]
    if not known:
        return None
    return f"{statistics.median(known):.{digits}f} s ({min(known):.{digits}f} to {max(known):.{digits}f})"


def render_recovery_targets(results: Results) -> str:
    rows = []
    for (scheme, fault), target in RECOVERY_TARGETS.items():
        ours, theirs = (find_recovery_seconds(results, name, fault) for name in (scheme, TORCHRUN))
        if ours and theirs:
            result = f"{ours / theirs:.2f}: {judge(ours <= target * theirs)}"
        elif ours is None and select_recoveries(results, scheme, fault):
            result = f"did not always recover: {judge(False)}"
        else:
            result = UNKNOWN
        rows.append((TITLES[scheme], fault, f"at most {target}", result))
    return render_table(("Scheme", "Fault", "Target, as a share of torchrun's time to the next step", "Result"), rows)


def render_recoveries(results: Results) -> str:
    rows = []
    for fault in Fault:
        for scheme, title in TITLES.items():
            recoveries = select_recoveries(results, scheme, fault)
            if not recoveries:
                continue
            done = [item for item in recoveries if item.restart_seconds is not None]
            detection = format_seconds(item.detection_seconds for item in recoveries)
            restart = format_seconds(item.restart_seconds for item in done)
            total = format_seconds(item.total_seconds for item in done)
            rows.append((fault, title, f"{len(done)} of {len(recoveries)}", total, detection, restart))
    return render_table(("Fault", "Scheme", "Recovered", "Fault to next step", "Detection", "Restart"), rows)


def render_saves(results: Results) -> str:
    rows = []
    for scheme, title in TITLES.items():
        samples = [sample for sample in select_samples(results, scheme) if sample.checkpoint_bytes]
        if samples:
            size = f"{min(sample.checkpoint_bytes or 0 for sample in samples) / 1e9:.2f} GB"
            own = format_seconds((sample.save_seconds for sample in samples), 2)
            automatic = format_seconds((sample.automatic_save_seconds for sample in samples), 2)
            rows.append((title, size, own, automatic if scheme in (OURS, WITH_SPARE) else "none"))
    return render_table(("Scheme", "Checkpoint", "Pause of the script's save", "Pause of an automatic save"), rows)


def render_measurements(results: Results) -> str:
    if not results.samples:
        return "The comparison is not measured yet."
    runs = dict.fromkeys(f"{item.date} at commit {item.commit}, on {item.machine}" for item in results.samples)
    parts = [f"Measured on {'; '.join(runs)}. Times are medians and ranges of the [raw samples](comparison.json)."]
    if missing := [title for scheme, title in TITLES.items() if not select_samples(results, scheme)]:
        parts.append(f"Not run: {', '.join(missing)}.")
    parts += [f"A job of {TITLES[item.scheme]} is incomplete: {item.error}." for item in results.samples if item.error]
    return "\n\n".join((*parts, render_recovery_targets(results), render_recoveries(results), render_saves(results)))


class Summary(NamedTuple):
    header: tuple[str, ...]
    titles: dict[str, str]
    unknown: str
    failed: str


SUMMARIES = {
    "README.md": Summary(
        ("Time to the next step after a", "crash", "hang", "lost node", "drain"),
        TITLES,
        UNKNOWN,
        "did not always recover",
    ),
    "README.zh-CN.md": Summary(
        ("从故障到下一步的耗时", "崩溃", "卡死", "节点丢失", "节点排空"),
        TITLES | {WITH_SPARE: "DeepSeekJob（有备用 Pod）"},
        "未测量",
        "未能每次恢复",
    ),
}


def render_summary(results: Results, summary: Summary) -> str:
    rows = []
    for scheme, title in summary.titles.items():
        if scheme in (OURS, WITH_SPARE, TORCHRUN) or select_samples(results, scheme):
            cells = []
            for fault in Fault:
                seconds = find_recovery_seconds(results, scheme, fault)
                missing = summary.failed if select_recoveries(results, scheme, fault) else summary.unknown
                cells.append(f"{seconds:.1f} s" if seconds else missing)
            rows.append((title, *cells))
    return render_table(summary.header, rows)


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
            yield Case(job, rate, seconds, {name: function(job, rates, seconds) for name, function in MODELS.items()})


def render_model_targets(cases: Sequence[Case]) -> str:
    rows = []
    for scheme, other in ((TITLES[OURS], TITLES[TORCHRUN]), (TITLES[WITH_SPARE], BEST_PEER)):
        leads = [case.get_lead_points(scheme, other) for case in cases]
        count = sum(lead >= -TOLERANCE_POINTS for lead in leads)
        result = f"{judge(count == len(leads))}: true in {count} of {len(leads)} cases"
        rows.append((scheme, other, f"{min(leads):+.2f} to {max(leads):+.2f}", result))
    return render_table(("Scheme", "Against", "Points of ETTR", f"Target: at most {TOLERANCE_POINTS} below"), rows)


def render_model(rates: Rates) -> str:
    cases = list(list_cases(rates))
    rows = []
    for case in cases:
        saves = model.plan_automatic_saves(case.job, rates, case.failure_seconds)
        interval = f"{saves.interval_seconds / 60:.0f} min" if saves.count else "none"
        cells = (f"{100 * item.ettr:.2f} % ({item.lost_seconds / 60:.0f} min)" for item in case.outcomes.values())
        rows.append((case.job.name, f"{case.failure_seconds / 3600:,.0f} h", *cells, interval))
    table = render_table(("Job", "Time between failures", *MODELS, "Interval of automatic saves"), rows)
    caption = "Each cell has the ETTR, which includes the pauses of all saves, and the mean time lost per failure."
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

- The script saves every {model.OWN_INTERVAL_SECONDS // 60} minutes to a shared volume.
- Each rank loads at {model.LOAD_RATE:g} GB/s.
- The published rate is one failure in {GPU_SECONDS_PER_FAILURE // 3600:,} GPU-hours, as reported for Llama 3.
- A crash is detected in {model.CRASH_DETECTION_SECONDS} s, and a new pod starts in {model.NEW_POD_SECONDS} s.
- DeepSeekJob detects a lost node in {model.OUR_NODE_DETECTION_SECONDS} s, and the others in \
{model.PEER_NODE_DETECTION_SECONDS} s.
- The best peer stages at {model.PEER_STAGING_RATE:g} GB/s per rank, copies between pods at \
{model.PEER_COPY_RATE:g} GB/s, and \
needs {100 * model.PEER_PLANNING_SHARE:.0f} % of the planning time, or ours if that is less.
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
    pages = {name: fill_blocks(name, comparison=render_summary(results, item)) for name, item in SUMMARIES.items()}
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
