"""The preflight check of a pod's RDMA devices."""

import os
import resource
import subprocess
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from ciuic import probes
from ciuic_agent.prefork.interpreter import find_trainer_python, is_python
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Finding, Preflight, Severity

from .ports import list_ports
from .selection import PROBE_BYTES, Inventory, select_ports
from .transport import has_detectable_transport

PROBE_SCRIPT = Path(probes.__file__).with_name("verbs_probe.py")
PROBE_TIMEOUT_SECONDS = 60.0


def check_rdma(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Check the ports of a job that has requested RDMA. `environ` is the container's environment."""
    if not config.rdma or not has_detectable_transport(config):
        return Preflight()
    ports, registrations, notes = list_ports(), None, []
    try:
        if devices := {port.device for port in ports if port.state == "ACTIVE"}:
            registrations = _run_probe(_find_python(config, environ), devices, environ)
    except (OSError, subprocess.TimeoutExpired) as error:
        message = f"the RDMA memory registration test could not run: {error}"
        remedy = "put a Python with ctypes on the container's PATH, or test the adapters with ibv_rc_pingpong"
        notes.append(Finding(code="RdmaNotVerified", message=message, remedy=remedy, severity=Severity.WARNING))
    inventory = Inventory(
        ports=ports,
        addresses={entry.address for entries in psutil.net_if_addrs().values() for entry in entries},
        settings=read_nccl_settings(environ),
        registrations=registrations,
        memlock_bytes=resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
    )
    result = select_ports(inventory, config.require_rdma)
    return msgspec.structs.replace(result, findings=(*result.findings, *notes))


def read_nccl_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with the defaults from NCCL's configuration files, which a new variable would override."""
    settings = dict(environ)
    for file in (environ.get("NCCL_CONF_FILE") or f"{environ.get('HOME', '')}/.nccl.conf", "/etc/nccl.conf"):
        with suppress(OSError):
            for line in Path(file).read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                settings.setdefault(name, value)
    return settings


def _find_python(config: AgentConfig, environ: Mapping[str, str]) -> str:
    if config.command and is_python(config.command[0], environ.get("PATH", os.defpath)):
        return config.command[0]
    return find_trainer_python(environ)


def _run_probe(python: str, devices: Collection[str], environ: Mapping[str, str]) -> dict[str, int]:
    # The exit code is not reliable, because the agent's main loop reaps all child processes.
    result = subprocess.run(
        [python, "-S", str(PROBE_SCRIPT), str(PROBE_BYTES), *sorted(devices)],
        env=environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        timeout=PROBE_TIMEOUT_SECONDS,
    )
    for line in result.stdout.splitlines():  # Providers and preloaded libraries can print too.
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(line, type=dict[str, int])
    raise ChildProcessError(result.stderr.strip().rpartition("\n")[2] or "it printed no result")
