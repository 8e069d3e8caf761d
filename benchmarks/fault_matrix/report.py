"""Rendering of docs/measurements/failures.md from recorded fault injections."""

import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.fault_matrix.cases import CASES, RANK, Case
from benchmarks.fault_matrix.outages import OUTAGES, Outage

ALL: tuple[Case | Outage, ...] = (*CASES, *OUTAGES)
RUNNING_SECONDS = 10.0
"""The target time from the restart decision until the ranks are running."""
NEXT_STEP_SECONDS = {"Memory": 3.0, "Store": 5.0}
"""The target median time from a killed rank to the next step, by restore tier."""
MIN_TIMED_INJECTIONS = 10
"""The times of a fault with fewer injections are not published."""
Record = dict[str, dict[str, Any]]
"""Maps each fault class to its injections and their commit, code hash, date and machine."""


@dataclass(frozen=True)
class Injection:
    """The outcome of one injected fault. All durations are in seconds."""

    failure: str
    reason: str
    target: int | None
    """The affected rank or slot, or None if no single one is at fault."""
    blamed: int | None = None
    """The rank or slot that the operator identified."""
    detected: float = 0.0
    """The time until the operator decided to restart or reported a condition."""
    running: float = 0.0
    """The time from the decision until the new ranks completed the rendezvous and the restore."""
    next_step: float = 0.0
    """The time from the fault to the next completed step."""
    lost_steps: int = 0
    tier: str = ""
    replaced: int = 0
    """The number of replaced pods."""
    wrong: int = 0
    """The number of unnecessary restarts and replacements of healthy pods."""


def render_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def list_results(record: Record) -> Iterator[tuple[Case | Outage, list[Injection]]]:
    """Yield each fault that has been injected, and its injections."""
    for case in ALL:
        if results := record.get(case.name):
            yield case, [Injection(**injection) for injection in results["injections"]]


def list_timed_results(record: Record) -> Iterator[tuple[Case, list[Injection]]]:
    """Yield each fault that causes a restart and has enough injections for its times."""
    for case, samples in list_results(record):
        if isinstance(case, Case) and is_restarted(case) and len(samples) >= MIN_TIMED_INJECTIONS:
            yield case, samples


def render_times(record: Record) -> str:
    rows = []
    for case, samples in list_timed_results(record):
        detection = format_times([injection.detected for injection in samples])
        restart = format_times([injection.running for injection in samples])
        next_step = format_times([injection.next_step for injection in samples])
        rows.append((f"`{case.name}`", len(samples), detection, restart, next_step))
    return render_table(("fault", "n", "detection", "restart", "next step"), rows)


def render_targets(record: Record) -> str:
    """Return a table of the faults that meet or miss their targets, for the benchmark's output."""
    rows = [(f"`{case.name}`", judge_times(case, samples)) for case, samples in list_timed_results(record)]
    return render_table(("fault", "targets"), rows)


def render_outcomes(record: Record) -> str:
    rows = []
    for case, samples in list_results(record):
        attribution = ""
        if samples[0].target is not None:
            attribution = f"{sum(injection.blamed == injection.target for injection in samples)} of {len(samples)}"
        cells = (
            f"`{case.name}`: {case.description}",
            len(samples),
            attribution,
            ", ".join(sorted({injection.reason for injection in samples} - {""})),
            action(case, samples),
            ", ".join(sorted({injection.tier.lower() for injection in samples})),
            max(injection.lost_steps for injection in samples),
            sum(injection.wrong for injection in samples),
        )
        rows.append(cells)
    header = ("fault", "n", "correct attribution", "reason", "action", "restored from", "max lost steps")
    return render_table((*header, "wrong actions"), rows)


def is_restarted(case: Case | Outage) -> bool:
    """Return whether the fault is expected to cause a restart."""
    return isinstance(case, Case) and case.warning is None


