"""Decides which RDMA ports NCCL can use, explains why it cannot use the others, and reports this as a preflight
check."""

import errno
import os
import resource
import subprocess
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
import psutil
from msgspec.structs import replace

from ciuic import probes
from ciuic_agent.host import get_host
from ciuic_agent.interpreter import is_python
from ciuic_agent.rdma.ports import Gid, Port, list_ports
from ciuic_agent.rdma.transport import has_detectable_transport
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import (
    RDMA_PORTS,
    RDMA_UNAVAILABLE,
    Preflight,
    PreflightProblem,
    Severity,
    Variable,
    make_warning,
)

PROBE_BYTES = 128 * 2**20
"""This much memory must be registrable. It exceeds the default memlock limits, which range from 64 KiB to 64 MiB."""
NCCL_LINK_LAYERS = ("InfiniBand", "Ethernet")
"""NCCL skips every other port, such as those of AWS EFA, unless a network plugin drives it."""
SPARSE_GID_NCCL_VERSION = (2, 26)
"""This is the first version of NCCL that skips the GID entries of other network namespaces."""


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """The RDMA ports of a pod and everything else that determines whether they work."""

    ports: Sequence[Port]
    addresses: Collection[str]
    """The IP addresses of the pod."""
    settings: Mapping[str, str]
    """The NCCL settings of the user and the image."""
    registrations: Mapping[str, int] | None
    """The errno from registering memory on each device that libibverbs supports, or None if the test did not run."""
    memlock_bytes: int
    """The locked memory limit. It is negative if there is none."""
    nccl_version: tuple[int, int] | None = None
    """The major and minor version of NCCL, if it is known."""
    has_net_plugin: bool | None = False
    """Whether NCCL has a network plugin, or None if the test did not run."""


def select_ports(inventory: Inventory, require: bool) -> Preflight:
    """Return the problems that affect training, and the variables that keep NCCL away from unusable ports."""
    pattern = inventory.settings.get("NCCL_IB_HCA", "")
    candidates = [port for port in inventory.ports if matches_hca(port, pattern)]
    problems = {port.name: problem for port in candidates if (problem := _check_port(port, inventory))}
    if not pattern:
        problems |= _find_mismatches([port for port in candidates if port.name not in problems])
    usable = [port for port in candidates if port.name not in problems]
    variables = []
    if usable:
        findings = _group_problems(_select_harmful(problems, candidates, usable, is_users_choice=bool(pattern)))
        findings += _group_problems(_find_unselected(inventory.ports, usable, pattern))
        findings += _check_gid_routing(usable, inventory)
    else:
        findings = _group_problems(problems) if candidates else [_explain_no_device(inventory, pattern)]
        # Many nodes have an unconnected port, so any other problem is the likelier cause.
        cause = min(findings, key=lambda finding: finding.code == "RdmaPortDown")
        summary = PreflightProblem(
            code=RDMA_UNAVAILABLE,
            message=f"the pod has no usable RDMA port: {cause.message}",
            remedy=cause.remedy,
            severity=Severity.ERROR if require else Severity.WARNING,
            enforced=require,
        )
        findings.insert(0, summary)
        if not pattern:
            variables.append(Variable(name="NCCL_IB_DISABLE", value="1", reason="no RDMA port is usable"))
    if usable and problems:
        reason = f"excludes the unused ports {', '.join(problems)}"
        variables.append(
            Variable(name="NCCL_IB_HCA", value=f"={','.join(port.name for port in usable)}", reason=reason)
        )
    gid_choice = _choose_gid_index(usable, inventory)
    findings += gid_choice.findings
    variables += gid_choice.variables
    if _has_only_ipv6(usable, inventory):
        reason = "the RoCE ports have only IPv6 addresses, and NCCL searches for IPv4 by default"
        variables.append(Variable(name="NCCL_IB_ADDR_FAMILY", value="AF_INET6", reason=reason))
    if "NCCL_DEBUG" not in inventory.settings:
        variables += [
            Variable(name="NCCL_DEBUG", value="INFO", reason="makes NCCL report which transport it uses"),
            Variable(name="NCCL_DEBUG_SUBSYS", value="INIT,ENV", reason="limits NCCL's log to its initialization"),
        ]
    return Preflight(
        findings=tuple(findings),
        variables=tuple(variable for variable in variables if variable.name not in inventory.settings),
        facts={RDMA_PORTS: str(len(usable))},
        port_megabits_per_second=tuple(round(port.gigabits_per_second * 1000) for port in usable),
        unused_ports="; ".join(problem.message for problem in _group_problems(problems)),
    )


