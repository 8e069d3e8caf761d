"""Real Prometheus and Alertmanager processes, from Debian's packages."""

import json
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tools.localcluster import packages
from tools.localcluster.layout import Layout
from tools.processes.api_server import free_ports
from tools.processes.waiting import GUARD_SECONDS, until

PROMETHEUS = packages.AptPackage("prometheus", ("prometheus", "promtool"))


def install_prometheus() -> Path:
    """Extract Prometheus and promtool into the cache, and return their directory."""
    layout = Layout.from_environment()
    directory = layout.cache / PROMETHEUS.key
    if not all((directory / name).exists() for name in PROMETHEUS.executables):
        directory.mkdir(exist_ok=True)
        packages.extract(layout, PROMETHEUS, directory)
    return directory


@contextmanager
def run_alertmanager(directory: Path, webhook_url: str, port: int | None = None) -> Iterator[str]:
    """Run an Alertmanager that forwards every alert to a webhook at once, and yield its URL."""
    packages.ensure(Layout.from_environment(), {"prometheus-alertmanager": "prometheus-alertmanager"})
    configuration = {
        "route": {"receiver": "oncall", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "100ms"},
        "receivers": [{"name": "oncall", "webhook_configs": [{"url": f"{webhook_url}/oncall"}]}],
    }
    command = ["prometheus-alertmanager", f"--storage.path={directory / 'alertmanager'}", "--cluster.listen-address="]
    with _run_server(command, configuration, directory / "alertmanager.yml", port) as url:
        yield url


@contextmanager
def run_prometheus(directory: Path, configuration: dict[str, Any]) -> Iterator[str]:
    """Run Prometheus and yield its URL."""
    command = [str(install_prometheus() / "prometheus"), f"--storage.tsdb.path={directory / 'prometheus'}"]
    with _run_server(command, configuration, directory / "prometheus.yml") as url:
        yield url


def call_api(url: str, path: str, parameters: dict[str, Any]) -> Any:
    """Return the data of a Prometheus API response. Raises HTTPError for an invalid query."""
    address = f"{url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.urlopen(address, timeout=GUARD_SECONDS) as response:
        return json.load(response)["data"]


@contextmanager
def _run_server(
    command: Sequence[str], configuration: dict[str, Any], file: Path, port: int | None = None
) -> Iterator[str]:
    port = port or free_ports(1)[0]
    file.write_text(yaml.safe_dump(configuration))
    url = f"http://127.0.0.1:{port}"
    log_file = file.with_suffix(".log")
    with log_file.open("w") as log:
        arguments = [*command, f"--config.file={file}", f"--web.listen-address=127.0.0.1:{port}"]
        process = subprocess.Popen(arguments, stdout=log, stderr=subprocess.STDOUT)

    def is_ready() -> bool:
        assert process.poll() is None, log_file.read_text()
        try:
            with urllib.request.urlopen(f"{url}/-/ready", timeout=10) as response:
                return bool(response.status == 200)
        except OSError:
            return False

    try:
        until(is_ready)
        yield url
    finally:
        process.terminate()
        process.wait()
