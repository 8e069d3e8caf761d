"""Rendering of docs/measurements/failures.md from recorded fault injections."""

import math
import statistics
from dataclasses import dataclass
from typing import Any

from benchmarks.fault_matrix.cases import CASES, RANK, Case
from benchmarks.fault_matrix.outages import OUTAGES, Outage

ALL: tuple[Case | Outage, ...] = (*CASES, *OUTAGES)
RUNNING_SECONDS = 10.0
"""The target time from the restart decision until the ranks are running."""
NEXT_STEP_SECONDS = {"Memory": 3.0, "Store": 5.0}
"""The target median time from a killed rank to the next step, by restore tier."""
MIN_ATTRIBUTION_RATE = 0.9
"""The minimum fraction of injections that must be attributed to the correct rank."""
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


def table(record: Record) -> str:
    head = (
        "| fault | n | detection, p50 / p95 | correct attribution | reason | action | restart, p50 / p95"
        " | next step, p50 / p95 | restored from | max lost steps | wrong actions | target | commit |"
    )
    rows = [row(case, injections(results), results["commit"]) for case in ALL if (results := record.get(case.name))]
    return "\n".join([head, "|" + " --- |" * 13, *rows])


def injections(results: dict[str, Any]) -> list[Injection]:
    return [Injection(**injection) for injection in results["injections"]]


def row(case: Case | Outage, samples: list[Injection], commit: str) -> str:
    restarts = is_restarted(case)
    right = (
        f"{sum(injection.blamed == injection.target for injection in samples)} of {len(samples)}"
        if samples[0].target is not None
        else ""
    )
    cells = (
        f"`{case.name}`: {case.description}",
        len(samples),
        format_percentiles([injection.detected for injection in samples]) if restarts or case.warning else "",
        right,
        ", ".join(sorted({injection.reason for injection in samples} - {""})),
        action(case, samples),
        format_percentiles([injection.running for injection in samples]) if restarts else "",
        format_percentiles([injection.next_step for injection in samples]) if restarts else "",
        ", ".join(sorted({injection.tier.lower() for injection in samples})),
        max(injection.lost_steps for injection in samples),
        sum(injection.wrong for injection in samples),
        describe_missed_targets(case, samples),
        commit,
    )
    return f"| {' | '.join(str(cell) for cell in cells)} |"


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


def describe_missed_targets(case: Case | Outage, samples: list[Injection]) -> str:
    """Describe the missed targets, or return "met" if there are none."""
    named = sum(injection.blamed == injection.target for injection in samples) / len(samples)
    late = {
        f"correct attribution in {MIN_ATTRIBUTION_RATE:.0%}": named < MIN_ATTRIBUTION_RATE,
        "no wrong action": any(injection.wrong for injection in samples),
    }
    if isinstance(case, Case) and case.warning is None:
        seen = p95([injection.detected for injection in samples])
        running = p95([injection.running for injection in samples])
        late[f"detection within {case.detection_target_seconds:g} s"] = seen > case.detection_target_seconds
        late[f"restart within {RUNNING_SECONDS:g} s"] = running > RUNNING_SECONDS and not case.waits
        for tier, seconds in NEXT_STEP_SECONDS.items() if case.kills else ():
            took = [injection.next_step for injection in samples if injection.tier == tier]
            late[f"next step within {seconds:g} s from {tier.lower()}"] = (
                bool(took) and statistics.median(took) > seconds
            )
    return "; ".join(f"missed: {description}" for description, is_late in late.items() if is_late) or "met"


def format_percentiles(samples: list[float]) -> str:
    return f"{statistics.median(samples):.2f} / {p95(samples):.2f}"


def p95(samples: list[float]) -> float:
    return sorted(samples)[math.ceil(0.95 * len(samples)) - 1]


def report(record: Record) -> str:
    provenance = {
        results["commit"]: f"- {results['commit']} on {results['date']}: {results['machine']}"
        for results in record.values()
    }
    commits = "\n".join(provenance.values())
    return f"""# Fault injection results

`make bench NAME=failures` injects each fault into a running job and measures the recovery.
`INJECTIONS` sets the number of injections
per fault. One machine without a GPU runs the cluster, S3 and all ranks. [failures.json](failures.json) has one \
line per injection.

## Results

Times are in seconds.

- **Detection** is the time from the injection until the operator decides to restart or reports the problem.
- **Restart** is the time from that decision until the new ranks have completed the rendezvous and loaded their shards.
- **Next step** is the time from the injection to the next completed step.
- A **wrong action** is an unnecessary restart or the replacement of a healthy pod.

{table(record)}

All injections are counted. With fewer than 20 injections, the p95 is the slowest one.

## Targets

| measurement | target |
| --- | --- |
| detection of a crash, p95 | 3 s, or 15 s if the operator must restart first |
| detection of a hang, p95 | 35 s, or 95 s without a suspect rank |
| detection of a lost node, p95 | 20 s |
| restart, p95 | 10 s; `image-gone`, `gpu-access` and `fabric-manager` have no restart target |
| next step after a killed rank, p50 | 3 s from memory, 5 s from S3 |
| correct attribution | 90% of injections |
| wrong actions | none |

A single-pod job has no peer to detect a lost node, so it waits about 6 minutes for Kubernetes. The hang targets do \
not apply
to custom scripts, or to data loading unless `watchdog.timeouts.dataSeconds` is set. Those stalls count as hangs after
10 minutes at the earliest. See [the design](../design/fault-detection.md#hangs).

## Method

The tiny model trains on two pods with ZeRO-3 over Gloo, with a snapshot every 2 steps and an S3 checkpoint every 10.
Its namespace has restricted Pod Security, a quota that the job fills, and a sidecar that ignores SIGTERM.
Phase timeouts are learned, with a minimum of 30 s. Hangs are injected into three-pod jobs, two jobs at a time.

- Faults target rank {RANK}, its pod, or the node of one pod. Rank faults are injected at the start of a step's \
computation.
- Outages last 30 s, and stalled watches 90 s. An outage with an expected warning lasts until it is reported, which
  takes about a minute.
- For `memory`, times start when the rank exits.
- For `gpu`, times start at the GPU fault, and the rank is killed as soon as the fault is reported. The job uses a fake
  NVML library and a fake trainer.
- `gpu-access`, `fabric-manager` and `nccl-network` run real PyTorch with CUDA and NCCL calls on
  [simulated GPUs](../design/tools-and-tests.md#simulated-gpus).

The results were measured at:

{commits}
"""
