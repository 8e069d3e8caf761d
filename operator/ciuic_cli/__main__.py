"""The commands of `kubectl deepseek`. Each parses, asks the cluster and prints; the rest lies in the other modules."""

import sys
import time
from dataclasses import replace
from datetime import UTC, datetime
from io import TextIOWrapper
from pathlib import Path
from typing import Annotated

import typer
from rich.live import Live
from rich.text import Text

from ciuic_api import KIND
from ciuic_api.chaos import Chaos
from ciuic_api.names import LABEL_WATCHDOG, NODE_NAME
from ciuic_api.status.job import TERMINAL, State
from ciuic_cli.client.job_summary import Snapshot, avoided, describe_excluded_nodes, snapshot, watched
from ciuic_cli.client.kube import ALL_SECONDS, Cluster
from ciuic_cli.client.s3 import objects_beside
from ciuic_cli.commands.chaos import IN_POD, pod_of
from ciuic_cli.commands.diagnostics import evidence_report, failures, printing, slots, why_none
from ciuic_cli.common.console import console
from ciuic_cli.common.errors import CliError, Refused, Unreachable
from ciuic_cli.views.history import history_view
from ciuic_cli.views.status import job_line, job_list, job_view

from .client import kube as clusters
from .commands import logs as log_lines
from .commands import submit as submitting
from .views import lr_image, lr_series, lr_terminal

LOOK_SECONDS = 1.0
CHART_POINTS = 240
CHART_CHARACTERS = (62, 16)
RANK_COLOURS = ("cyan", "green", "magenta", "yellow", "blue", "red")

