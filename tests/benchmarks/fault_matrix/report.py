"""Rendering of docs/failures.md from recorded fault injections."""

import math
import statistics
from dataclasses import dataclass
from typing import Any

from tests.benchmarks.fault_matrix.cases import CASES, RANK, Case
from tests.benchmarks.fault_matrix.outages import TROUBLES, Trouble

ALL: tuple[Case | Trouble, ...] = (*CASES, *TROUBLES)
RUNNING_SECONDS = 10.0
"""The target time from the restart decision until the ranks are running."""
NEXT_STEP_SECONDS = {"memory": 3.0, "s3": 5.0}
"""The target median time from a killed rank to the next step, by restore tier."""
NAMED = 0.9
"""The minimum fraction of injections that must be attributed to the correct rank."""
Record = dict[str, dict[str, Any]]
"""Maps each fault class to its injections and their commit, code hash, date and machine."""


@dataclass(frozen=True)
class Injection:
    """The outcome of one injected fault. All durations are in seconds."""

    failure: str
    reason: str
    hurt: int | None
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
    rows = [row(case, injections(of), of["commit"]) for case in ALL if (of := record.get(case.name))]
    return "\n".join([head, "|" + " --- |" * 13, *rows])


def injections(of: dict[str, Any]) -> list[Injection]:
    return [Injection(**one) for one in of["injections"]]


def row(case: Case | Trouble, taken: list[Injection], commit: str) -> str:
    restarts = is_restarted(case)
    right = f"{sum(one.blamed == one.hurt for one in taken)} of {len(taken)}" if taken[0].hurt is not None else ""
    cells = (
        f"`{case.name}`: {case.what}",
        len(taken),
        spread([one.detected for one in taken]) if restarts or case.told else "",
        right,
        ", ".join(sorted({one.reason for one in taken} - {""})),
        action(case, taken),
        spread([one.running for one in taken]) if restarts else "",
        spread([one.next_step for one in taken]) if restarts else "",
        ", ".join(sorted({one.tier for one in taken})),
        max(one.lost_steps for one in taken),
        sum(one.wrong for one in taken),
        missed(case, taken),
        commit,
    )
    return f"| {' | '.join(str(cell) for cell in cells)} |"


def is_restarted(case: Case | Trouble) -> bool:
    """Return whether the fault is expected to cause a restart."""
    return isinstance(case, Case) and case.told is None


def action(case: Case | Trouble, taken: list[Injection]) -> str:
    if is_restarted(case):
        return ", ".join(sorted({"pod replaced" if one.replaced else "ranks restarted in their pods" for one in taken}))
    told = "reported, " if any(one.reason for one in taken) else ""
    return told + ("restarted" if any(one.wrong for one in taken) else "nothing restarted")


def missed(case: Case | Trouble, taken: list[Injection]) -> str:
    """Describe the missed targets, or return "met" if there are none."""
    named = sum(one.blamed == one.hurt for one in taken) / len(taken)
    late = {f"correct attribution in {NAMED:.0%}": named < NAMED, "no wrong action": any(one.wrong for one in taken)}
    if isinstance(case, Case) and case.told is None:
        seen, running = p95([one.detected for one in taken]), p95([one.running for one in taken])
        late[f"detection within {case.seen_within_seconds:g} s"] = seen > case.seen_within_seconds
        late[f"restart within {RUNNING_SECONDS:g} s"] = running > RUNNING_SECONDS and not case.waits
        for tier, seconds in NEXT_STEP_SECONDS.items() if case.kills else ():
            took = [one.next_step for one in taken if one.tier == tier]
            late[f"next step within {seconds:g} s from {tier}"] = bool(took) and statistics.median(took) > seconds
    return "; ".join(f"missed: {what}" for what, is_late in late.items() if is_late) or "met"


def spread(taken: list[float]) -> str:
    return f"{statistics.median(taken):.2f} / {p95(taken):.2f}"


def p95(taken: list[float]) -> float:
    return sorted(taken)[math.ceil(0.95 * len(taken)) - 1]


def report(record: Record) -> str:
    provenance = {of["commit"]: f"- {of['commit']} on {of['date']}: {of['machine']}" for of in record.values()}
    commits = "\n".join(provenance.values())
    return f"""# Fault injection results

`make failures` injects each fault into a running job and measures the recovery. One machine without a GPU runs the
cluster, S3 and all ranks. [failures.json](failures.json) has one line per injection.

## Results

Times are in seconds.

- **Detection** is the time from the injection until the operator decides to restart or reports the problem.
- **Restart** is the time from that decision until the new ranks have completed the rendezvous and loaded their shards.
- **Next step** is the time from the injection to the next completed step.
- A **wrong action** is an unnecessary restart or the replacement of a healthy pod.

{table(record)}

`delete-pod` has extra injections because one of its first ten missed a target, and `agent` because it missed one in an
earlier run. All injections are counted. `input` was measured twice. In the first run, other load slowed the steps and
lengthened the learned timeout, so detection took 34.4 to 35.9 s.

## Targets

| measurement | target |
| --- | --- |
| detection of a crash, p95 | 3 s, or 15 s if the operator must restart first |
| detection of a hang, p95 | 35 s, or 95 s without a suspect rank |
| detection of a lost node, p95 | 20 s |
| restart, p95 | 10 s, unless the image is unavailable |
| next step after a killed rank, p50 | 3 s from memory, 5 s from S3 |
| correct attribution | 9 of 10 injections |
| wrong actions | none |

A single-pod job has no peer to detect a lost node, so detection takes almost a minute. The hang targets do not apply
to custom scripts, or to data loading unless `watchdog.timeouts.dataSeconds` is set. Those stalls count as hangs after
10 minutes at the earliest. See [decision 0011](decisions/0011-hangs.md).

## Method

The tiny model trains on two pods with ZeRO-3 over Gloo, with a snapshot every 2 steps and an S3 checkpoint every 10.
Phase timeouts are learned, with a minimum of 30 s. Hangs are injected into three-pod jobs, two jobs at a time.

- Faults target rank {RANK}, its pod, or the node of one pod. Rank faults are injected at the start of a step's computation.
- Outages last 30 s, and stalled watches 90 s. An outage with an expected condition lasts until it is reported, which
  takes about a minute.
- For `memory`, times start when the rank exits.
- For `gpu`, times start at the GPU fault, and the rank is killed as soon as the fault is reported. The job uses a fake
  NVML library and a counting script, whose lost steps are not tracked.

The [soak tests](soak.md) cover one minute without the API server or S3, and ten minutes without the operator. The agent's
[component tests](../tests/component/agent) cover hang attribution with NCCL, using a fake GPU and transport.

The results were measured at these commits:

{commits}
"""
