"""The `doctor` and `version` subcommands."""

from importlib import metadata
from typing import Annotated

import typer

from ciuic_api.wire.preflight import Severity
from ciuic_cli.common.console import out, print_line, print_warning
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.tables import render_preflight, render_section
from deepseekjob.cluster import kube
from deepseekjob.cluster.installation import Health, check_installation, list_operators
from deepseekjob.cluster.job_summary import read_preflight
from deepseekjob.errors import ClientError

from .global_options import Context, Kubeconfig
from .options import ClusterOptions, Output


def run_doctor(
    name: Annotated[str | None, typer.Argument(help="Name of the job (default: only check the installation).")] = None,
    output: Output = OutputFormat.TABLE,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Check the installation, and show a job's preflight results and variables. Exits with 1 if there is an error."""
    cluster = cluster_options.connect()
    checks = list(check_installation(cluster))
    job = cluster.get_job(name) if name is not None else {}
    status = job.get("status") or {}
    preflight = read_preflight(job)
    if output is OutputFormat.TABLE:
        out.print(render_section("Installation", ("CHECK", "RESULT", "DETAILS"), [check[:3] for check in checks]))
        for check in checks:
            if check.class_settings:  # A table would wrap and indent it, so that it could not be pasted.
                print(f"Add this to a job, or to a DeepSeekJobClass for namespace {cluster.namespace}:\n")
                print(check.class_settings)
        if name is not None:
            summary = [(status.get("state", ""), status.get("message", ""))]
            for section in (render_section(f"Job {name}", ("STATE", "MESSAGE"), summary), *render_preflight(preflight)):
                out.print(section)
    else:
        rows = [
            {"check": title, "result": str(health), "details": details, "classSettings": settings}
            for title, health, details, settings in checks
        ]
        data: dict[str, object] = {"installation": rows}
        if name is not None:
            data["preflight"] = preflight
        print_data(data, output)
    failed = any(check.health is Health.ERROR for check in checks)
    failed |= any(finding["severity"] == Severity.ERROR for finding in preflight.get("findings", ()))
    raise typer.Exit(int(failed))


def show_version(
    client: Annotated[bool, typer.Option("--client", help="Do not contact the cluster.")] = False,
    output: Output = OutputFormat.TABLE,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
    local: Annotated[bool, typer.Option("--local")] = False,
) -> None:
    """Show the versions of this plugin and of the operator."""
    version = metadata.version("deepseekjob")
    operators = []
    if not client and not local:
        try:
            operators = list_operators(kube.connect(kubeconfig, context, None))
            if not operators:
                print_warning("the operator is not installed in this cluster")
        except ClientError as error:  # Many users may not list Deployments, and still need the plugin's version.
            print_warning(f"the operator's version cannot be read: {error}")
    if output is not OutputFormat.TABLE:
        print_data({"client": {"version": version}, "operators": operators}, output)
        return
    print(f"deepseekjob {version}" if local else f"Client:   {version}")
    for operator in operators:
        print_line(f"Operator: {operator['version']} ({operator['namespace']}/{operator['name']}, {operator['image']})")
