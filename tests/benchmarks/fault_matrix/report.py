"""docs/failures.md: a row for each class of failure, what missed its target, and what the figures mean. Used by `make failures`."""

import math
import statistics
from dataclasses import dataclass
from typing import Any

from tests.benchmarks.fault_matrix.cases import CASES, RANK, Case
from tests.benchmarks.fault_matrix.outages import TROUBLES, Trouble

ALL: tuple[Case | Trouble, ...] = (*CASES, *TROUBLES)
RUNNING_SECONDS = 10.0
"""The target for ranks that run again after the decision."""
NEXT_STEP_SECONDS = {"memory": 3.0, "s3": 5.0}
"""The target for the median of the next step after a rank was killed, by where its shards came from."""
NAMED = 0.9
"""The target for culprits: of so many injections at least."""
Record = dict[str, dict[str, Any]]
"""By class of failure: commit, code, date and machine, and the injections that were made there."""


@dataclass(frozen=True)
class Injection:
    """One failure and what followed; seconds on the clock of the one machine."""

    failure: str
    reason: str
    hurt: int | None
    """Rank, or slot of a pod; None: nobody is to blame."""
    blamed: int | None = None
    """The same."""
    detected: float = 0.0
    """Until the operator decided to restart, or had told."""
    running: float = 0.0
    """From the decision until the ranks of the next attempt had met and loaded their shards."""
    next_step: float = 0.0
    """Until a step was completed again."""
    lost_steps: int = 0
    tier: str = ""
    replaced: int = 0
    """Pods that were made anew."""
    wrong: int = 0
    """Restarts beyond those that are right, and pods replaced that were well."""


def table(record: Record) -> str:
    head = (
        "| class | n | seen and decided after, p50 / p95 | culprit named | reason | action | ranks run again, p50 / p95"
        " | next step, p50 / p95 | from | steps lost, most | wrong actions | target | commit |"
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
    """Whether that is right."""
    return isinstance(case, Case) and case.told is None


def action(case: Case | Trouble, taken: list[Injection]) -> str:
    if is_restarted(case):
        return ", ".join(sorted({"pod replaced" if one.replaced else "ranks restarted in their pods" for one in taken}))
    told = "told, " if any(one.reason for one in taken) else ""
    return told + ("restarted" if any(one.wrong for one in taken) else "nothing restarted")


def missed(case: Case | Trouble, taken: list[Injection]) -> str:
    """By the 95th percentiles, but for the next step: its target is for the median."""
    named = sum(one.blamed == one.hurt for one in taken) / len(taken)
    late = {f"culprit named in {NAMED:.0%}": named < NAMED, "no wrong action": any(one.wrong for one in taken)}
    if isinstance(case, Case) and case.told is None:
        seen, running = p95([one.detected for one in taken]), p95([one.running for one in taken])
        late[f"seen within {case.seen_within_seconds:g} s"] = seen > case.seen_within_seconds
        late[f"run again within {RUNNING_SECONDS:g} s"] = running > RUNNING_SECONDS and not case.waits
        for tier, seconds in NEXT_STEP_SECONDS.items() if case.kills else ():
            took = [one.next_step for one in taken if one.tier == tier]
            late[f"next step within {seconds:g} s from {tier}"] = bool(took) and statistics.median(took) > seconds
    return "; ".join(f"missed: {what}" for what, is_late in late.items() if is_late) or "met"


def spread(taken: list[float]) -> str:
    return f"{statistics.median(taken):.2f} / {p95(taken):.2f}"


def p95(taken: list[float]) -> float:
    return sorted(taken)[math.ceil(0.95 * len(taken)) - 1]


def report(record: Record) -> str:
    made = {of["commit"]: f"{of['commit']} on {of['date']}, {of['machine']}" for of in record.values()}
    return f"""# Failures

Made by `make failures` on one machine that was the cluster, the store and both ranks at once, without a GPU:
{"; ".join(made.values())}. Each line of [failures.json](failures.json) is one injection.

The tiny model on two pods, ZeRO-3 over gloo, a copy in memory every 2 steps and in S3 every 10; deadlines are the learned ones,
30 s at least. Where ranks hang there are three pods, and two such jobs at a time. Rank {RANK} is hurt, or its pod, or the node of
one pod. Seconds: "seen and decided" is from the injection to the decision to restart, or until it was told; "ranks run again" from
there until the new ranks have met and loaded their shards; "next step" from the injection to a completed step. For `memory`
they begin when the rank ends of it. A wrong action is
a restart beyond those that are right, or a pod replaced that was well.

Targets are for the 95th percentile: a crash seen within 3 s, a hang within 35 s, or 95 s where nobody stands out, a lost node
within 20 s, and ranks that run again within 10 s of the decision. After a rank was killed the median of the next step is to be 3 s
at most from memory, and 5 s from S3. Where the operator is away its return is waited for, 15 s at most. A pod whose image is gone
waits until that is back. Of ten culprits nine are to be named, and no action is to be wrong. A lost node takes most of a minute
where a job has a single pod, which no other misses. Those limits for hangs are not for ranks that read samples, unless
`watchdog.timeouts.dataSeconds` is given, nor for a job with a `command` of its own: such a standstill is judged after 10 minutes at the
earliest, for the reasons in
[0011](decisions/0011-hangs.md).

`delete-pod` was given more injections after one of its first ten had missed a target, `agent` as it had missed one before; all are
counted. `input` was measured a second time: beside other heavy work steps had been slower, limits are learned from them, and the
hangs were decided after 34.4 to 35.9 s.

{table(record)}

Ranks are hurt when they begin to compute. Troubles of the site last half a minute, silent watches one and a half, and others
until they are told, which takes a minute.
For `gpu` the rank ends as soon as the fault is told, and seconds are from the fault; NVIDIA's library is played, and a script
counts steps in place of the tiny model: nobody counts those that it loses.

Not here: a minute without the API server or S3
(`pytest -m soak tests/e2e/test_site_faults.py`), and ten without an operator ([test_operator.py](../tests/e2e/test_operator.py)).
Collectives are those of gloo. That the culprit is named with NCCL, too, is shown by a test that plays the GPU and NCCL's
transport: [test_hangs.py](../tests/component/agent/test_hangs.py).
"""
