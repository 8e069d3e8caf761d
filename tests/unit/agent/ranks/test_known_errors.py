"""Tests of recognizing CUDA, NCCL and RDMA errors in a rank's output."""

import re
import time

import pytest

from ciuic_agent.ranks.exit_cause import announces_abort, describe_failure
from ciuic_api.signatures import SIGNATURES, Signature, match_signature
from ciuic_api.wire.messages import GpuUsage
from tests.support.error_texts import ABORT, FULL_GPU, OWN_GPU, make_completion, make_nccl_traceback

NO_DEVICE = "rank 1: accelerator 'nvidia': this pod has no cuda device"
NOT_READY = (
    "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before calling NumCudaDevices() that"
    " might have already set an error? Error 802: system not yet initialized"
)
WARNING = "/lib/torch/cuda/__init__.py:182: UserWarning: CUDA initialization: "
NCCL_WARN = "tiny-0-1:57:98 [0] transport/net_ib.cc:1296 NCCL WARN "
PORT_ERROR = f"{NCCL_WARN}NET/IB : mlx5_3:1 Got non-fatal async event: port error(10)"


@pytest.mark.parametrize(
    ("lines", "signature"),
    [
        ([NO_DEVICE], "GpuAccessLost"),
        (["RuntimeError: No CUDA GPUs are available"], "GpuAccessLost"),
        (["torch.AcceleratorError: CUDA error: no CUDA-capable device is detected"], "GpuAccessLost"),
        ([f"RuntimeError: {NOT_READY}"], "FabricManagerDown"),
        ([WARNING + NOT_READY, "  return torch._C._cuda_getDeviceCount() > 0", NO_DEVICE], "FabricManagerDown"),
        ([f"{WARNING}The NVIDIA driver on your system is too old (found version 12040).", NO_DEVICE], "DriverTooOld"),
        ([WARNING + NOT_READY, "KeyError: 'labels'"], ""),
        ([PORT_ERROR, "KeyError: 'labels'"], ""),
        (["KeyError: 'labels'", NCCL_WARN + make_completion("10.0.0.1")], ""),
        ([PORT_ERROR, *make_nccl_traceback(make_completion("10.0.0.1"))], "RdmaAdapterFailed"),
        ([PORT_ERROR, *["step"] * 100, *make_nccl_traceback(make_completion("10.0.0.1"))], "RdmaRetriesExceeded"),
        (
            make_nccl_traceback("Call to ibv_reg_mr_iova2 failed with error Cannot allocate memory"),
            "RdmaMemoryLockFailed",
        ),
        ([ABORT], "NcclNetworkError"),
        (["RuntimeError: Triton Error [CUDA]: out of memory"], "GpuOutOfMemory"),
        (["RuntimeError: CUDA driver error: out of memory"], "GpuOutOfMemory"),
        (["RuntimeError: Found no NVIDIA driver on your system. Please check"], "DriverNotFound"),
        (make_nccl_traceback("Bootstrap : no socket interface found"), "NcclInterfaceMissing"),
        (make_nccl_traceback("NET/IB : Got completion with error 12, opcode 0, len 0"), "RdmaRetriesExceeded"),
        (
            ["RuntimeError: CUDA error: misaligned address", "Compile to enable device-side assertions."],
            "KernelCrashed",
        ),
        (['[rank3]:   File "a.py", line 1', "[rank3]: ModuleNotFoundError: No module named 'x'"], "PackageMissing"),
        (["sh: 1: pip: not found"], "PackageMissing"),
        (["/opt/venv/bin/python: No module named pip"], "PackageMissing"),
        (["python a.py cannot be started: [Errno 2] No such file or directory: 'python a.py'"], "CommandNotFound"),
        (['  File "a.py", line 1', "SyntaxError: invalid syntax"], "InvalidSyntax"),
        (["(Pdb) ", "    if self.quitting: raise BdbQuit", "bdb.BdbQuit", "done"], "BreakpointReached"),
        (["OSError: [Errno 116] Stale file handle: '/data/a.bin'"], "ServiceUnavailable"),
        (["botocore.exceptions.EndpointConnectionError: Could not connect to the endpoint URL"], "ServiceUnavailable"),
        (["requests.exceptions.HTTPError: 503 Server Error: Service Unavailable for url: /a"], "ServiceUnavailable"),
        (["httpx.ReadTimeout: The read operation has ended"], "ServiceUnavailable"),
        (["TypeError: connect() got an unexpected keyword argument 'timeout'"], ""),
        (["NameError: name 'x' is not defined"], "ProgramError"),
        (["python: can't open file '/a.py': [Errno 2] No such file or directory"], "ScriptMissing"),
    ],
)
def test_error_is_recognized(lines: list[str], signature: str) -> None:
    assert describe_failure(0, 1, lines, 0.0).signature == signature


