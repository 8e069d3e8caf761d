"""Checks the patterns for NCCL's messages against the format strings in the locked library.

A new NCCL that rewords a message fails here, instead of being misread on a user's GPUs.
"""

import mmap
import re
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_agent.rdma.transport import TransportDetector
from ciuic_api.wire.messages import Transport
from tests.support.error_texts import make_nccl_traceback

PEER = "10.0.3.7<41233>"
NO_MEMORY = "Cannot allocate memory"
COMPLETION = "NET/IB: Got completion from peer %s with status=%s(%d) opcode=%s(%d) vendor_err=%u %s%s%s%s hca %s"
COMPLETION_END = ("IBV_WC_RECV", 128, 129, "", "", "", "", "mlx5_3")
ERRORS = [
    ("%s: connect to %s failed : %s", ("anyFunction", PEER, "No route to host"), "PeerUnreachable"),
    (
        "%s: connect to %s returned %s, exceeded error retry count after %d attempts",
        ("anyFunction", PEER, "Connection refused", 35),
        "PeerUnreachable",
    ),
    ("Connect to %s failed with error %s", (PEER, "Connection timed out"), "PeerUnreachable"),
    ("Bootstrap : no socket interface found", (), "NcclInterfaceMissing"),
    ("remote process exited or there was a network error", (), "NcclNetworkError"),
    ("Call to ibv_reg_mr failed with error %s", (NO_MEMORY,), "RdmaMemoryLockFailed"),
    ("Call to ibv_reg_mr_iova2 failed with error %s", (NO_MEMORY,), "RdmaMemoryLockFailed"),
    ("Call to ibv_create_cq failed with error %s", (NO_MEMORY,), "RdmaMemoryLockFailed"),
    ("Call to ibv_create_qp failed with error %s", (NO_MEMORY,), "RdmaMemoryLockFailed"),
    ("Call to ibv_reg_dmabuf_mr failed with error %s", ("Bad address",), "RdmaRegistrationFailed"),
    ("Call to ibv_modify_qp failed with %d %s, %s", (110, "Connection timed out", "on dev"), "RdmaConnectionFailed"),
    ("NET/IB : %s:%d async fatal event: %s", ("mlx5_3", 1, "local catastrophic error"), "RdmaAdapterFailed"),
    ("NET/IB : %s:%d Got non-fatal async event: %s(%d)", ("mlx5_3", 1, "port error", 10), "RdmaAdapterFailed"),
    (COMPLETION, (PEER, "IBV_WC_RETRY_EXC_ERR", 12, *COMPLETION_END), "RdmaRetriesExceeded"),
    (COMPLETION, (PEER, "IBV_WC_LOC_PROT_ERR", 4, *COMPLETION_END), "RdmaTransferFailed"),
    (
        "Error: failed to extend %s to %ld bytes, error: %s (%d)",
        ("/dev/shm/nccl-a1", 9637892, "No space left on device", 28),
        "SharedMemoryFull",
    ),
    (
        "Failed to bind NVLink SHARP (NVLS) Multicast memory of size %ld : CUDA error %d '%s'.",
        (2097152, 1, "invalid argument"),
        "NvlsUnavailable",
    ),
]
CONNECTION = "Channel %02d/%d : %d[%d] -> %d[%d] [receive] via NET/%s/%d%s%s%s"


@pytest.fixture(scope="module")
def library() -> Iterator[mmap.mmap]:
    packages = [package for package in metadata.distributions() if package.name.startswith("nvidia-nccl")]
    if not packages:
        pytest.skip("this platform's PyTorch has no NCCL")
    with Path(str(packages[0].locate_file("nvidia/nccl/lib/libnccl.so.2"))).open("rb") as file:
        yield mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


def render(library: mmap.mmap, text: str, *arguments: object) -> str:
    assert library.find(text.encode()) >= 0, f"NCCL no longer has the message {text!r}"
    return re.sub(r"%l+d", "%d", text) % arguments


@pytest.mark.parametrize(("text", "arguments", "signature"), ERRORS)
def test_error_is_recognized(library: mmap.mmap, text: str, arguments: tuple[object, ...], signature: str) -> None:
    failure = describe_failure(0, 1, make_nccl_traceback(render(library, text, *arguments)), 0.0)
    assert (failure.signature, failure.peer) == (signature, "10.0.3.7" if PEER in arguments else "")


def test_retry_is_no_failure_to_connect(library: mmap.mmap) -> None:
    text = "%s: connect to %s returned %s, retrying (%d/%ld) after sleep for %u msec"
    line = render(library, text, "anyFunction", PEER, "Connection refused", 1, 34, 100)
    assert describe_failure(0, 1, make_nccl_traceback(line), 0.0).signature != "PeerUnreachable"


@pytest.mark.parametrize(
    ("text", "arguments", "transport", "is_gpu_direct"),
    [
        ("Using network %s", ("IB",), Transport.RDMA, None),
        ("Using network %s", ("Socket",), Transport.SOCKET, None),
        (CONNECTION, (0, 0, 8, 0, 0, 0, "IB", 0, "/GDRDMA", "", ""), None, True),
        (CONNECTION, (0, 0, 8, 0, 0, 0, "IB", 0, "", "", ""), None, False),
        ("Connected all rings, use ring PXN %d GDR %d", (0, 0), None, False),
    ],
)
def test_transport_is_recognized(
    library: mmap.mmap,
    text: str,
    arguments: tuple[object, ...],
    transport: Transport | None,
    is_gpu_direct: bool | None,
) -> None:
    detector = TransportDetector(lambda: None)
    detector.match_line(f"job-0-0:57:98 [0] NCCL INFO {render(library, text, *arguments)}")
    assert (detector.detect(0), detector.is_gpu_direct) == (transport, is_gpu_direct)