def action(case: Case | Outage, samples: list[Injection]) -> str:
    if is_restarted(case):
        return ", ".join(
            sorted({"pod replaced" if injection.replaced else "ranks restarted in their pods" for injection in samples})
        )
    prefix = "reported, " if any(injection.reason for injection in samples) else ""
    return prefix + ("restarted" if any(injection.wrong for injection in samples) else "nothing restarted")


def judge_times(case: Case, samples: list[Injection]) -> str:
    """Describe the missed targets, or return "met" if there are none."""
    missed = []
    if p95([injection.detected for injection in samples]) > case.detection_target_seconds:
        missed.append(f"detection within {case.detection_target_seconds:g} s")
    if p95([injection.running for injection in samples]) > RUNNING_SECONDS and not case.waits:
        missed.append(f"restart within {RUNNING_SECONDS:g} s")
    for tier, seconds in NEXT_STEP_SECONDS.items() if case.kills else ():
        took = [injection.next_step for injection in samples if injection.tier == tier]
        if took and statistics.median(took) > seconds:
            missed.append(f"next step within {seconds:g} s from {tier.lower()}")
    return f"missed: {', '.join(missed)}" if missed else "met"


def format_times(samples: list[float]) -> str:
    return f"{statistics.median(samples):.2f} / {p95(samples):.2f}"


def p95(samples: list[float]) -> float:
    return sorted(samples)[math.ceil(0.95 * len(samples)) - 1]


def render_origins(record: Record) -> str:
    """Return a table that says at which commit and on which machine each fault was measured."""
    faults: dict[tuple[str, str, str], list[str]] = {}
    for name, results in record.items():
        faults.setdefault((results["commit"], results["date"], results["machine"]), []).append(f"`{name}`")
    most = max(faults.values(), key=len)
    rows = [(", ".join(names), *origin) for origin, names in faults.items() if names is not most]
    rows += [("all others" if rows else "all", *origin) for origin, names in faults.items() if names is most]
    return render_table(("faults", "commit", "date", "machine"), rows)


def report(record: Record) -> str:
    return f"""# Fault injection results

`make bench NAME=failures` injects each fault into a running job of the built-in trainer. `CLASSES` selects faults, and
`INJECTIONS` sets their number. One machine without a GPU runs the cluster, S3 and all ranks.
[failures.json](failures.json) has one line per injection. For a script, see the [comparison](comparison.md).

## Recovery times

Times are shown only for faults with at least {MIN_TIMED_INJECTIONS} injections. Each cell has the p50 and the p95 \
in seconds.
With fewer than 20 injections, the p95 is the slowest one.

- **Detection** is the time from the injection until the operator decides to restart.
- **Restart** is the time from that decision until the new ranks have completed the rendezvous and loaded their shards.
- **Next step** is the time from the injection to the next completed step.

{render_times(record)}

A hang takes longer to detect in a script, or during data loading unless `watchdog.timeouts.dataSeconds` is set. See the
[hang limits](../scripts/heartbeats.md#hang-limits).
A single-pod job has no peer to detect a lost node, so it waits about 6 minutes for Kubernetes.

## Outcomes

A **wrong action** is an unnecessary restart or the replacement of a healthy pod. All injections are counted.

{render_outcomes(record)}

## Method

The tiny model trains on two pods with ZeRO-3 over Gloo, with a snapshot every 2 steps and an S3 checkpoint every 10.
Its namespace has restricted Pod Security, a quota that the job fills, and a sidecar that ignores SIGTERM.
Phase timeouts are learned, with a minimum of 30 s. Hangs are injected into three-pod jobs, two jobs at a time.

- Faults hit rank {RANK}, its pod, or the node of one pod. Rank faults are injected at the start of a step's \
computation.
- Outages last 30 s, and stalled watches 90 s. An outage with an expected warning lasts until it is reported, which
  takes about a minute.
- For `gpu`, the rank is killed as soon as the fault is reported. The job uses a fake NVML library and a fake trainer.
- `gpu-access`, `fabric-manager` and `nccl-network` run real PyTorch with CUDA and NCCL calls on
  [simulated GPUs](../design/tools-and-tests.md#simulated-gpus).

{render_origins(record)}
"""
