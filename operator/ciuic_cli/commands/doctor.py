"""The `doctor` subcommand."""

from typing import Annotated

import typer

from ciuic_api.wire.preflight import Severity
from ciuic_cli.client import kube
from ciuic_cli.client.installation import Health, check_installation
from ciuic_cli.common.console import out
from ciuic_cli.views.preflight import render_preflight, render_section

from .options import Context, Kubeconfig, Namespace


def run_doctor(
    name: Annotated[str | None, typer.Argument(help="Name of the job (default: only check the installation).")] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Check the installation, and show a job's preflight results and variables. Exits with 1 if there is an error."""
    cluster = kube.connect(kubeconfig, context, namespace)
    checks = list(check_installation(cluster))
    out.print(render_section("Installation", ("CHECK", "RESULT", "DETAILS"), checks))
    failed = any(health is Health.ERROR for _, health, _ in checks)
    if name is not None:
        status = cluster.get_job(name).get("status") or {}
        out.print(
            render_section(f"Job {name}", ("STATE", "MESSAGE"), [(status.get("state", ""), status.get("message", ""))])
        )
        preflight = status.get("preflight", {})
        for section in render_preflight(preflight):
            out.print(section)
        failed |= any(finding["severity"] == Severity.ERROR for finding in preflight.get("findings", ()))
    raise typer.Exit(int(failed))
