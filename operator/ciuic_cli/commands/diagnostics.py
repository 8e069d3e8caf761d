"""What was kept of a failure or a standstill, as a person reads it: equal stacks as one, then what the ranks that failed
said last. Pure; shown by `kubectl deepseek evidence`. The agents write it: `ciuic_trainer.agent.diagnostics.recorder`.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Group
from rich.padding import Padding
from rich.text import Text

from ciuic_api.conditions import ConditionKind
from ciuic_api.gpu_recovery import REQUIRED_REMEDIES, Remedy
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH
from ciuic_api.reasons import Reason
from ciuic_cli.common.errors import CliError

Json = dict[str, Any]

ENDED = 0
"""The number of what agents keep unasked, because a rank ended badly. Standstills are counted from 1."""
FRAMES = 12
LINES = 20
PODS = 16
STATES = {
    "R": "running",
    "S": "asleep",
    "D": "in the kernel, not to be interrupted",
    "T": "stopped by a signal",
    "t": "stopped by a debugger",
    "Z": "dead, not collected",
}
"""Of a process, by the letter in /proc/PID/stat."""
GIB = 2**30


@dataclass(frozen=True)
class Place:
    """Where ranks were: those in the same frames stand in one."""

    state: str
    frames: tuple[str, ...]
    """Innermost first; or why they could not be read."""
    ranks: tuple[int, ...]
    """A rank stands here for each of its processes."""
    cpu_share: float
    """Of the busiest of them, in processors."""
    calls: tuple[str, ...]
    """The collectives that they called last, where torch recorded them."""


def failures(job: Json) -> list[Json]:
    """What may have left something: a standstill that lasts, or else the newest failure, and then older ones that are known to.
    CliError: there is none."""
    status: Json = job.get("status") or {}
    if status.get("reason") == Reason.STALLED:
        conditions = {one["type"]: one for one in status.get("conditions", ())}
        place = conditions.get(ConditionKind.STALLED, {}).get("diagnosticsURI")
        return [{**{name: status[name] for name in ("reason", "message", "attempt")}, "diagnosticsURI": place}]
    failure: Json | None = status.get("lastFailure")
    if not failure:
        raise CliError(f"nothing has failed in {job['metadata']['name']}")
    return [failure, *(one for one in reversed(status.get("failureHistory", ())) if one.get("diagnosticsURI"))]


def printing(attempt: int) -> tuple[str, ...]:
    """The command that prints, in a pod, the last that its agent kept of an attempt."""
    files = f'"${{CIUIC_SCRATCH_PATH:-/tmp/ciuic}}"/evidence/a{attempt}-*.json'
    return "sh", "-c", f'cat "$(ls -t {files} | head -n 1)"'


def why_none(job: Json, failure: Json) -> str:
    """Why neither S3 nor a pod has anything of the failure."""
    if failure["reason"] == Reason.STALLED:
        return "the pods have kept nothing of the standstill yet, which takes some seconds"
    path = (job["spec"].get("checkpoint") or {}).get("path")
    stored = path or ANNOTATION_CHECKPOINT_PATH in (job["metadata"].get("annotations") or {})
    s3 = "S3 did not take it" if stored else "without checkpoint.path it is not kept in S3"
    return (
        f"no evidence is left of the failure at {failure['at']}: {failure['reason']} leaves none, or the pods that kept it"
        f" have ended, and {s3}"
    )


def slots(files: Mapping[str, bytes]) -> list[Json]:
    """What each pod kept of the end of the attempt, in the order of the slots: of ranks that ended badly, or else of the last
    standstill."""
    found: dict[int, dict[int, Json]] = {}
    for file, content in files.items():
        try:
            told = json.loads(content)
            found.setdefault(int(told.get("number", ENDED)), {})[int(told["slot"])] = told
        except (ValueError, TypeError, KeyError) as error:
            raise CliError(f"{file} is not what an agent writes: {error}") from error
    last = found.get(ENDED) or found.get(max(found, default=ENDED), {})
    return [last[slot] for slot in sorted(last)]


def places(ranks: Iterable[Json]) -> list[Place]:
    """The rarest first: a rank that is where the others are not is what one looks for."""
    found: dict[tuple[str, tuple[str, ...]], list[Json]] = {}
    for rank in ranks:
        if "stacks" in rank:
            found.setdefault((str(rank.get("process_state", "")), _main_thread(rank)), []).append(rank)
    grouped = [
        Place(
            state=STATES.get(state, state or "gone"),
            frames=frames,
            ranks=tuple(sorted(int(one["rank"]) for one in members)),
            cpu_share=max(float(one.get("cpu_share", 0.0)) for one in members),
            calls=tuple(sorted({_call(one["collectives"][-1]) for one in members if one.get("collectives")})),
        )
        for (state, frames), members in found.items()
    ]
    return sorted(grouped, key=lambda place: (len(place.ranks), place.ranks))


def children(ranks: Iterable[Json]) -> list[Json]:
    """Processes that ranks have started, as workers of a data loader, told of as ranks are."""
    return [
        {**child, "rank": rank["rank"], "stacks": [child["stacks"]], "unread": f"{child['name']} may be no Python"}
        for rank in ranks
        for child in rank.get("children", ())
    ]


def _main_thread(rank: Json) -> tuple[str, ...]:
    """As it was last seen."""
    seen = next((threads[0]["frames"] for threads in reversed(rank["stacks"]) if threads), None)
    return (f"its stack could not be read: {rank['unread']}",) if seen is None else tuple(seen[:FRAMES])


def _call(collective: Json) -> str:
    return f"{collective['operation']} {collective['number']}{', which is over' if collective['completed'] else ''}"


def told(ranks: Sequence[int]) -> str:
    """`0-2, 5` for 0, 1, 2 and 5; sorted numbers."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def missing(slots: Sequence[Json], nodes: int) -> list[int]:
    """Of a standstill each pod keeps something; of the end of a rank, only the pod in which it ran."""
    if not any(slot.get("number", ENDED) for slot in slots):
        return []
    return sorted({*range(nodes)} - {int(slot["slot"]) for slot in slots})


