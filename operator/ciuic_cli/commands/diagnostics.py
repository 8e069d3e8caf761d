"""The `diagnostics` subcommand, which shows the stack traces and last output that agents collected for a failure or stall."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.padding import Padding
from rich.text import Text

from ciuic_api.conditions import ConditionKind
from ciuic_api.gpu_recovery import REQUIRED_REMEDIES, Remedy
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH
from ciuic_api.reasons import Reason
from ciuic_cli.client import kube
from ciuic_cli.client.kube import Cluster
from ciuic_cli.client.s3 import objects_beside
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.errors import CliError

from .options import Context, JobName, Kubeconfig, Namespace, format_options

Json = dict[str, Any]

ENDED = 0
"""Diagnostics collected because a rank failed have this request number. Requests for stalls are numbered from 1."""
FRAMES = 12
LINES = 20
PODS = 16
STATES = {
    "R": "running",
    "S": "sleeping",
    "D": "in uninterruptible sleep",
    "T": "stopped by a signal",
    "t": "stopped by a debugger",
    "Z": "zombie",
}
"""Describes each process state letter in /proc/PID/stat."""
GIB = 2**30


@dataclass(frozen=True)
class Place:
    """A group of processes that have the same process state and stack trace."""

    state: str
    frames: tuple[str, ...]
    """The stack frames, innermost first, or the reason why they could not be read."""
    ranks: tuple[int, ...]
    """The rank of each process in the group. A rank appears once per process."""
    cpu_share: float
    """The CPU usage of the busiest process in the group, where 1.0 is one core."""
    calls: tuple[str, ...]
    """The last collectives that the group's ranks called, according to the PyTorch flight recorder."""


