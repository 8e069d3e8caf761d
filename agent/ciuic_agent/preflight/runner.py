"""Runs the preflight checks once per pod, and the measurements that the operator requests.

An in-place restart reuses the results, with two exceptions: the checks run again after a lost link, and the GPU probe
runs again after a device error. The pod reports no result while either is due, which holds back the ranks. Both are
repeated while they fail.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from functools import partial

from msgspec.structs import replace

from ciuic.protocol.accelerators import parse_vendor
from ciuic_agent.host import get_host
from ciuic_agent.preflight.benchmark import run_benchmark
from ciuic_agent.preflight.gpus import GpuCheck, check_gpus, describe_as_warning, describe_unknown
from ciuic_agent.preflight.network import check_network, has_lost_link, run_probe, start_probe_server
from ciuic_agent.preflight.software import check_software, read_nccl_version
from ciuic_agent.preflight.trainer import check_trainer
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.rdma.selection import check_rdma
from ciuic_agent.threads import run_in_thread
from ciuic_api.aio.tasks import spawn
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.interfaces import AUTO, build_interface_variables, find_counterpart
from ciuic_api.wire.messages import Directive, GpuFault
from ciuic_api.wire.preflight import (
    RDMA_UNAVAILABLE,
    BenchmarkRequest,
    BenchmarkResult,
    Preflight,
    PreflightMode,
    PreflightProblem,
    Probe,
    ProbeTarget,
    Severity,
    apply_mode,
    make_warning,
)

logger = logging.getLogger(__name__)


def check_shared_memory(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Check that /dev/shm is large enough for collective operations."""
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size >= get_host(config).min_shm_bytes:
        return Preflight()
    message = f"/dev/shm has {size // 2**20} MiB, but collective operations need at least 64 MiB"
    remedy = config.shm_limit.remedy if config.shm_limit else "enlarge it"
    return Preflight(findings=(PreflightProblem(code="SharedMemory", message=message, remedy=remedy),))


CHECKS: tuple[Callable[[AgentConfig, Mapping[str, str]], Preflight], ...] = (
    check_trainer,
    check_network,
    partial(check_rdma, read_nccl_version=read_nccl_version),
    check_shared_memory,
    check_software,
)


def describe_failed_check(config: AgentConfig, error: Exception) -> Preflight:
    """Return the result of a check that raised an exception.

    An exception is no evidence against the pod. It holds back the ranks only if the job has network settings, which the
    checks turn into the ranks' variables.
    """
    message = f"a preflight check could not run: {error!r}"
    has_network_settings = config.interface is not None or config.rdma
    if has_network_settings:
        remedy = "set preflight.mode: Warn to start without it"
        finding = PreflightProblem(code="CheckFailed", message=message, remedy=remedy)
    else:
        finding = make_warning("CheckFailed", message, "no action is needed, because the ranks start without it")
    return Preflight(findings=(finding,))