@pytest.mark.parametrize("signature", [entry for entry in SIGNATURES if entry.pattern], ids=lambda entry: entry.name)
def test_documented_symptoms_match_their_own_signature(signature: Signature) -> None:
    texts = re.findall("`([^`]+)`", signature.symptom or "")
    assert texts and {match_signature(text) for text in texts} == {signature}


@pytest.mark.parametrize(
    ("detail", "peer", "adapter"),
    [
        (make_completion("10.0.0.1"), "10.0.0.1", "mlx5_3"),
        (make_completion("fd00::12"), "fd00::12", "mlx5_3"),
        ("NET/IB : Got completion from peer 10.2.0.5<33092> with error 12, opcode 0, len 0", "10.2.0.5", ""),
        (
            "Call to ibv_modify_qp failed with 110 Connection timed out, on dev mlx5_2:1, curr state INIT, next state"
            " RTR, local GID index 3, local GID ::ffff:11.0.4.1, remote GID ::ffff:11.0.4.2",
            "11.0.4.2",
            "mlx5_2",
        ),
        ("socketProgress: Connection closed by remote peer 10.0.0.7<5000>", "10.0.0.7", ""),
        ("socketStartConnect: Connect to 10.0.0.7<5000> failed : Software caused connection abort", "10.0.0.7", ""),
    ],
)
def test_nccl_error_keeps_its_cause_and_names_the_peer(detail: str, peer: str, adapter: str) -> None:
    for lines in (make_nccl_traceback(detail), [NCCL_WARN + detail, ABORT]):
        failure = describe_failure(0, 1, lines, 0.0)
        assert failure.message.endswith(f". Last error: {detail}")
        assert (failure.peer, failure.adapter) == (peer, adapter)


def test_unknown_last_error_is_kept() -> None:
    assert describe_failure(0, 1, make_nccl_traceback("Something new"), 0.0).cause.endswith("Last error: Something new")


@pytest.mark.parametrize(
    ("text", "idle_gib", "signature"),
    [
        (FULL_GPU, [0, 78], "GpuMemoryOccupied"),
        (FULL_GPU, [78, 1], "GpuOutOfMemory"),
        (FULL_GPU, [], "GpuMemoryContended"),
        (FULL_GPU.replace("20.00 MiB", "160.00 GiB"), [0, 78], "GpuOutOfMemory"),
        (FULL_GPU.replace("20.00 MiB", "160.00 GiB"), [], "GpuOutOfMemory"),
        (OWN_GPU, [], "GpuOutOfMemory"),
        (OWN_GPU, [0, 78], "GpuOutOfMemory"),
        ("RuntimeError: CUDA error: out of memory", [78, 0], "GpuMemoryOccupied"),
        ("RuntimeError: CUDA error: out of memory", [8, 78], "GpuOutOfMemory"),
        ("ValueError: unrelated", [78, 78], ""),
    ],
)
def test_gpu_memory_is_attributed_by_its_use_without_ranks(text: str, idle_gib: list[int], signature: str) -> None:
    idle = [GpuUsage(used_bytes=used << 30, total_bytes=80 << 30) for used in idle_gib]
    assert describe_failure(0, 1, [text], 0.0, idle_gpus=idle).signature == signature


def test_only_a_current_line_of_the_rank_announces_its_abort() -> None:
    printed_at = time.mktime((2026, 12, 24, 13, 1, 51, 0, 0, -1))
    assert announces_abort(ABORT, 0, printed_at + 2)
    assert not announces_abort(ABORT, 0, printed_at + 600)
    assert not announces_abort(ABORT, 1, printed_at)
    assert not announces_abort(f"(Worker pid=7) {ABORT}", 0, printed_at)


def test_gpus_without_peer_access_get_the_remedy_of_nvidia_first() -> None:
    signature = match_signature("Cuda failure 217 'peer access is not supported between these two devices'")
    for remedy in signature.remedy:
        assert re.findall(r"NCCL_\w+=\d", remedy) == ["NCCL_CUMEM_HOST_ENABLE=0", "NCCL_P2P_DISABLE=1"]
