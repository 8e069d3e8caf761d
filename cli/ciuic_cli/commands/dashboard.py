"""The `dashboard` subcommand, which serves the web dashboard on the loopback address."""

import asyncio
import os
import sys
import threading
import webbrowser
from contextlib import closing
from typing import Annotated

import typer

from ciuic_api.names import default_run
from ciuic_cli.common.console import print_hint
from deepseekjob.cluster import kube
from deepseekjob.cluster.store import build_store_settings, find_newest_run
from deepseekjob.errors import NotFoundError

from .options import AllNamespaces, ClusterOptions, StoreEndpoint, StorePath, StoreSecret


def serve_dashboard(
    name: Annotated[str | None, typer.Argument(help="Job to open, even a deleted one (default: the list).")] = None,
    all_namespaces: AllNamespaces = False,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Local port (default: a free one).", show_default=False)
    ] = 0,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the link.")] = False,
    store: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    *,
    cluster_options: ClusterOptions,
) -> None:
    from ciuic_cli.dashboard.server import Dashboard, start_server  # Importing aiohttp would slow down other commands.

    cluster = cluster_options.connect()
    settings = build_store_settings(store, store_secret, store_endpoint, is_local=cluster_options.local)
    route = "/" if name is None else _find_route(cluster, name, settings)
    dashboard = Dashboard(cluster, all_namespaces, route, settings)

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


def _find_route(cluster: kube.Cluster, name: str, settings: kube.Json) -> str:
    """Return the page of a job, which may have been deleted. A wrong name is reported here, in the terminal."""
    from ciuic_cli.dashboard import queries, runs

    try:
        cluster.get_job(name)
    except NotFoundError as missing:
        run_id = default_run(cluster.namespace, name).replace("/", runs.ID_SEPARATOR)
        with closing(runs.Stores(settings)) as stores:
            try:
                default = stores.require(cluster, run_id)
                newest = None if settings or cluster.is_local else find_newest_run(cluster, name, default)
                if newest is not None and newest.found is not None:
                    run_id = runs.format_run_id(default, newest.found.key)
                queries.describe_run(stores, cluster, run_id)
            except NotFoundError:
                raise missing from None
        return f"/runs/{cluster.namespace}/{run_id}"
    return f"/jobs/{cluster.namespace}/{name}"


def _has_desktop() -> bool:
    """Return whether a graphical browser can start. Otherwise Python would start a text browser in the terminal."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))
