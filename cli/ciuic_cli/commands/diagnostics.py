"""The `diagnostics` subcommand, which shows the stack traces and last output that agents collected for a failure or
stall."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.padding import Padding
from rich.text import Text

from ciuic.protocol.units import format_bytes
from ciuic_api.gpu_recovery import REQUIRED_REMEDIES, Remedy
from ciuic_api.plurals import format_count
from ciuic_api.records import Incident, StackGroup
from ciuic_api.stacks import group_stacks
from ciuic_cli.common.console import is_local, out, print_hint, print_warning
from ciuic_cli.common.output import OutputFormat, print_data
from deepseekjob.cluster.diagnostics import (
    Diagnostics,
    find_suspect,
    list_ranks,
    read_diagnostics,
    read_incidents,
    read_stack,
)
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ClientError

from .options import ClusterOptions, JobName, Output, format_options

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
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Show stack traces, output and resource usage from the last failure or stall.

    The diagnostics are read from the job's store. Without it, the command shows the stack traces and the last lines
    that the operator has kept.
    """
    cluster = cluster_options.connect()
    job = cluster.get_job(name)
    diagnostics = _find_diagnostics(cluster, job)
    if output is OutputFormat.TABLE:
        nodes = job["status"].get("nodes") or job["spec"]["nodes"]  # An elastic job may run on fewer nodes.
        out.print(render_diagnostics(diagnostics, nodes), crop=False)
    else:
        failure = diagnostics.incident.problem | {"attempt": diagnostics.incident.attempt}
        data = {"failure": failure, "evidence": diagnostics.evidence, "pods": diagnostics.pods}
        print_data(data, output)
    if RunLocation.from_job(job) is None:
        print_hint("To also keep child processes, GPUs, memory and RDMA ports, set checkpoint.path.")
    if save is not None:
        files = diagnostics.files or {"summary.json": msgspec.json.encode(diagnostics.incident)}
        save.mkdir(parents=True, exist_ok=True)
        for file, content in files.items():
            (save / file).write_bytes(content)
        print_hint(f"{format_count(len(files), 'file')} written to {save}.")


def _find_diagnostics(cluster: Cluster, job: Json) -> Diagnostics:
    """Return the diagnostics of the newest incident or, for a failure that has none, of an earlier one.

    Raises ClientError.
    """
    name = job["metadata"]["name"]
    incidents, records_error = read_incidents(cluster, job)
    if not incidents:
        raise ClientError(f"no failure has been recorded for {name}; `kubectl deepseek status {name}` shows its state")
    newest, *older = reversed(incidents)
    if diagnostics := read_diagnostics(cluster, job, newest):
        return diagnostics
    problem = _explain_missing(newest, records_error)
    earlier = [incident for incident in older if incident.evidence or "diagnosticsURI" in incident.problem]
    if newest.is_failure and earlier and (diagnostics := read_diagnostics(cluster, job, earlier[0])):
        print_warning(f"{problem}. Showing attempt {earlier[0].attempt} instead.")
        return diagnostics
    command = f"kubectl deepseek logs {name}{format_options(cluster)} --rank all"
    raise ClientError(f"{problem}; `{command}` shows the ranks' output")