app = typer.Typer(
    name="kubectl-deepseek",
    help="Submit DeepSeekJobs, watch them and read their logs.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
out, err = console(), console(stderr=True)

JobName = Annotated[str, typer.Argument(help="The job.")]
Namespace = Annotated[str | None, typer.Option("--namespace", "-n", help="Namespace; default: the context's.")]
Context = Annotated[str | None, typer.Option(help="Context of the kubeconfig.")]
Kubeconfig = Annotated[Path | None, typer.Option(help="Path of the kubeconfig.")]


@app.command()
def status(
    name: Annotated[str | None, typer.Argument(help="A job; default: all jobs of the namespace.")] = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Stay, and show changes until the job is over.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show a job: its state and why, progress, pods, checkpoints, the last failure and what to type next."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    if name is None:
        if watch:
            raise CliError("--watch needs a job's name; `kubectl get dsj --watch` follows all of them")
        _show_all(cluster)
    elif watch:
        raise typer.Exit(_watch(cluster, name))
    else:
        out.print(job_view(_look(cluster, name), datetime.now(UTC), cluster.options), crop=False)


@app.command()
def history(
    name: JobName,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show a job's newest failures: what was done about each, how long each part of it took, and what was lost."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    out.print(history_view(cluster.job(name)), crop=False)


@app.command()
def logs(
    name: JobName,
    rank: Annotated[str, typer.Option("--rank", "-r", help="A rank's number, all, or failed.")] = "0",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stay, and print lines as they come.")] = False,
    tail: Annotated[int | None, typer.Option(min=0, help="Only the last lines, of each pod.")] = None,
    json: Annotated[
        bool, typer.Option("--json", help="The trainer's records instead, a JSON object in each line.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Print what ranks have written: one, all, or those of the last failure."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    job = _look(cluster, name)
    selection = replace(log_lines.select(job, rank), records=json)
    if selection.remark:
        err.print(Text(selection.remark, style="yellow"), soft_wrap=True)
    lines = (
        log_lines.followed(lambda: _look(cluster, name), selection, cluster.log_lines, tail)
        if follow
        else log_lines.recorded(job, selection, cluster.log_lines, tail)
    )
    for line in lines:
        _print_line(line)


@app.command()
def evidence(
    name: JobName,
    save: Annotated[Path | None, typer.Option(help="Also write the files, with all stacks, into this folder.")] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """What was kept of the newest failure or standstill that left something: where ranks were, what they said last, memory and
    load. Read from the job's S3, or from its pods."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    job = cluster.job(name)
    failure, *older = failures(job)
    files, where = _kept_in_store(cluster, job, failure)
    if not files:
        files, where = _kept_in_pods(cluster, job, failure), "kept in the pods, and gone with them"
    none_left = "" if files else why_none(job, failure)
    while not files and older:
        failure = older.pop(0)
        files, where = _kept_in_store(cluster, job, failure)
    if not files:
        logs = f"kubectl deepseek logs {job['metadata']['name']}{_place_option(cluster)} --rank all"
        raise CliError(f"{none_left}; `{logs}` shows what ranks said")
    if none_left:
        _warn(f"{none_left}; this is of the one before it that left something")
    if save is not None:
        save.mkdir(parents=True, exist_ok=True)
        for file, data in files.items():
            (save / file).write_bytes(data)
    out.print(evidence_report(failure, slots(files), where, job["spec"]["nodes"]), crop=False)
    if save is not None:
        _hint(f"{len(files)} files written to {save}")


@app.command()
def submit(
    file: Annotated[Path, typer.Argument(help="YAML with one or more jobs, and ConfigMaps and Secrets they read.")],
    force_conflicts: Annotated[bool, typer.Option(help="Set fields that somebody else has set.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Check a job's file and apply it."""
    submission = submitting.read(_read(file), str(file))
    for warning in submission.warnings:
        _warn(warning)
    memory = {} if submission.warnings else {job["metadata"]["name"]: submitting.memory(job) for job in submission.jobs}
    cluster = clusters.connect(kubeconfig, context, namespace)
    for document in submission.documents:
        _apply(_place(cluster, document, namespace), document, force_conflicts)
    for job in submission.jobs:
        name = job["metadata"]["name"]
        if needed := memory.get(name):
            err.print(Text(f"{name} needs {needed}", "dim"), soft_wrap=True)
        if not watched(job):
            err.print(
                Text(f'{name} is not restarted when it fails; the label {LABEL_WATCHDOG}: "true" changes that', "dim"),
                soft_wrap=True,
            )
        _say_how_to_watch(_place(cluster, job, namespace), name)


@app.command()
def suspend(
    name: JobName,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Stop a job gracefully and give its nodes free until it is resumed; the built-in trainer writes a last checkpoint."""
    _switch(clusters.connect(kubeconfig, context, namespace), name, suspended=True)


@app.command()
def resume(
    name: JobName,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Let a suspended job go on from where it stopped."""
    _switch(clusters.connect(kubeconfig, context, namespace), name, suspended=False)


@app.command()
def restart(
    name: JobName,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """End the ranks and start them again in the same pods, from the newest checkpoint; free, and also without watchdog."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    job = cluster.job(name)
    seen = snapshot(job, [])
    if seen.over:
        raise CliError(f"{name} is over ({seen.state}); there is nothing to restart")
    if seen.state in (State.SUSPENDING, State.SUSPENDED):
        raise CliError(f"{name} is suspended; `kubectl deepseek resume {name}{_place_option(cluster)}` starts it")
    if not seen.released:
        raise CliError(
            f"the ranks of {name} are about to start ({seen.state}: {seen.reason}); there is nothing to restart"
        )
    cluster.restart(job, datetime.now(UTC))
    out.print(f"the ranks of {name} are restarted")
    _say_how_to_watch(cluster, name)


@app.command()
def avoid_node(
    name: JobName,
    node: Annotated[str, typer.Argument(help="The node.")],
    undo: Annotated[bool, typer.Option("--undo", help="Let pods go there again.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Keep new pods of a job off a node. One that is there trains on until the next restart, and then moves."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    job = cluster.job(name)
    seen = snapshot(job, cluster.pods(job))
    if seen.over:
        raise CliError(f"{name} is over ({seen.state}); it makes no new pods")
    if not NODE_NAME.fullmatch(node):
        raise CliError(f"{node!r} is no name of a node; `kubectl get nodes` lists them")
    nodes = avoided(job)
    judged = describe_excluded_nodes(job.get("status") or {}).get(node)
    if undo and judged:
        if node in nodes:
            cluster.avoid(job, [one for one in nodes if one != node])
            out.print(f"{name} is not asked to keep off {node} any more")
        out.print(Text(f"--undo does not change the operator's own judgement: {judged}"), soft_wrap=True)
        return
    if (node in nodes) is not undo:
        out.print(f"{name} {'does not keep' if undo else 'keeps'} off {node} {'' if undo else 'already'}".rstrip())
        return
    if not undo and cluster.lacks_node(node):
        raise CliError(f"there is no node {node}; `kubectl get nodes` lists them")
    cluster.avoid(job, [one for one in nodes if one != node] if undo else [*nodes, node])
    there = [pod.name for pod in seen.pods if pod.node == node]
    out.print(f"new pods of {name} {'may go to' if undo else 'keep off'} {node} {'again' if undo else ''}".rstrip())
    if there and not undo:
        stay = f"{', '.join(there)} {'stays' if len(there) == 1 else 'stay'}"
        _hint(f"{stay} there until the next restart; now:  kubectl deepseek restart {name}{_place_option(cluster)}")


@app.command()
def chaos(
    what: Annotated[Chaos, typer.Argument(help="What is to happen.", metavar="CLASS")],
    name: JobName,
    rank: Annotated[int, typer.Option("--rank", "-r", min=0, help="To which rank, or to the pod of which.")] = 0,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Hurt a job on purpose, to see that it recovers: kill, segfault, exit, error, stop, loop, lock, gil, collective,
    input, slow, memory, disk, nan, delete-pod, evict-pod. Where the chart allows it (chaos.allowed)."""
    cluster = clusters.connect(kubeconfig, context, namespace)
    job = cluster.job(name)
    seen = snapshot(job, [])
    if seen.over:
        raise CliError(f"{name} is over ({seen.state}); there is nothing to hurt")
    pod = pod_of(cluster.pods(job), seen, rank)
    where = f"rank {rank} (pod {pod['metadata']['name']}, node {pod['spec'].get('nodeName', 'none')})"
    if what.targets_pod:
        cluster.delete_pod(pod["metadata"]["name"], evict=what is Chaos.EVICT_POD)
    else:
        code, said = cluster.execute(pod["metadata"]["name"], (*IN_POD, what.value, str(rank)), ALL_SECONDS)
        if code:
            raise CliError(f"{said or f'exit code {code}'} ({where})")
    out.print(Text(f"{where}: {what.value}"), soft_wrap=True)
    _say_how_to_watch(cluster, name)


@app.command()
def lr(
    file: Annotated[Path, typer.Argument(help="YAML with one or more jobs.")],
    draw: Annotated[Path | None, typer.Option(help="Also draw into this file: .png or .svg.")] = None,
) -> None:
    """Draw the learning rates that a job's file plans. Asks no cluster and changes nothing."""
    submission = submitting.read(_read(file), str(file))
    for warning in submission.warnings:
        raise CliError(warning)
    trainings = {job["metadata"]["name"]: submitting.training(job) for job in submission.jobs}
    found = [(name, lr_series.plan(training, CHART_POINTS)) for name, training in trainings.items() if training]
    if not found:
        raise CliError(f"{file} holds no job with spec.training; a command keeps its own learning rate")
    if draw is not None and len(found) > 1:
        raise CliError(f"{file} holds {len(found)} jobs and --draw names one file; give a file with one job")
    if draw is not None and draw.suffix not in (".png", ".svg"):
        raise CliError(f"--draw is {draw}; let its name end with .png or .svg")
    for name, plan in found:
        out.print(Text(f"{name}: {plan.title}", style="bold"))
        out.print(lr_terminal.terminal(plan, *CHART_CHARACTERS), crop=False, no_wrap=True)
        for landmark, step in plan.landmarks:
            out.print(f"{landmark:>20}  step {step:<10,} {', '.join(f'{rate:.3e}' for rate in plan.at(step))}")
        if draw is not None:
            draw.write_bytes(lr_image.png(plan) if draw.suffix == ".png" else lr_image.svg(plan).encode())


def _kept_in_store(cluster: Cluster, job: submitting.Json, failure: submitting.Json) -> tuple[dict[str, bytes], str]:
    """And where that is. Nothing where the store, or its keys, are for others only: the pods have the same."""
    place = failure.get("diagnosticsURI")
    if not place:
        return {}, ""
    checkpoint = job["spec"].get("checkpoint") or {}
    secret = checkpoint.get("secretName")
    try:
        return objects_beside(place, checkpoint, cluster.secret(secret) if secret else {}), place.rpartition("/")[0]
    except CliError as error:
        _warn(f"{error}; the pods are asked")
        return {}, ""


def _kept_in_pods(cluster: Cluster, job: submitting.Json, failure: submitting.Json) -> dict[str, bytes]:
    pods = [pod["metadata"]["name"] for pod in cluster.pods(job) if pod["status"].get("phase") == "Running"]
    answers = cluster.execute_in(pods, printing(failure.get("attempt", 0)))
    if silent := len(pods) - len(answers):
        _warn(f"{silent} of {len(pods)} pods did not answer")
    return {f"{pod}.json": text.encode() for pod, (code, text) in answers.items() if code == 0}


def _end(job: submitting.Json) -> str:
    """How it ended; empty while it has not."""
    state = str((job.get("status") or {}).get("state", ""))
    return state if state in TERMINAL else ""


def _switch(cluster: Cluster, name: str, suspended: bool) -> None:
    job = cluster.job(name)
    if state := _end(job):
        raise CliError(f"{name} is over ({state}); there is nothing to {'suspend' if suspended else 'resume'}")
    if bool((job["spec"].get("runPolicy") or {}).get("suspend")) is suspended:
        out.print(f"{name} {'is suspended already' if suspended else 'is not suspended'}")
        return
    try:
        cluster.suspend(job, suspended)
    except Refused as error:
        raise CliError(submitting.explain(error, job)) from error
    out.print(f"{name} stops gracefully and gives its nodes free" if suspended else f"{name} goes on")
    _say_how_to_watch(cluster, name)


def _say_how_to_watch(cluster: Cluster, name: str) -> None:
    _hint(f"watch it:  kubectl deepseek status {name}{_place_option(cluster)} --watch")


def _place_option(cluster: Cluster) -> str:
    return f" -n {cluster.namespace}{cluster.options}"


def _hint(text: str) -> None:
    """Beside what was asked for, so not into a pipe; whole, so that it can be copied."""
    err.print(Text(text, style="dim"), soft_wrap=True)


def _read(file: Path) -> str:
    """`-` is what comes by a pipe, as for kubectl."""
    try:
        return sys.stdin.read() if str(file) == "-" else file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise CliError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _place(cluster: Cluster, document: submitting.Json, asked: str | None) -> Cluster:
    """Where a document goes: its own namespace, else the command line's or the context's."""
    own = document["metadata"].get("namespace") or cluster.namespace
    if asked is not None and own != asked:
        raise CliError(f"the file says namespace {own}, the command line {asked}; make them equal")
    return cluster.within(own)


def _end_of(cluster: Cluster, document: submitting.Json) -> str:
    """The state of a job of this name that has ended; else nothing."""
    if document["kind"] != KIND:
        return ""
    try:
        return _end(cluster.job(document["metadata"]["name"]))
    except CliError:
        return ""


def _apply(cluster: Cluster, document: submitting.Json, force: bool) -> None:
    try:
        new, warnings = cluster.apply(document, force)
    except Refused as error:
        if (state := _end_of(cluster, document)) and error.causes:
            name = document["metadata"]["name"]
            raise CliError(
                f"{name} is over ({state}) and can not be changed: delete it and submit it again, it goes on from its"
                " newest checkpoint"
            ) from error
        raise CliError(submitting.explain(error, document)) from error
    except Unreachable as error:
        raise Unreachable(f"{error}{submitting.suggest_spec_path(document)}") from error
    for warning in warnings:
        _warn(warning)
    what = f"{document['kind'].lower()} {document['metadata']['name']}"
    out.print(f"{what} {'created' if new else 'applied'} in namespace {cluster.namespace}")


def _warn(text: str) -> None:
    err.print(Text(f"warning: {text}", style="yellow"), soft_wrap=True)


def _look(cluster: Cluster, name: str) -> Snapshot:
    job = cluster.job(name)
    return snapshot(job, cluster.pods(job))


def _show_all(cluster: Cluster) -> None:
    jobs = [snapshot(job, []) for job in cluster.jobs()]
    if not jobs:
        out.print(f"no jobs in namespace {cluster.namespace}")
        return
    out.print(job_list(jobs, datetime.now(UTC)))


def _watch(cluster: Cluster, name: str) -> int:
    """0 when the job is complete in the end, 1 when it failed. Outlives an API server that is away for a while."""
    job = _look(cluster, name)
    if not out.is_terminal:
        return _watch_lines(cluster, name, job)
    first = job_view(job, datetime.now(UTC), cluster.options, cropped=True)
    try:
        with Live(first, console=out, auto_refresh=False, vertical_overflow="crop", transient=True) as live:
            while not job.over:
                time.sleep(LOOK_SECONDS)
                try:
                    job = _look(cluster, name)
                except Unreachable as error:
                    live.console.print(Text(f"{error}; trying again", style="dim"), soft_wrap=True)
                    continue
                live.update(job_view(job, datetime.now(UTC), cluster.options, cropped=True), refresh=True)
    finally:  # whole, so that it can be copied, and stays also after Ctrl-C
        out.print(job_view(job, datetime.now(UTC), cluster.options), crop=False)
    return int(job.state == "Failed")


def _watch_lines(cluster: Cluster, name: str, job: Snapshot) -> int:
    shown = ""
    while True:
        line = job_line(job)
        if line != shown:
            print(f"{datetime.now():%H:%M:%S}  {line}", flush=True)
            shown = line
        if job.over:
            return int(job.state == "Failed")
        time.sleep(LOOK_SECONDS)
        try:
            job = _look(cluster, name)
        except Unreachable as error:
            err.print(Text(f"{error}; trying again", style="dim"), soft_wrap=True)


def _print_line(line: str) -> None:
    found = log_lines.PREFIX.match(line)
    if not out.is_terminal or found is None:
        print(line, flush=True)
        return
    colour, said = RANK_COLOURS[int(found[1]) % len(RANK_COLOURS)], line[found.end() :]
    out.print(Text.assemble((found[0], colour), (said, "dim" if said.startswith("{") else "")), soft_wrap=True)


def main() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # of a terminal that lacks a character
    try:
        app()
    except CliError as error:
        err.print(Text.assemble(("error: ", "bold red"), str(error)), soft_wrap=True)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:
        sys.stderr.close()  # `kubectl deepseek logs | head`
    except OSError as error:  # of a file that somebody has named, mostly
        why = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        err.print(Text.assemble(("error: ", "bold red"), why), soft_wrap=True)
        sys.exit(1)


if __name__ == "__main__":
    main()