def evidence_report(failure: Json, slots: Sequence[Json], folder: str, nodes: int) -> Group:
    """`slots`: what each pod kept, as its JSON says; `folder`: where it lies; `nodes`: how many pods the job has."""
    ranks = [rank for slot in slots for rank in slot.get("ranks", ())]
    message = f": {failure['message']}" if "message" in failure else ""
    parts: list[Any] = [
        Text.assemble((str(failure["reason"]), "red"), f", attempt {failure.get('attempt')}{message}"),
        Text(f"{len(slots)} {'pod' if len(slots) == 1 else 'pods'} told of {len(ranks)} ranks: {folder}", "dim"),
    ]
    if gone := missing(slots, nodes):
        who = f"slot {told(gone)}: its pod" if len(gone) == 1 else f"slots {told(gone)}: their pods"
        parts.append(Text(f"nothing is there of {who} could not tell, or not write it there", "yellow"))
    parts += [part for place in places(ranks) for part in _where(place)]
    parts += [part for place in places(children(ranks)) for part in _where(place, of_children=True)]
    if left_out := sum(rank.get("children_left_out", 0) for rank in ranks):
        parts.append(Text(f"\n{left_out} more processes of ranks were not looked at", "yellow"))
    parts += [part for rank in ranks if rank.get("exit_code") not in (None, 0) for part in _last_words(rank)]
    facts = [line for slot in slots if (line := _pod(slot))]
    if facts:
        parts += [
            "",
            *facts[:PODS],
            *([Text(f"and {len(facts) - PODS} more pods", "dim")] if len(facts) > PODS else []),
        ]
    parts += [Text(f"slot {slot.get('slot')}: {slot['error']}", "yellow") for slot in slots if "error" in slot]
    return Group(*parts)


def _where(place: Place, *, of_children: bool = False) -> list[Any]:
    ranks, state = sorted({*place.ranks}), place.state
    who = f"rank {told(ranks)}" if len(ranks) == 1 else f"ranks {told(ranks)}"
    if of_children:
        who = f"{len(place.ranks)} {'process' if len(place.ranks) == 1 else 'processes'} of {who}"
    else:
        state += f", {place.cpu_share:.0%} of a processor"
    head = Text.assemble("\n", (who, "bold"), f"  {state}")
    if place.calls:
        head.append(f"; last collective: {' or '.join(place.calls)}", "dim")
    return [head, Padding(Text("\n".join(place.frames)), (0, 0, 0, 4))]


def _last_words(rank: Json) -> list[Any]:
    code = int(rank["exit_code"])
    ended = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
    progress = rank.get("progress") or {}
    at = f" after step {progress['step']}, in phase {progress.get('phase', '?')}" if "step" in progress else ""
    head = Text.assemble("\n", (f"rank {rank['rank']}", "bold"), f"  {ended}{at}; its last lines:")
    lines = "\n".join(str(line) for line in rank.get("last_lines", ())[-LINES:]) or "(none)"
    return [head, Padding(Text(lines), (0, 0, 0, 4))]


def _pod(slot: Json) -> Text | None:
    """GPUs that the driver complained of and what all did; memory and load, when they were looked at."""
    files = slot.get("pod") or {}
    memory = slot.get("memory") or {}
    load = next((str(text).split()[0] for path, text in files.items() if path.endswith("loadavg")), None)
    facts = [_gpu(fault) for fault in slot.get("gpus", ())]
    if gpus := [gpu for gpu in slot.get("gpu_use", ()) if gpu["total_bytes"]]:
        least, most = (f"{pick(gpu['used_bytes'] for gpu in gpus) / GIB:.1f}" for pick in (min, max))
        busy = sorted(gpu["busy_percent"] for gpu in gpus)
        total = gpus[0]["total_bytes"] / GIB
        facts.append(f"its GPUs used {least}-{most} of {total:.1f} GiB and were {busy[0]}-{busy[-1]}% busy")
    if used := memory.get("used_bytes"):
        of = f" of {memory['limit_bytes'] / GIB:.1f} GiB" if memory["limit_bytes"] else ", without a limit"
        facts.append(f"memory {used / GIB:.1f} GiB{of}")
    if load is not None:
        facts.append(f"load of the node {load}")
    return Text(f"slot {slot.get('slot')}: {', '.join(facts)}", "dim") if facts else None


def _gpu(fault: Json) -> str:
    if fault.get("unresponsive"):
        return "the driver of its GPUs did not answer"
    wanted = REQUIRED_REMEDIES.get(fault["recovery"], Remedy.RESET)
    why = f"XID {fault['xid']}" if fault["xid"] else f"its driver wants somebody to {wanted}"
    return f"GPU {fault['gpu']}: {why}"
