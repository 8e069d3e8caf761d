"""The `nodes` subcommand, which lists, confirms and clears the verdicts about faulty nodes."""

import enum
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated

import typer

from ciuic.protocol.units import format_duration
from ciuic_api.verdicts import (
    NODE_RECORD_NAME,
    NODE_RECORDS,
    Verdict,
    VerdictPolicy,
    VerdictRecord,
    build_node_record,
    parse_node_record,
)
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.tables import render_section
from deepseekjob.cluster import kube
from deepseekjob.cluster.job_summary import describe_excluded_nodes, read_status
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.errors import ApiRejectedError, ClientError, NotFoundError

from .options import ClusterOptions, Output

RECORD_PATH = NODE_RECORDS.path(name=NODE_RECORD_NAME)


class Action(enum.StrEnum):
    LIST = "list"
    CONFIRM = "confirm"
    CLEAR = "clear"


def manage_nodes(
    action: Annotated[Action, typer.Argument(help="What to do with the verdicts.")] = Action.LIST,
    node: Annotated[str | None, typer.Argument(help="Name of the node. Required for confirm and clear.")] = None,
    output: Output = OutputFormat.TABLE,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """List the nodes that jobs have found faulty. New pods prefer other nodes.

    Administrators can confirm a verdict, which applies it to all namespaces, or clear it after a repair.
    With --namespace, only the verdicts from that namespace are selected.
    Users without access to the cluster's record see the nodes that the jobs in their namespace exclude.
    """
    if action is not Action.LIST and node is None:
        raise ClientError(f"the node is missing; run `kubectl deepseek nodes {action} NODE`")
    if action is not Action.LIST and output is not OutputFormat.TABLE:
        raise ClientError(f"--output cannot be combined with {action}; remove it")
    cluster = cluster_options.connect()
    now = datetime.now(UTC).replace(microsecond=0)
    namespace = cluster_options.namespace
    try:
        body = _read_record(cluster)
        record = parse_node_record(body)
        selected = [
            verdict
            for verdict in record.list_current(now)
            if node in (None, verdict.node) and namespace in (None, verdict.namespace)
        ]
        if action is Action.LIST:
            _print_verdicts(selected, record.policy, output, now)
            return
        if not selected:
            source = f" from namespace {namespace}" if namespace is not None else ""
            raise ClientError(f"there is no verdict about node {node}{source}; `kubectl deepseek nodes` lists them")
        cluster.replace_object(RECORD_PATH, build_node_record(_apply_action(record, selected, action, now), body))
        if action is Action.CONFIRM:
            out.print(f"Confirmed node {node}. New pods in all namespaces will prefer other nodes.")
        else:
            out.print(f"Cleared node {node}.")
    except ApiRejectedError as error:
        if error.code == 409:
            raise ClientError("the verdicts changed while this command was running; run it again") from error
        if error.code != 403:
            raise
        if action is not Action.LIST:
            message = f"you may not {action} verdicts, which needs get and update on {NODE_RECORDS.plural}"
            raise ClientError(f"{message}; ask a cluster administrator") from error
        _print_exclusions(cluster, node, output)


def _read_record(cluster: Cluster) -> Json:
    try:
        return cluster.get_object(RECORD_PATH)
    except NotFoundError:
        pass
    # The operator creates the record for its first verdict, so only a missing resource is an error.
    try:
        resources = cluster.get_object(kube.JOBS)["resources"]
    except NotFoundError:
        resources = []
    if all(resource["name"] != NODE_RECORDS.plural for resource in resources):
        raise ClientError(
            f"the CRD {NODE_RECORDS.plural}.{NODE_RECORDS.group} is missing; install or upgrade the chart"
        )
    return {}


def _apply_action(record: VerdictRecord, selected: Sequence[Verdict], action: Action, now: datetime) -> VerdictRecord:
    verdicts = [verdict for verdict in record.verdicts if verdict not in selected]
    if action is Action.CONFIRM:
        verdicts += [verdict.model_copy(update={"confirmed_at": now}) for verdict in selected]
    return VerdictRecord(policy=record.policy, verdicts=tuple(verdicts))


def _print_verdicts(verdicts: Sequence[Verdict], policy: VerdictPolicy, output: OutputFormat, now: datetime) -> None:
    if policy.max_per_namespace == 0:
        print_warning("verdicts are turned off, because the chart value badNodes.maxPerNamespace is 0")
    if output is not OutputFormat.TABLE:
        print_data(VerdictRecord(policy=policy, verdicts=tuple(verdicts)).to_json(), output)
        return
    if not verdicts:
        out.print("There are no verdicts about faulty nodes.")
        return
    rows = [
        (
            verdict.node,
            verdict.problem,
            verdict.namespace,
            "all namespaces" if policy.affects_all_namespaces(verdict) else "its namespace",
            "no" if verdict.confirmed_at is None else "yes",
            format_duration((now - verdict.at).total_seconds()),
            format_duration((policy.get_expiry(verdict) - now).total_seconds()),
        )
        for verdict in sorted(verdicts, key=lambda verdict: (verdict.node, verdict.namespace))
    ]
    headers = ("NODE", "PROBLEM", "NAMESPACE", "AFFECTS", "CONFIRMED", "AGE", "EXPIRES IN")
    out.print(render_section("Faulty nodes", headers, rows))


def _print_exclusions(cluster: Cluster, selected_node: str | None, output: OutputFormat) -> None:
    """Print what a tenant may know, which is in the status of its own jobs."""
    print_hint(
        f"You may not read the cluster's verdicts ({NODE_RECORDS.plural})."
        f" These are the nodes that jobs in namespace {cluster.namespace} exclude."
    )
    rows = [
        {"node": node, "job": job["metadata"]["name"], "description": description}
        for job in cluster.list_jobs()
        for node, description in describe_excluded_nodes(read_status(job)).items()
        if selected_node in (None, node)
    ]
    if output is not OutputFormat.TABLE:
        print_data({"excludedNodes": rows}, output)
    elif rows:
        cells = [(row["job"], row["description"]) for row in rows]
        out.print(render_section("Excluded nodes", ("JOB", "NODE"), cells))
    else:
        out.print(f"No job in namespace {cluster.namespace} excludes a node.")