def show_diagnostics(
    name: JobName,
    save: Annotated[Path | None, typer.Option(help="Also save the complete files to this directory.")] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show stack traces, output and resource usage from the last failure or stall.

    The diagnostics are read from the job's S3 bucket, or from its pods if that fails.
    """
    cluster = kube.connect(kubeconfig, context, namespace)
    job = cluster.job(name)
    failure, *older = failures(job)
    files, location = _fetch_from_s3(cluster, job, failure)
    if not files:
        files, location = _fetch_from_pods(cluster, job, failure), "stored in the pods until they are deleted"
    problem = "" if files else why_none(job, failure)
    while not files and older:
        failure = older.pop(0)
        files, location = _fetch_from_s3(cluster, job, failure)
    if not files:
        command = f"kubectl deepseek logs {job['metadata']['name']}{format_options(cluster)} --rank all"
        raise CliError(f"{problem}; `{command}` shows the ranks' output")
    if problem:
        print_warning(f"{problem}. Showing the most recent earlier failure that has diagnostics.")
    if save is not None:
        save.mkdir(parents=True, exist_ok=True)
        for file, data in files.items():
            (save / file).write_bytes(data)
    out.print(evidence_report(failure, slots(files), location, job["spec"]["nodes"]), crop=False)
    if save is not None:
        print_hint(f"{len(files)} files written to {save}.")


def _fetch_from_s3(cluster: Cluster, job: Json, failure: Json) -> tuple[dict[str, bytes], str]:
    """Return a failure's diagnostics files and their S3 prefix. Both are empty if the bucket is not accessible."""
    uri = failure.get("diagnosticsURI")
    if not uri:
        return {}, ""
    checkpoint = job["spec"].get("checkpoint") or {}
    secret = checkpoint.get("secretName")
    try:
        credentials = cluster.secret(secret) if secret else {}
        return objects_beside(uri, checkpoint, credentials), uri.rpartition("/")[0]
    except CliError as error:
        print_warning(f"{error}; reading the diagnostics from the pods instead")
        return {}, ""


def _fetch_from_pods(cluster: Cluster, job: Json, failure: Json) -> dict[str, bytes]:
    pods = [pod["metadata"]["name"] for pod in cluster.pods(job) if pod["status"].get("phase") == "Running"]
    results = cluster.execute_in(pods, printing(failure.get("attempt", 0)))
    if unresponsive := len(pods) - len(results):
        print_warning(f"{unresponsive} of {len(pods)} pods did not respond")
    return {f"{pod}.json": text.encode() for pod, (code, text) in results.items() if code == 0}


def failures(job: Json) -> list[Json]:
    """Return the ongoing stall, or else the last failure and the earlier ones that have diagnostics, newest first.

    Raises CliError if the job has had no failure.
    """
    status: Json = job.get("status") or {}
    if status.get("reason") == Reason.STALLED:
        conditions = {one["type"]: one for one in status.get("conditions", ())}
        place = conditions.get(ConditionKind.STALLED, {}).get("diagnosticsURI")
        return [{**{name: status[name] for name in ("reason", "message", "attempt")}, "diagnosticsURI": place}]
    failure: Json | None = status.get("lastFailure")
    if not failure:
        raise CliError(f"no failure has been recorded for {job['metadata']['name']}")
    return [failure, *(one for one in reversed(status.get("failureHistory", ())) if one.get("diagnosticsURI"))]


def printing(attempt: int) -> tuple[str, ...]:
    """Return the command that prints a pod's newest diagnostics file for an attempt."""
    files = f'"${{CIUIC_SCRATCH_PATH:-/tmp/ciuic}}"/evidence/a{attempt}-*.json'
    return "sh", "-c", f'cat "$(ls -t {files} | head -n 1)"'


def why_none(job: Json, failure: Json) -> str:
    """Explain why neither S3 nor the pods have diagnostics for a failure."""
    if failure["reason"] == Reason.STALLED:
        return "the pods have not collected diagnostics for the stall yet; try again in a few seconds"
    path = (job["spec"].get("checkpoint") or {}).get("path")
    stored = path or ANNOTATION_CHECKPOINT_PATH in (job["metadata"].get("annotations") or {})
    s3 = "the upload to S3 failed" if stored else "nothing was uploaded because checkpoint.path is not set"
    return (
        f"no diagnostics exist for the failure at {failure['at']}: either {failure['reason']} produces none, or the"
        f" pods have terminated and {s3}"
    )


def slots(files: Mapping[str, bytes]) -> list[Json]:
    """Parse the pods' diagnostics of failed ranks or, if there are none, of the last stall. The result is sorted by slot."""
    found: dict[int, dict[int, Json]] = {}
    for file, content in files.items():
        try:
            told = json.loads(content)
            found.setdefault(int(told.get("number", ENDED)), {})[int(told["slot"])] = told
        except (ValueError, TypeError, KeyError) as error:
            raise CliError(f"{file} is not a valid diagnostics file: {error}") from error
    last = found.get(ENDED) or found.get(max(found, default=ENDED), {})
    return [last[slot] for slot in sorted(last)]


def places(ranks: Iterable[Json]) -> list[Place]:
    """Group ranks by stack trace, smallest group first, because a rank that differs from the rest is the likely cause."""
    found: dict[tuple[str, tuple[str, ...]], list[Json]] = {}
    for rank in ranks:
        if "stacks" in rank:
            found.setdefault((str(rank.get("process_state", "")), _main_thread(rank)), []).append(rank)
    grouped = [
        Place(
            state=STATES.get(state, state or "exited"),
            frames=frames,
            ranks=tuple(sorted(int(one["rank"]) for one in members)),
            cpu_share=max(float(one.get("cpu_share", 0.0)) for one in members),
            calls=tuple(sorted({_call(one["collectives"][-1]) for one in members if one.get("collectives")})),
        )
        for (state, frames), members in found.items()
    ]
    return sorted(grouped, key=lambda place: (len(place.ranks), place.ranks))


def children(ranks: Iterable[Json]) -> list[Json]:
    """Return the child processes of ranks, such as data loader workers, in the same format as rank entries."""
    return [
        {
            **child,
            "rank": rank["rank"],
            "stacks": [child["stacks"]],
            "unread": f"{child['name']} may not be a Python process",
        }
        for rank in ranks
        for child in rank.get("children", ())
    ]


def _main_thread(rank: Json) -> tuple[str, ...]:
    """Return the most recently sampled stack of a rank's main thread."""
    seen = next((threads[0]["frames"] for threads in reversed(rank["stacks"]) if threads), None)
    return (f"its stack could not be read: {rank['unread']}",) if seen is None else tuple(seen[:FRAMES])


def _call(collective: Json) -> str:
    return f"{collective['operation']} {collective['number']}{' (completed)' if collective['completed'] else ''}"


def told(ranks: Sequence[int]) -> str:
    """Format sorted integers as ranges, for example `0-2, 5` for 0, 1, 2 and 5."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def missing(slots: Sequence[Json], nodes: int) -> list[int]:
    """Return the slots that lack diagnostics for a stall. A rank failure is only recorded by its own pod, so none are missing."""
    if not any(slot.get("number", ENDED) for slot in slots):
        return []
    return sorted({*range(nodes)} - {int(slot["slot"]) for slot in slots})


def evidence_report(failure: Json, slots: Sequence[Json], folder: str, nodes: int) -> Group:
    """Render the diagnostics that the pods collected for a failure. `nodes` is the job's total number of pods."""
    ranks = [rank for slot in slots for rank in slot.get("ranks", ())]
    message = f": {failure['message']}" if "message" in failure else ""
    parts: list[Any] = [
        Text.assemble((str(failure["reason"]), "red"), f", attempt {failure.get('attempt')}{message}"),
        Text(f"Diagnostics of {_pluralize(len(ranks), 'rank')} from {_pluralize(len(slots), 'pod')}: {folder}", "dim"),
    ]
    if gone := missing(slots, nodes):
        noun = "slot" if len(gone) == 1 else "slots"
        parts.append(Text(f"No diagnostics from {noun} {told(gone)}: collection or upload failed.", "yellow"))
    parts += [part for place in places(ranks) for part in _where(place)]
    parts += [part for place in places(children(ranks)) for part in _where(place, of_children=True)]
    if left_out := sum(rank.get("children_left_out", 0) for rank in ranks):
        parts.append(Text(f"\n{left_out} more child processes were not inspected.", "yellow"))
    parts += [part for rank in ranks if rank.get("exit_code") not in (None, 0) for part in _last_words(rank)]
    facts = [line for slot in slots if (line := _pod(slot))]
    if facts:
        parts += ["", *facts[:PODS]]
    if len(facts) > PODS:
        parts.append(Text(f"and {len(facts) - PODS} more pods", "dim"))
    parts += [Text(f"slot {slot.get('slot')}: {slot['error']}", "yellow") for slot in slots if "error" in slot]
    return Group(*parts)


def _pluralize(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def _where(place: Place, *, of_children: bool = False) -> list[Any]:
    ranks, state = sorted({*place.ranks}), place.state
    who = f"rank {told(ranks)}" if len(ranks) == 1 else f"ranks {told(ranks)}"
    if of_children:
        who = f"{len(place.ranks)} {'process' if len(place.ranks) == 1 else 'processes'} of {who}"
    else:
        state += f", {place.cpu_share:.0%} CPU"
    head = Text.assemble("\n", (who, "bold"), f"  {state}")
    if place.calls:
        head.append(f"; last collective: {' or '.join(place.calls)}", "dim")
    return [head, Padding(Text("\n".join(place.frames)), (0, 0, 0, 4))]


def _last_words(rank: Json) -> list[Any]:
    code = int(rank["exit_code"])
    ended = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    progress = rank.get("progress") or {}
    at = f" after step {progress['step']}, in phase {progress.get('phase', '?')}" if "step" in progress else ""
    head = Text.assemble("\n", (f"rank {rank['rank']}", "bold"), f"  {ended}{at}; its last lines:")
    lines = "\n".join(str(line) for line in rank.get("last_lines", ())[-LINES:]) or "(none)"
    return [head, Padding(Text(lines), (0, 0, 0, 4))]


def _pod(slot: Json) -> Text | None:
    """Summarize a pod's GPU faults, GPU usage, memory usage and node load at the time of collection."""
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
        facts.append(f"node load average {load}")
    return Text(f"slot {slot.get('slot')}: {', '.join(facts)}", "dim") if facts else None


def _gpu(fault: Json) -> str:
    if fault.get("unresponsive"):
        return "the GPU driver did not respond"
    wanted = REQUIRED_REMEDIES.get(fault["recovery"], Remedy.RESET)
    why = f"XID {fault['xid']}" if fault["xid"] else f"the driver's recommended action is to {wanted}"
    return f"GPU {fault['gpu']}: {why}"
