"""The `diagnostics` subcommand, which shows the stack traces and last output that agents collected for a failure or stall."""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.padding import Padding
from rich.text import Text

from ciuic.protocol.units import format_bytes
from ciuic_api.gpu_recovery import REQUIRED_REMEDIES, Remedy
from ciuic_api.names import AGENT_PYTHON
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.records import Evidence, StackGroup
from ciuic_api.stacks import group_stacks
from ciuic_api.wire.agent_config import SCRATCH_PATH
from ciuic_api.wire.messages import Collective, Stack
from ciuic_cli.client import kube
from ciuic_cli.client.job_summary import read_status
from ciuic_cli.client.kube import Cluster
from ciuic_cli.client.records import read_failures
from ciuic_cli.client.store import RunLocation, read_diagnostics
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.errors import ApiRejectedError, CliError
from ciuic_cli.common.output import OutputFormat, print_data

from .options import Context, JobName, Kubeconfig, Namespace, Output, format_options

Json = dict[str, Any]

RANK_FAILURE_REQUEST = 0
"""Diagnostics collected because a rank failed have this request number. Requests for stalls are numbered from 1."""
MAX_LINES = 20
TRACEBACK_HEADER = "Traceback (most recent call last):"
MAX_PORTS = 32
MAX_PODS = 16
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


