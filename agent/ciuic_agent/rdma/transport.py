"""Detects whether the ranks communicate over RDMA or over TCP sockets."""

import re
from collections.abc import Callable, Iterable
from concurrent.futures import Executor

from ciuic.protocol.accelerators import TRANSPORT_BACKENDS, parse_vendor
from ciuic.system import procfs
from ciuic_agent.rdma.ports import DEVICE_DIR
from ciuic_agent.threads import BackgroundCall
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Transport, TransportUse
from ciuic_api.wire.preflight import RDMA_UNAVAILABLE, Preflight

REQUIRED_SAMPLES = 3
"""Open files are sampled at this many different steps. The first may precede NCCL's initialization and the last may
follow its shutdown, but the one between them is taken during training."""
UNKNOWN_CAUSE = "check NCCL_IB_DISABLE, NCCL_NET and NCCL_IB_HCA, and look for NET/IB in the log with NCCL_DEBUG=INFO"

_NETWORK_LINE = re.compile(r" NCCL INFO Using network (?:(?P<rdma>g?IB)|\w*Socket)")
"""Matches NCCL's choice of network. Plugins such as Libfabric are left out, because they can use either transport."""
_GPU_DIRECT_LINE = re.compile(
    r" NCCL INFO (?:Channel .{0,80}\[receive\] via NET/(?P<path>\S+)|Connected all rings.{0,40} GDR 0)"
)
"""Matches the lines that show whether NCCL uses GPUDirect RDMA. `GDR 1` is no evidence, because NCCL also prints it for
a group within one node. Sending connections are no evidence either, because NCCL avoids direct reads from some GPUs on
purpose."""


def has_detectable_transport(config: AgentConfig) -> bool:
    """Return whether the job communicates between pods, with a backend that needs libibverbs for RDMA."""
    return config.nodes > 1 and parse_vendor(config.accelerator).backend in TRANSPORT_BACKENDS


def has_open_device(pids: Iterable[int]) -> bool | None:
    """Return whether any of the processes has an RDMA device open, or None if that cannot be determined."""
    result: bool | None = False
    for pid in pids:
        targets = procfs.list_open_files(pid)
        if targets is None:
            result = None
        elif any(target.startswith(f"{DEVICE_DIR}/uverbs") for target in targets):
            return True
    return result


class TransportDetector:
    """Determines the transport of one attempt from NCCL's log, or else from the files that the ranks have open."""

    def __init__(self, uses_device: Callable[[], bool | None], thread: Executor | None = None) -> None:
        self._sampler = BackgroundCall[tuple[int, bool | None]](thread)
        self._uses_device = uses_device
        self._logged: set[Transport] = set()
        self._samples: dict[int, bool | None] = {}
        self._gpu_direct: set[bool] = set()

    @property
    def is_gpu_direct(self) -> bool | None:
        """Whether all logged connections use GPUDirect RDMA, or None if the log has shown none."""
        if not self._gpu_direct:
            return None
        return all(self._gpu_direct)

    def match_line(self, line: str) -> None:
        """Record the transport if this line of output names it. This may be called from any thread."""
        if match := _NETWORK_LINE.search(line):
            self._logged.add(Transport.RDMA if match["rdma"] else Transport.SOCKET)
        elif match := _GPU_DIRECT_LINE.search(line):
            self._gpu_direct.add("/GDRDMA" in (match["path"] or ""))

    def detect(self, step: int) -> Transport | None:
        """Return the transport, or None if it is not known yet. `step` is the latest step that a rank has completed."""
        if self._logged:
            return Transport.RDMA if Transport.RDMA in self._logged else Transport.SOCKET
        if step > 0 and step not in self._samples and len(self._samples) < REQUIRED_SAMPLES:
            self._sampler.start(lambda: (step, self._uses_device()))
        if (result := self._sampler.take_result()) is not None:
            sampled_step, uses_device = result
            self._samples[sampled_step] = uses_device
        samples = list(self._samples.values())
        if any(samples):
            return Transport.RDMA
        if samples.count(False) == REQUIRED_SAMPLES:
            return Transport.SOCKET
        return None


def explain_transport(
    transport: Transport, config: AgentConfig, preflight: Preflight | None, is_gpu_direct: bool | None = None
) -> TransportUse:
    """Add the likely cause if the job has requested RDMA but uses sockets."""
    if transport is Transport.RDMA or not config.rdma:
        return TransportUse(transport=transport, is_gpu_direct=is_gpu_direct)
    if preflight is not None:
        for finding in preflight.findings:
            if finding.code == RDMA_UNAVAILABLE:
                return TransportUse(transport=transport, cause=finding.full_message)
    return TransportUse(transport=transport, cause=UNKNOWN_CAUSE)