def _select_harmful(
    problems: Mapping[str, PreflightProblem], ports: Sequence[Port], usable: Sequence[Port], *, is_users_choice: bool
) -> dict[str, PreflightProblem]:
    """Return the problems that cost bandwidth or can fail the job, even if all pods have them.

    Most nodes have unconnected ports, and others for management and storage, which are no problem.
    """
    faulty = [port for port in ports if port.name in problems]
    missed = _select_missed(faulty, usable)
    tried_by_nccl = [port for port in faulty if is_users_choice and port.state == "ACTIVE"]
    return {port.name: problems[port.name] for port in faulty if port in missed or port in tried_by_nccl}


def _find_unselected(ports: Sequence[Port], usable: Sequence[Port], pattern: str) -> dict[str, PreflightProblem]:
    """Find the fast ports that the user's NCCL_IB_HCA omits, as a value that was copied from another cluster does."""
    if pattern.startswith("^"):  # The user has named each port to leave out.
        return {}
    problem = make_warning(
        "RdmaPortNotSelected",
        f"NCCL_IB_HCA is {pattern:.200}, which leaves out ports that are as fast as the selected ones",
        "add those that are for training; if all serve storage, exclude them instead, as in NCCL_IB_HCA=^=mlx5_8",
    )
    layers = {port.link_layer for port in usable}
    omitted = [port for port in ports if port.link_layer in layers and not matches_hca(port, pattern)]
    return {port.name: problem for port in _select_missed(omitted, usable)}


def _select_missed(unused: Sequence[Port], usable: Sequence[Port]) -> list[Port]:
    """Return the unused ports that are probably for training.

    Storage ports can be as fast, but they are fewer, or have another link layer with no more bandwidth in total.
    """
    rates = [port.gigabits_per_second for port in usable]
    fast = [port for port in unused if port.state != "DOWN" and port.gigabits_per_second >= min(rates)]

    def is_for_training(layer: str) -> bool:
        unused_rates = [port.gigabits_per_second for port in fast if port.link_layer == layer]
        if any(port.link_layer == layer for port in usable):
            return len(unused_rates) >= len(rates)
        return sum(unused_rates) > sum(rates)

    return [port for port in fast if is_for_training(port.link_layer)]


def matches_hca(port: Port, pattern: str) -> bool:
    """Return whether a value of NCCL_IB_HCA, in the form `[^][=]NAME[:PORT],...`, selects the port."""
    excludes = pattern.startswith("^")
    pattern = pattern.removeprefix("^")
    is_exact = pattern.startswith("=")
    for entry in filter(None, pattern.removeprefix("=").split(",")):
        name, number, *_ = f"{entry}:".split(":")
        matches_name = port.device == name if is_exact else port.device.startswith(name)
        if matches_name and number in ("", str(port.number)):
            return not excludes
    return excludes or not pattern


def _check_port(port: Port, inventory: Inventory) -> PreflightProblem | None:
    if port.state != "ACTIVE":
        remedy = "start the subnet manager" if port.state == "INIT" else "check the cable and the switch"
        return make_warning(
            "RdmaPortDown", f"the port state is {port.state}", f"{remedy}, or exclude an unused port with NCCL_IB_HCA"
        )
    if port.link_layer not in NCCL_LINK_LAYERS and inventory.has_net_plugin is False:
        return make_warning(
            "RdmaPluginMissing",
            "NCCL needs a network plugin for this adapter, and the image has no libnccl-net.so",
            "on AWS EFA, use an image with libfabric and aws-ofi-nccl; if the image has a plugin under another name,"
            " set NCCL_NET_PLUGIN to it",
        )
    return _check_gids(port, inventory) or _check_registration(port, inventory)


def _check_gids(port: Port, inventory: Inventory) -> PreflightProblem | None:
    if port.link_layer != "Ethernet":
        return None
    index = inventory.settings.get("NCCL_IB_GID_INDEX", "")
    if index.isdecimal():
        if int(index) in port.gids:
            return None
        remedy = "remove the variable, so that NCCL finds the index in each pod"
        return make_warning("RdmaGidIndexInvalid", f"NCCL_IB_GID_INDEX is {index}, but that GID is empty", remedy)
    if _find_gid_index(port, inventory) is not None:
        return None
    remedy = "give the adapter an IP address in the pod with network.rdma.networks or the mode HostNetwork"
    return make_warning("RdmaGidMissing", "there is no RoCE v2 GID for an IP address of the pod", remedy)


