"""The `dashboard` subcommand, which serves the web dashboard on the loopback address."""

import asyncio
import os
import sys
import threading
import webbrowser
from typing import Annotated

import typer

from ciuic_cli.client import kube
from ciuic_cli.common.console import print_hint

from .options import AllNamespaces, Context, Kubeconfig, Namespace


def serve_dashboard(
    name: Annotated[str | None, typer.Argument(help="Name of a job to open (default: the list of jobs).")] = None,
    all_namespaces: AllNamespaces = False,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Local port (default: a free one).", show_default=False)
    ] = 0,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the link.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Open a read-only web dashboard with curves, ranks, failures and logs.

    It runs on this machine and shows only what your Kubernetes credentials can read.
    """
    from ciuic_cli.dashboard.server import Dashboard, start_server  # Importing aiohttp would slow down other commands.

    cluster = kube.connect(kubeconfig, context, namespace)
    if name is not None:
        cluster.get_job(name)  # Report a wrong name in the terminal.
    dashboard = Dashboard(cluster, all_namespaces, f"/jobs/{cluster.namespace}/{name}" if name else "/")

    async def serve() -> None:
        runner, url = await start_server(dashboard, port)
        print(f"Dashboard: {url}{dashboard.start_path}", flush=True)
        if not _has_desktop():
            bound = url.rpartition(":")[2]
            print_hint(f"From another machine, first run:  ssh -L {bound}:127.0.0.1:{bound} THIS_HOST")
        elif not no_browser:  # Some browser commands block until the window is closed.
            threading.Thread(target=webbrowser.open, args=(url + dashboard.launch_path,), daemon=True).start()
        print_hint("The link contains a secret token. Press Ctrl+C to stop.")
        try:
            await asyncio.Event().wait()
        finally:
            await runner.cleanup()

    asyncio.run(serve())


def _has_desktop() -> bool:
    """Return whether a graphical browser can start. Otherwise Python would start a text browser in the terminal."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))