def run_checks(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Run all checks and combine their results. `environ` is the container's environment."""
    results = []
    for check in CHECKS:
        try:
            results.append(check(config, environ))
        except Exception as error:  # noqa: BLE001 - In mode Warn, ranks need the variables from the other checks.
            results.append(describe_failed_check(config, error))
    return Preflight(
        findings=tuple(finding for result in results for finding in result.findings),
        variables=tuple(variable for result in results for variable in result.variables),
        facts={name: value for result in results for name, value in result.facts.items()},
        interfaces=tuple(interface for result in results for interface in result.interfaces),
        port_megabits_per_second=tuple(rate for result in results for rate in result.port_megabits_per_second),
        unused_ports="".join(result.unused_ports for result in results),
    )


RETRY_SECONDS = 10.0
"""Failed checks and probes are repeated at this interval."""


class PreflightRunner:
    """Keeps a pod's preflight results across attempts, so that an in-place restart does not wait for them."""

    def __init__(
        self,
        config: AgentConfig,
        environ: Mapping[str, str],
        launcher: Launcher,
        *,
        boot: str,
        threads: Executor,
        on_change: Callable[[], None],
    ) -> None:
        self._config = config
        self._environ = environ
        self._launcher = launcher
        self._threads = threads
        self._on_change = on_change
        host = get_host(config)
        self._probe_port = start_probe_server(boot) if config.interface == AUTO and host.has_peers else 0
        self._mode = PreflightMode.REQUIRE
        self._checked: Preflight | None = None
        self._gpus: GpuCheck | None = GpuCheck(facts={})
        """The result of the GPU probe, or None while the ranks must wait for it."""
        # A command may choose any GPUs of a shared machine, and the probe must not run on those of others.
        self._may_probe_gpus = config.accelerator == "nvidia" and (host.owns_gpus or not config.command)
        self._is_gpu_probe_due = self._may_probe_gpus
        self._gpu_task: asyncio.Task[None] | None = None
        self._probes: dict[ProbeTarget, Probe] = {}
        self._benchmark_result: BenchmarkResult | None = None
        self._check_task: asyncio.Task[None] | None = None
        self._measurement_task: asyncio.Task[None] | None = None
        self._request: object = None

    @property
    def has_checked(self) -> bool:
        return self._checked is not None and self._gpus is not None

    @property
    def gpu_faults(self) -> tuple[GpuFault, ...]:
        """The definite error that the GPU probe has found, if the mode lets it hold back the ranks."""
        if self._gpus is None or self._gpus.fault is None or self._mode is not PreflightMode.REQUIRE:
            return ()
        return (self._gpus.fault,)

    def get_result(self, *, detailed: bool) -> Preflight | None:
        """Return the findings and, if `detailed`, all other results. Returns None until the checks have finished."""
        if self._checked is None or self._gpus is None:
            return None
        findings = (*self._checked.findings, *self._gpus.warnings)
        if self._gpus.fault is not None and self._mode is PreflightMode.WARN:
            findings += (describe_as_warning(self._gpus.fault),)
        findings = apply_mode(findings, self._mode)
        if not detailed:
            others = [entry for entry in self._checked.interfaces if entry.address and not entry.has_pod_ip]
            addresses = tuple(entry.address.partition("/")[0] for entry in others)
            return Preflight(findings=findings, addresses=addresses)
        return replace(
            self._checked,
            findings=findings,
            facts={**self._checked.facts, **self._gpus.facts},
            probes=tuple(self._probes.values()),
            benchmark=self._benchmark_result,
        )

    def begin_attempt(self, mode: PreflightMode, is_waiting: Callable[[], bool], *, after_device_error: bool) -> None:
        """Start the checks that are due. Failed checks are repeated while `is_waiting` is true."""
        self._mode = mode
        self._cancel_measurement()
        if self._benchmark_result is not None and self._benchmark_result.error:
            self._benchmark_result = None
        self._probes = {target: probe for target, probe in self._probes.items() if probe.megabits_per_second}
        if self._checked is not None and has_lost_link(self._checked.interfaces):
            self._checked = None
        if self._check_task is not None:
            self._check_task.cancel()
        self._check_task = spawn(self._check_until_passed(is_waiting), name="preflight checks")
        if self._gpu_task is not None:
            self._gpu_task.cancel()
        if self._may_probe_gpus and (after_device_error or self.gpu_faults or self._gpus is None):
            self._is_gpu_probe_due = True
        if self._is_gpu_probe_due and mode is PreflightMode.DISABLED:
            self._gpus = describe_unknown("preflight.mode is Disabled")
        elif self._is_gpu_probe_due:
            self._gpus = None
            self._gpu_task = spawn(self._probe_gpus_until_passed(is_waiting), name="GPU probe")

    def apply_directive(self, directive: Directive) -> None:
        """Apply the mode and the selected interface, and start any requested measurement. This is idempotent."""
        self._mode = directive.preflight_mode
        if self._checked is None:
            return
        if directive.interface and (own := find_counterpart(directive.interface, self._checked.interfaces)):
            interface_env = parse_vendor(self._config.accelerator).interface_env
            selected = build_interface_variables(interface_env, [own.name], "network.interface is Auto")
            self._launcher.preflight_variables = (*self._checked.variables, *selected)
        request = directive.benchmark or directive.probes
        if directive.run or directive.finish:
            self._cancel_measurement()
        # A measurement continues without a request, because a restarted operator withdraws all of them for a moment.
        elif request and request != self._request:
            self._cancel_measurement()
            self._request = request
            work = self._probe(request) if isinstance(request, tuple) else self._benchmark(request, directive.attempt)
            self._measurement_task = spawn(work, name="preflight measurement", critical=False)

    def _cancel_measurement(self) -> None:
        if self._measurement_task is not None:
            self._measurement_task.cancel()
        self._measurement_task = self._request = None

    async def _check_until_passed(self, is_waiting: Callable[[], bool]) -> None:
        if self._checked is None:
            await self._check()
        while self._checked is not None and _may_block_start(self._checked):
            await asyncio.sleep(RETRY_SECONDS)
            if not is_waiting():
                return
            await self._check()

    async def _check(self) -> None:
        result = await run_in_thread(self._threads, self._run_checks)
        if isinstance(result, Exception):
            result = describe_failed_check(self._config, result)
        if self._checked is None or result.findings != self._checked.findings:
            for finding in apply_mode(result.findings, self._mode):
                level = logging.ERROR if finding.severity is Severity.ERROR else logging.WARNING
                logger.log(level, "%s: %s", finding.code, finding.full_message)
        self._launcher.preflight_variables = result.variables
        self._checked = replace(result, variables=self._launcher.list_variables(), probe_port=self._probe_port)
        self._on_change()

    async def _probe_gpus_until_passed(self, is_waiting: Callable[[], bool]) -> None:
        while True:
            result = await run_in_thread(self._threads, partial(check_gpus, self._config, self._environ))
            if isinstance(result, Exception):
                logger.error("the GPU probe failed with an unexpected error", exc_info=result)
                result = describe_unknown("the probe could not run")
            if self._gpus is None or result.fault != self._gpus.fault:
                logger.info("GPU probe: %s", "; ".join(f"{name}: {value}" for name, value in result.facts.items()))
            self._gpus = result
            self._is_gpu_probe_due = not is_waiting()  # The end of an attempt kills every child, including the probe.
            self._on_change()
            if result.fault is None:
                return
            await asyncio.sleep(RETRY_SECONDS)
            if not is_waiting():
                return

    def _run_checks(self) -> Preflight:
        if self._config.attachment is not None:
            return Preflight()  # The command starts whatever they find, and gets none of their variables.
        if self._checked is not None and self._checked.benchmark_port:
            port = self._checked.benchmark_port
        else:
            with self._launcher.listen_on_free_port() as listener:
                port = listener.getsockname()[1]
        return replace(run_checks(self._config, self._environ), benchmark_port=port)

    async def _probe(self, targets: tuple[ProbeTarget, ...]) -> None:
        self._probes = {target: probe for target, probe in self._probes.items() if target in targets}
        while True:
            reached = {probe.target for probe in self._probes.values() if probe.megabits_per_second}
            if reached.issuperset(targets):
                return
            # Probes run one at a time, because interfaces may share a physical link.
            for target in targets:
                if target not in reached:
                    probe = await asyncio.get_running_loop().run_in_executor(self._threads, run_probe, target)
                    self._probes[target] = probe
            self._on_change()
            await asyncio.sleep(RETRY_SECONDS)

    async def _benchmark(self, request: BenchmarkRequest, attempt: int) -> None:
        directory = self._launcher.get_attempt_dir(attempt)
        result = await run_benchmark(request, self._config, self._launcher.build_environ(), directory)
        if result.error:
            logger.warning("the preflight benchmark failed: %s", result.error)
        else:
            logger.info("preflight benchmark: %.0f Mbit/s", result.megabits_per_second)
        self._benchmark_result = result
        self._on_change()


def _may_block_start(result: Preflight) -> bool:
    """Return whether a result has an error. Missing RDMA becomes one in the operator if other pods have RDMA."""
    return bool(result.errors) or any(finding.code == RDMA_UNAVAILABLE for finding in result.findings)