def _check_gid_routing(ports: Sequence[Port], inventory: Inventory) -> list[PreflightProblem]:
    """Warn if the user's GID is not routable although another one is.

    The port stays in use, since it works within a subnet.
    """
    index = inventory.settings.get("NCCL_IB_GID_INDEX", "")
    if not index.isdecimal():
        return []
    problems = {}
    for port in ports:
        if port.link_layer != "Ethernet" or _is_routable(port.gids[int(index)]):
            continue
        if (routable := _find_gid_index(port, inventory)) is not None:
            message = (
                f"NCCL_IB_GID_INDEX is {index}, but that GID is link-local or RoCE v1, so it cannot cross a router"
            )
            remedy = f"remove the variable, or set it to {routable}"
            problems[port.name] = make_warning("RdmaGidIndexInvalid", message, remedy)
    return _group_problems(problems)


def _is_routable(gid: Gid) -> bool:
    return gid.is_roce_v2 and (gid.address.ipv4_mapped is not None or not gid.address.is_link_local)


def _find_gid_index(port: Port, inventory: Inventory) -> int | None:
    """Return the index of a RoCE v2 GID for one of the pod's addresses. IPv4 is preferred, as it is in NCCL."""
    for index, gid in sorted(port.gids.items(), key=lambda item: (item[1].address.ipv4_mapped is None, item[0])):
        if _is_routable(gid) and str(gid.address.ipv4_mapped or gid.address) in inventory.addresses:
            return index
    return None


def _has_only_ipv6(ports: Sequence[Port], inventory: Inventory) -> bool:
    """Return whether NCCL has to search for the GIDs of RoCE ports, and none of them has an IPv4 address of the pod."""
    if inventory.settings.get("NCCL_IB_GID_INDEX", "").isdecimal():
        return False
    roce = [port for port in ports if port.link_layer == "Ethernet"]
    gids = [port.gids[index] for port in roce if (index := _find_gid_index(port, inventory)) is not None]
    return bool(gids) and all(gid.address.ipv4_mapped is None for gid in gids)


def _has_sparse_gids(port: Port) -> bool:
    """Return whether the first GID entries belong to another network namespace, as they do with macvlan."""
    return port.link_layer == "Ethernet" and 0 not in port.gids


def _choose_gid_index(ports: Sequence[Port], inventory: Inventory) -> Preflight:
    """Set the GID index for an NCCL that cannot find it.

    Otherwise NCCL chooses, because an index can change with the link.
    """
    sparse = [port.name for port in ports if _has_sparse_gids(port)]
    version = inventory.nccl_version
    if not sparse or inventory.settings.get("NCCL_IB_GID_INDEX", "").isdecimal():
        return Preflight()
    if version is not None and version >= SPARSE_GID_NCCL_VERSION:
        return Preflight()
    indexes = {_find_gid_index(port, inventory) for port in ports if port.link_layer == "Ethernet"}
    if version is not None and len(indexes) == 1:
        reason = f"NCCL {version[0]}.{version[1]} cannot search a GID table with gaps"
        return Preflight(variables=(Variable(name="NCCL_IB_GID_INDEX", value=str(indexes.pop()), reason=reason),))
    obstacle = "the version of NCCL is unknown" if version is None else "the ports need different indexes"
    message = f"NCCL before 2.26 cannot search a GID table with gaps ({', '.join(sparse)}), and {obstacle}"
    return Preflight(findings=(make_warning("RdmaGidTableSparse", message, "use an image with NCCL 2.26 or later"),))


def _check_registration(port: Port, inventory: Inventory) -> PreflightProblem | None:
    if inventory.registrations is None:
        return None
    code = inventory.registrations.get(port.device)
    if code == 0:
        return None
    if code is None:
        remedy = "install libibverbs1 and ibverbs-providers (or rdma-core) in the image"
        return make_warning("RdmaLibraryMissing", "the image has no libibverbs that supports the adapter", remedy)
    if code in (errno.ENOMEM, errno.EPERM) and 0 <= inventory.memlock_bytes <= PROBE_BYTES:
        return make_warning(
            "RdmaMemlockLow",
            f"memory cannot be registered because the memlock limit is {inventory.memlock_bytes // 1024} KiB",
            "set network.rdma.runAsRoot to true, or LimitMEMLOCK=infinity for the node's container runtime",
        )
    message = f"registering memory failed with the error '{os.strerror(code)}'"
    return make_warning("RdmaRegistrationFailed", message, "check the node's kernel log and RDMA driver")