def _explain_missing(incident: Incident, records_error: str) -> str:
    if records_error:
        return f"the summary of the diagnostics cannot be read: {records_error}"
    if not incident.is_failure:
        return "the diagnostics of the stall are not collected yet; try again in a few seconds"
    return (
        f"no diagnostics exist for the failure in attempt {incident.attempt}: either {incident.reason} produces none,"
        " or they have not been delivered"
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


def format_ranges(numbers: Sequence[int]) -> str:
    """Format sorted integers as ranges, for example `0-2, 5` for 0, 1, 2 and 5."""
    ranges: list[list[int]] = []  # Each has its first number and, if that differs, its last one.
    for number in numbers:
        if ranges and number == ranges[-1][-1] + 1:
            ranges[-1][1:] = [number]
        else:
            ranges.append([number])
    return ", ".join("-".join(map(str, ends)) for ends in ranges)


def format_members(noun: str, numbers: Sequence[int]) -> str:
    """Name ranks or pods by their sorted numbers, such as `rank 3` or `ranks 0-2, 5`."""
    if len(numbers) != 1:
        noun += "s"
    return f"{noun} {format_ranges(numbers)}"


def render_diagnostics(diagnostics: Diagnostics, nodes: int) -> Group:
    """Render what the pods collected for an incident. `nodes` is the job's total number of pods."""
    incident = diagnostics.incident
    evidence = diagnostics.evidence
    slots = diagnostics.pods
    ranks = list_ranks(slots)
    origin = "this machine" if is_local.get() else format_count(evidence.pods, "pod")
    source = diagnostics.uri or "the summary in the job's records"
    parts: list[Any] = [
        Text.assemble((incident.reason, "red"), f", attempt {incident.attempt}: {incident.problem.get('cause', '')}"),
        Text(f"Diagnostics from {origin}: {source}", "dim"),
    ]
    missing_slots = sorted({*range(nodes)} - {slot["slot"] for slot in slots})
    if slots and missing_slots and evidence.stalled:  # A rank's failure is recorded only by its own pod.
        missing = format_members("pod", missing_slots)
        parts.append(Text(f"No diagnostics from {missing}: collection or upload failed.", "yellow"))
    for group in evidence.stacks:
        parts += _render_stack_group(group, suspect=find_suspect(incident))
    if evidence.omitted_ranks:
        parts.append(
            Text(f"\nThe stacks of {format_count(evidence.omitted_ranks, 'more rank')} are omitted.", "yellow")
        )
    for group in group_stacks(map(read_stack, _list_children(ranks))):
        parts += _render_stack_group(group, of_children=True)
    if left_out := sum(rank.get("children_left_out", 0) for rank in ranks):
        parts.append(Text(f"\n{left_out} more child processes were not inspected.", "yellow"))
    exits = {rank["rank"]: _describe_exit(rank) for rank in ranks if rank.get("exit_code")}
    for entry in evidence.output:
        head = Text.assemble("\n", (f"rank {entry.rank}", "bold"), f"  {exits.get(entry.rank, '')}its last lines:")
        parts += [head, _render_indented(entry.lines or ["(none)"])]
    return Group(*parts, *_render_pods(slots))


def _render_pods(slots: Sequence[Json]) -> list[Any]:
    """Render the resources and RDMA ports of the pods, and the errors of their collection."""
    parts: list[Any] = []
    facts = list(filter(None, map(_render_pod, slots)))
    if facts:
        parts += ["", *facts[:MAX_PODS]]
    if len(facts) > MAX_PODS:
        parts.append(Text(f"and {len(facts) - MAX_PODS} more pods", "dim"))
    parts += render_rdma_ports(slots)
    parts += [Text(f"pod {slot.get('slot')}: {slot['error']}", "yellow") for slot in slots if "error" in slot]
    return parts


def _render_stack_group(group: StackGroup, *, suspect: int | None = None, of_children: bool = False) -> list[Any]:
    ranks = sorted({*group.ranks})
    state = STATES.get(group.process_state, group.process_state or "exited")
    subject = format_members("rank", ranks)
    if of_children:
        noun = "process" if len(group.ranks) == 1 else "processes"
        subject = f"{len(group.ranks)} {noun} of {subject}"
    else:
        state += f", {group.cpu_share:.0%} CPU"
    head = Text.assemble("\n", (subject, "bold"), f"  {state}")
    if ranks == [suspect]:
        head.append("; suspect", "bold red")
    elif suspect in ranks:
        head.append(f"; rank {suspect} is the suspect", "bold red")
    if group.collective:
        head.append(f"; last collective: {group.collective}", "dim")
    return [head, _render_indented(group.frames)]


def _describe_exit(rank: Json) -> str:
    code = int(rank["exit_code"])
    outcome = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    progress = rank.get("progress") or {}
    if "step" in progress:
        outcome += f" after step {progress['step']}, in phase {progress.get('phase', '?')}"
    return f"{outcome}; "


def _render_indented(lines: Iterable[str]) -> Padding:
    return Padding(Text("\n".join(lines)), (0, 0, 0, 4), expand=False)


def _render_pod(slot: Json) -> Text | None:
    """Summarize a pod's GPU faults, GPU usage, memory usage and node load at the time of collection."""
    facts = [_format_gpu_fault(fault) for fault in slot.get("gpus", ())]
    if gpus := [gpu for gpu in slot.get("gpu_use", ()) if gpu["total_bytes"]]:
        used = [gpu["used_bytes"] / GIB for gpu in gpus]
        busy = [gpu["busy_percent"] or 0 for gpu in gpus]
        total = gpus[0]["total_bytes"] / GIB
        facts.append(
            f"its GPUs used {min(used):.1f}-{max(used):.1f} of {total:.1f} GiB and were {min(busy)}-{max(busy)}% busy"
        )
    memory = slot.get("memory") or {}
    if used_bytes := memory.get("used_bytes"):
        limit = f" of {format_bytes(memory['limit_bytes'])}" if memory["limit_bytes"] else ", without a limit"
        facts.append(f"memory {format_bytes(used_bytes)}{limit}")
    for path, text in (slot.get("pod") or {}).items():
        if path.endswith("loadavg"):
            facts.append(f"node load average {str(text).split()[0]}")
            break
    if not facts:
        return None
    origin = "this machine" if is_local.get() else f"pod {slot.get('slot')}"
    return Text(f"{origin}: {', '.join(facts)}", "dim")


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
    if fault["xid"]:
        return f"GPU {fault['gpu']}: XID {fault['xid']}"
    action = REQUIRED_REMEDIES.get(fault["recovery"], Remedy.RESET)
    return f"GPU {fault['gpu']}: the driver's recommended action is to {action}"