def show_diagnostics(
    name: JobName,
    save: Annotated[Path | None, typer.Option(help="Also save the complete files to this directory.")] = None,
    output: Output = OutputFormat.TABLE,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show stack traces, output and resource usage from the last failure or stall.

    The diagnostics are read from the job's bucket or volume, or from its pods if that fails.
    """
    cluster = kube.connect(kubeconfig, context, namespace)
    job = cluster.get_job(name)
    failure, *older = list_failures(job)
    files, location = _fetch_from_store(cluster, job, failure)
    if not files:
        files, location = _fetch_from_pods(cluster, job, failure), "stored in the pods until they are deleted"
    if not files and save is None and _print_recorded_evidence(cluster, job, failure, output):
        return
    problem = "" if files else explain_missing(job, failure)
    while not files and older:
        failure = older.pop(0)
        files, location = _fetch_from_store(cluster, job, failure)
    if not files:
        command = f"kubectl deepseek logs {job['metadata']['name']}{format_options(cluster)} --rank all"
        raise CliError(f"{problem}; `{command}` shows the ranks' output")
    if problem:
        print_warning(f"{problem}. Showing the most recent earlier failure that has diagnostics.")
    if save is not None:
        save.mkdir(parents=True, exist_ok=True)
        for file, data in files.items():
            (save / file).write_bytes(data)
    if output is OutputFormat.TABLE:
        nodes = job["status"].get("nodes") or job["spec"]["nodes"]  # An elastic job may run on fewer nodes.
        out.print(render_diagnostics(failure, parse_diagnostics(files), location, nodes), crop=False)
    else:
        print_data({"failure": failure, "pods": parse_diagnostics(files)}, output)
    if save is not None:
        print_hint(f"{format_count(len(files), 'file')} written to {save}.")


def _print_recorded_evidence(cluster: Cluster, job: Json, failure: Json, output: OutputFormat) -> bool:
    """Print the stacks and last lines that the operator has kept for a failure. Return whether there were any."""
    try:
        failures = read_failures(cluster, job)
    except ApiRejectedError:
        return False
    incidents = failures.incidents if failures is not None else ()
    evidence = next((entry.evidence for entry in incidents if entry.attempt == failure.get("attempt")), None)
    if evidence is None or not (evidence.stacks or evidence.output):
        return False
    if output is OutputFormat.TABLE:
        out.print(_render_evidence(failure, evidence), crop=False)
        if RunLocation.from_job(job) is None:
            print_hint("The complete files are lost when the pods end. To keep them, set checkpoint.path.")
    else:
        print_data({"failure": failure, "pods": [], "evidence": json.loads(msgspec.json.encode(evidence))}, output)
    return True


def _render_evidence(failure: Json, evidence: Evidence) -> Group:
    parts: list[Any] = [
        _render_headline(failure),
        Text("No diagnostics files were found for this failure. The operator has kept this summary.", "dim"),
    ]
    for group in evidence.stacks:
        parts += _render_stack_group(group, suspect=_find_suspect(failure))
    for entry in evidence.output:
        parts += [Text(f"\nlast lines of rank {entry.rank}", "bold"), _render_indented(entry.lines)]
    return Group(*parts)


def _render_indented(lines: Iterable[str]) -> Padding:
    return Padding(Text("\n".join(lines)), (0, 0, 0, 4), expand=False)


def _find_suspect(failure: Json) -> int | None:
    return failure.get("rank") if failure["reason"] == Reason.HANG else None


def _render_headline(failure: Json) -> Text:
    message = f": {failure['cause']}" if "cause" in failure else ""
    return Text.assemble((str(failure["reason"]), "red"), f", attempt {failure.get('attempt')}{message}")


def _fetch_from_store(cluster: Cluster, job: Json, failure: Json) -> tuple[dict[str, bytes], str]:
    """Return a failure's diagnostics files and their location. Both are empty if the store is not accessible."""
    directory = (failure.get("diagnosticsURI") or "").rpartition("/")[0]
    has_failed_rank = "rank" in failure and failure.get("attempt") and failure["reason"] != Reason.NO_PROGRESS
    if not directory and has_failed_rank and (location := RunLocation.from_job(job)):
        # The pods of a failed job exit right after their upload, so the operator may not have recorded the URI.
        directory = f"{location.uri}/diagnostics/a{failure['attempt']}"
    if not directory:
        return {}, ""
    try:
        return read_diagnostics(cluster, job, directory), directory
    except CliError as error:
        print_warning(f"{error}; reading the diagnostics from the pods instead")
        return {}, ""


def _fetch_from_pods(cluster: Cluster, job: Json, failure: Json) -> dict[str, bytes]:
    pods = [pod["metadata"]["name"] for pod in cluster.list_pods(job) if pod["status"].get("phase") == "Running"]
    results = cluster.execute_in_pods(pods, build_read_command(failure.get("attempt", 0)))
    if unresponsive := len(pods) - len(results):
        print_warning(f"{unresponsive} of {len(pods)} pods did not respond")
    return {f"{pod}.json": text.encode() for pod, (code, text) in results.items() if code == 0}


def list_failures(job: Json) -> list[Json]:
    """Return the ongoing stall, or else the last failure and the earlier ones that have diagnostics, newest first.

    Raises CliError if the job has had no failure.
    """
    status = read_status(job)
    if status.reason == Reason.NO_PROGRESS and status.problem is not None:
        stall = next((warning for warning in status.warnings if warning.reason == status.reason), status.problem)
        return [status.problem.to_json() | {"attempt": status.attempt, "diagnosticsURI": stall.diagnostics_uri}]
    if not status.failure_history:
        name = job["metadata"]["name"]
        raise CliError(
            f"no failure has been recorded for {name}; `kubectl deepseek profile {name}` samples its running ranks"
        )
    newest, *older = reversed(status.failure_history)
    return [newest.to_json(), *(failure.to_json() for failure in older if failure.diagnostics_uri)]


def build_read_command(attempt: int) -> tuple[str, ...]:
    """Return the command that prints a pod's newest diagnostics file for an attempt."""
    script = f"""
import os, pathlib
directory = pathlib.Path(os.environ.get("CIUIC_SCRATCH_PATH") or "{SCRATCH_PATH}")
print(max(directory.glob("diagnostics/a{attempt}-*.json"), key=os.path.getmtime).read_text(), end="")
"""
    return AGENT_PYTHON, "-c", script  # The user's image may have no shell.


def explain_missing(job: Json, failure: Json) -> str:
    """Explain why neither the store nor the pods have diagnostics for a failure."""
    if failure["reason"] == Reason.NO_PROGRESS:
        return "the pods have not collected diagnostics for the stall yet; try again in a few seconds"
    stored = RunLocation.from_job(job) is not None
    cause = "the upload to the store failed" if stored else "nothing was uploaded because checkpoint.path is not set"
    return (
        f"no diagnostics exist for the failure at {failure['at']}: either {failure['reason']} produces none, or the"
        f" pods have terminated and {cause}"
    )


def parse_diagnostics(files: Mapping[str, bytes]) -> list[Json]:
    """Parse the pods' diagnostics of failed ranks or, if there are none, of the last stall. The result is sorted by slot."""
    by_request: dict[int, dict[int, Json]] = {}
    for file, content in files.items():
        try:
            document = json.loads(content)
            by_request.setdefault(int(document.get("number", RANK_FAILURE_REQUEST)), {})[int(document["slot"])] = (
                document
            )
        except (ValueError, TypeError, KeyError) as error:
            raise CliError(f"{file} is not a valid diagnostics file: {error}") from error
    last = by_request.get(RANK_FAILURE_REQUEST) or by_request.get(max(by_request, default=RANK_FAILURE_REQUEST), {})
    return [last[slot] for slot in sorted(last)]


def _read_stack(process: Json) -> Stack:
    """Return the most recently sampled stack of a process's main thread, and its last collective."""
    frames = next((threads[0]["frames"] for threads in reversed(process["stacks"]) if threads), None)
    return Stack(
        rank=int(process["rank"]),
        process_state=str(process.get("process_state", "")),
        cpu_share=float(process.get("cpu_share", 0.0)),
        frames=(f"its stack could not be read: {process['unread']}",) if frames is None else tuple(frames),
        collectives=tuple(msgspec.convert(call, Collective) for call in process.get("collectives", ())[-1:]),
    )


def _list_children(ranks: Iterable[Json]) -> list[Json]:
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


def format_ranges(ranks: Sequence[int]) -> str:
    """Format sorted integers as ranges, for example `0-2, 5` for 0, 1, 2 and 5."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def find_missing_slots(slots: Sequence[Json], nodes: int) -> list[int]:
    """Return the slots that lack diagnostics for a stall. A rank failure is only recorded by its own pod, so none are missing."""
    if not any(slot.get("number", RANK_FAILURE_REQUEST) for slot in slots):
        return []
    return sorted({*range(nodes)} - {int(slot["slot"]) for slot in slots})


def render_diagnostics(failure: Json, slots: Sequence[Json], location: str, nodes: int) -> Group:
    """Render the diagnostics that the pods collected for a failure. `nodes` is the job's total number of pods."""
    ranks = [rank for slot in slots for rank in slot.get("ranks", ())]
    parts: list[Any] = [
        _render_headline(failure),
        Text(
            f"Diagnostics of {format_count(len(ranks), 'rank')} from {format_count(len(slots), 'pod')}: {location}",
            "dim",
        ),
    ]
    if missing_slots := find_missing_slots(slots, nodes):
        noun = "pod" if len(missing_slots) == 1 else "pods"
        parts.append(
            Text(f"No diagnostics from {noun} {format_ranges(missing_slots)}: collection or upload failed.", "yellow")
        )
    suspect = _find_suspect(failure)
    for group in group_stacks((_read_stack(rank) for rank in ranks if "stacks" in rank), suspect):
        parts += _render_stack_group(group, suspect=suspect)
    for group in group_stacks(map(_read_stack, _list_children(ranks))):
        parts += _render_stack_group(group, of_children=True)
    if left_out := sum(rank.get("children_left_out", 0) for rank in ranks):
        parts.append(Text(f"\n{left_out} more child processes were not inspected.", "yellow"))
    parts += [part for rank in ranks if rank.get("exit_code") not in (None, 0) for part in _render_last_output(rank)]
    facts = [line for slot in slots if (line := _render_pod(slot))]
    if facts:
        parts += ["", *facts[:MAX_PODS]]
    if len(facts) > MAX_PODS:
        parts.append(Text(f"and {len(facts) - MAX_PODS} more pods", "dim"))
    parts += render_rdma_ports(slots)
    parts += [Text(f"pod {slot.get('slot')}: {slot['error']}", "yellow") for slot in slots if "error" in slot]
    return Group(*parts)


def _render_stack_group(group: StackGroup, *, suspect: int | None = None, of_children: bool = False) -> list[Any]:
    ranks, state = sorted({*group.ranks}), STATES.get(group.process_state, group.process_state or "exited")
    subject = f"rank {format_ranges(ranks)}" if len(ranks) == 1 else f"ranks {format_ranges(ranks)}"
    if of_children:
        subject = f"{len(group.ranks)} {'process' if len(group.ranks) == 1 else 'processes'} of {subject}"
    else:
        state += f", {group.cpu_share:.0%} CPU"
    head = Text.assemble("\n", (subject, "bold"), f"  {state}")
    if suspect in ranks:
        head.append("; suspect" if len(ranks) == 1 else f"; rank {suspect} is the suspect", "bold red")
    if group.collective:
        head.append(f"; last collective: {group.collective}", "dim")
    return [head, _render_indented(group.frames)]


def _render_last_output(rank: Json) -> list[Any]:
    code = int(rank["exit_code"])
    outcome = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    progress = rank.get("progress") or {}
    position = f" after step {progress['step']}, in phase {progress.get('phase', '?')}" if "step" in progress else ""
    head = Text.assemble("\n", (f"rank {rank['rank']}", "bold"), f"  {outcome}{position}; its last lines:")
    lines = _select_last_lines([str(line) for line in rank.get("last_lines", ())])
    return [head, _render_indented(lines or ["(none)"])]


def _select_last_lines(lines: list[str]) -> list[str]:
    """Return the last lines, extended to the start of the last traceback, whose first frames show the user's own code."""
    starts = [index for index, line in enumerate(lines) if TRACEBACK_HEADER in line]
    return lines[min([max(0, len(lines) - MAX_LINES), *starts[-1:]]) :]


def _render_pod(slot: Json) -> Text | None:
    """Summarize a pod's GPU faults, GPU usage, memory usage and node load at the time of collection."""
    files = slot.get("pod") or {}
    memory = slot.get("memory") or {}
    load = next((str(text).split()[0] for path, text in files.items() if path.endswith("loadavg")), None)
    facts = [_format_gpu_fault(fault) for fault in slot.get("gpus", ())]
    if gpus := [gpu for gpu in slot.get("gpu_use", ()) if gpu["total_bytes"]]:
        least, most = (f"{pick(gpu['used_bytes'] for gpu in gpus) / GIB:.1f}" for pick in (min, max))
        busy = sorted(gpu["busy_percent"] or 0 for gpu in gpus)
        total = gpus[0]["total_bytes"] / GIB
        facts.append(f"its GPUs used {least}-{most} of {total:.1f} GiB and were {busy[0]}-{busy[-1]}% busy")
    if used := memory.get("used_bytes"):
        limit = f" of {format_bytes(memory['limit_bytes'])}" if memory["limit_bytes"] else ", without a limit"
        facts.append(f"memory {format_bytes(used)}{limit}")
    if load is not None:
        facts.append(f"node load average {load}")
    return Text(f"pod {slot.get('slot')}: {', '.join(facts)}", "dim") if facts else None


def render_rdma_ports(slots: Sequence[Json]) -> list[Text]:
    """Count the active RDMA ports, and list those that are inactive or have errors, most errors first."""
    ports = [port | {"slot": slot["slot"]} for slot in slots for port in slot.get("rdma_ports", ())]
    if not ports:
        return []
    suspects = [port for port in ports if port["state"] != "ACTIVE" or port["errors"]]
    suspects.sort(key=lambda port: -sum(port["errors"].values()))
    active = sum(port["state"] == "ACTIVE" for port in ports)
    lines = [Text(f"\nActive RDMA ports: {active} of {len(ports)}", "dim")]
    for port in suspects[:MAX_PORTS]:
        counters = "".join(f", {name} {count}" for name, count in port["errors"].items())
        lines.append(Text(f"pod {port['slot']}: {port['name']} is {port['state']}{counters}", "yellow"))
    if len(suspects) > MAX_PORTS:
        lines.append(Text(f"and {len(suspects) - MAX_PORTS} more ports; use --save to get all of them", "dim"))
    return lines


def _format_gpu_fault(fault: Json) -> str:
    if fault.get("unresponsive"):
        return "the GPU driver did not respond"
    action = REQUIRED_REMEDIES.get(fault["recovery"], Remedy.RESET)
    detail = f"XID {fault['xid']}" if fault["xid"] else f"the driver's recommended action is to {action}"
    return f"GPU {fault['gpu']}: {detail}"