def _find_mismatches(ports: Sequence[Port]) -> dict[str, PreflightProblem]:
    """Find management and storage ports.

    NCCL cannot connect different link layers, and a slow port delays all ranks.
    """
    if not ports:
        return {}
    # The kind of port with the highest total rate is for training. A single storage port may be the fastest.
    counts = Counter(map(_describe_link, ports))
    best = max(
        ports,
        key=lambda port: (
            counts[_describe_link(port)] * port.gigabits_per_second,
            port.gigabits_per_second,
            port.link_layer == "InfiniBand",
        ),
    )
    return {
        port.name: make_warning(
            "RdmaPortMismatch",
            f"the link is {_describe_link(port)}, but the ports for training have {_describe_link(best)}",
            "check the cable; if the port is not for training, exclude it, as in NCCL_IB_HCA=^=mlx5_8",
        )
        for port in ports
        if port.link_layer != best.link_layer or port.gigabits_per_second < best.gigabits_per_second
    }


def _describe_link(port: Port) -> str:
    return f"{port.gigabits_per_second:g} Gb/s {port.link_layer}"


def _group_problems(problems: Mapping[str, PreflightProblem]) -> list[PreflightProblem]:
    ports: dict[PreflightProblem, list[str]] = {}
    for name, problem in problems.items():
        ports.setdefault(problem, []).append(name)
    return [replace(problem, message=f"{problem.message} ({', '.join(names)})") for problem, names in ports.items()]


def _explain_no_device(inventory: Inventory, pattern: str) -> PreflightProblem:
    if inventory.ports:
        remedy = f"choose the ports for training from {', '.join(port.name for port in inventory.ports)}"
        return make_warning("RdmaDeviceMissing", f"NCCL_IB_HCA is {pattern:.200}, which selects no port", remedy)
    remedy = (
        "check that the node's RDMA driver is loaded and that the resource or claim in network.rdma provides a device"
    )
    return make_warning("RdmaDeviceMissing", "the container can open no device in /dev/infiniband", remedy)


# --- The preflight check of a pod's RDMA devices ---

PROBE_SCRIPT = Path(probes.__file__).with_name("verbs_probe.py")
PROBE_TIMEOUT_SECONDS = 60.0


class _ProbeResult(msgspec.Struct, forbid_unknown_fields=True):
    registrations: dict[str, int] | None = None
    has_net_plugin: bool | None = None


def check_rdma(
    config: AgentConfig,
    environ: Mapping[str, str],
    read_nccl_version: Callable[[AgentConfig, Mapping[str, str]], tuple[int, int] | None],
) -> Preflight:
    """Check the ports of a job that has requested RDMA. `environ` is the container's environment."""
    if not config.rdma or not has_detectable_transport(config):
        return Preflight()
    ports = list_ports()
    settings = read_nccl_settings(environ)
    probe = _ProbeResult()
    notes = []
    try:
        if devices := {port.device for port in ports if port.state == "ACTIVE"}:
            probe = _run_probe(_find_python(config, environ), devices, environ)
    except (OSError, subprocess.TimeoutExpired) as error:
        message = f"the RDMA memory registration test could not run: {error}"
        remedy = "put a Python with ctypes on the container's PATH, or test the adapters with ibv_rc_pingpong"
        notes.append(make_warning("RdmaNotVerified", message, remedy))
    nccl_version = None
    if any(map(_has_sparse_gids, ports)):  # Only then is it worth starting the image's Python.
        nccl_version = read_nccl_version(config, environ)
    plugin_name = settings.get("NCCL_NET_PLUGIN", "")
    inventory = Inventory(
        ports=ports,
        addresses={entry.address for entries in psutil.net_if_addrs().values() for entry in entries},
        settings=settings,
        registrations=probe.registrations,
        memlock_bytes=resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
        nccl_version=nccl_version,
        has_net_plugin=plugin_name.lower() != "none" if plugin_name else probe.has_net_plugin,
    )
    result = select_ports(inventory, config.require_rdma)
    return replace(result, findings=(*result.findings, *notes))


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
    return get_host(config).find_trainer_python(environ)


def _run_probe(python: str, devices: Collection[str], environ: Mapping[str, str]) -> _ProbeResult:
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
            return msgspec.json.decode(line, type=_ProbeResult)
    raise ChildProcessError(result.stderr.strip().rpartition("\n")[2] or "it printed no result")
