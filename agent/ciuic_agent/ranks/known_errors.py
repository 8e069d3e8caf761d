"""Recognition of the errors in `ciuic_api.signatures`, from a rank's output and from what NVML showed before it started."""

import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ciuic_api import signatures
from ciuic_api.signatures import Signature, match_signature
from ciuic_api.wire.messages import GpuUsage

CONTEXT_LINES = 60
"""Only warnings among this many final lines can explain an error. Older ones may be about something that has recovered."""
OCCUPIED_FRACTION = 0.25
"""A GPU is occupied if this much of its memory is in use without ranks. The driver itself reserves a few percent."""
ANNOUNCEMENT_SECONDS = 60
MEGATRON_RERUN_CODE, MEGATRON_INVALID_RESULT_CODE = 16, 17

_NCCL_ERROR = re.compile(r"NCCL|nccl|collective operation timeout|watchdog detected")
_NCCL_WARNING, _CUDA_WARNING = "NCCL WARN ", "CUDA initialization: "
_PEER = re.compile(
    r"(?:peer|[Cc]onnect to) \[?(?:::ffff:)?([0-9a-f.:]{3,45}?)(?:%[\w.-]+)?(?:\]|<\d+>| with)"
    r"|remote GID (?:::ffff:)?([0-9a-f.:]{3,45})"
)
_ADAPTER = re.compile(r"(?:\bhca|on dev|NET/IB :) (\w{1,32})(?::\d|\s*$)", re.MULTILINE)
_GPU_INDEX = re.compile(r"GPU (\d{1,3}) has a total capac")
_SIZE = r"(\d{1,12}(?:\.\d+)?) (bytes|KiB|MiB|GiB)"
_UNITS = {"bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_ABORT = re.compile(
    r"(?:\[rank(?P<rank>\d{1,9})\]:)?\[E(?P<time>\d{4} [\d:]{8})\.\d+ ProcessGroupNCCL\w*\.cpp:\d+\] .{0,200}"
    r"Aborting process on rank \d+ due to "
)
_MEGATRON_SUSPECT = re.compile(r"Need to rerun on a different GPU|Got rescheduled on the same GPU")


@dataclass(frozen=True)
class KnownError:
    signature: Signature | None = None
    detail: str = ""
    """The message of NCCL or CUDA that explains a general error."""
    peer: str = ""
    """The IP address of the other end of a failed connection."""
    adapter: str = ""
    """The local RDMA device of that connection."""

    @property
    def name(self) -> str:
        return self.signature.name if self.signature is not None else ""


def recognize_error(error: Sequence[str], earlier: Sequence[str] = ()) -> KnownError:
    """Recognize the error that begins with the first line of `error`. `earlier` are the lines before it.

    PyTorch often raises a general error. The cause is then in NCCL's `Last error`, or in a warning that was printed before.
    """
    text = "\n".join(line for line in error if _NCCL_WARNING not in line or line is error[0])
    signature = match_signature(text)
    recent = [*earlier[-CONTEXT_LINES:], *error]
    details: list[str] = []
    if _NCCL_ERROR.search(text):
        details = [*_find_last_error(error), *_list_warnings(recent, _NCCL_WARNING)]
    elif signature is signatures.GPU_ACCESS_LOST:
        details = _list_warnings(recent, _CUDA_WARNING)
    # The catalog lists the most specific errors first.
    signature = match_signature("\n".join((text, *details)))
    matching = [line for line in details if signature is not None and match_signature(line) is signature]
    candidates = matching or _find_last_error(error)
    detail = candidates[0] if candidates else ""
    known = KnownError(signature, detail)
    if signature is None or not signature.is_remote:
        return known
    if peer := _PEER.search(detail or text):
        known = replace(known, peer=peer[1] or peer[2])
    if adapter := _ADAPTER.search(detail or text):
        known = replace(known, adapter=adapter[1])
    return known


def _find_last_error(error: Sequence[str]) -> list[str]:
    """Return the line that follows NCCL's `Last error:`, or no line."""
    after = "\n".join(error).partition("Last error:")[2].split("\n")[:2]
    return [line.strip() for line in after if line.strip()][:1]


def _list_warnings(lines: Sequence[str], marker: str) -> list[str]:
    return [line.partition(marker)[2].strip() for line in lines if marker in line]


def attribute_gpu_memory(text: str, idle_gpus: Sequence[GpuUsage], local_rank: int) -> Signature:
    """Decide whose memory has filled a GPU, given PyTorch's error and the usage of the GPUs while no rank was running.

    Process IDs prove nothing: NVML gives those of the node, so inside a PID namespace PyTorch lists the rank itself as another
    process. Memory in use is not an error by itself either, because a GPU may be shared.
    """
    total = _read_bytes(f"total capac\\w+ of {_SIZE}", text)
    own = _read_bytes(f"{_SIZE} is allocated by PyTorch", text) + _read_bytes(f"{_SIZE} is reserved by PyTorch", text)
    others = total - own - _read_bytes(f"{_SIZE} is free", text)
    if total and others < OCCUPIED_FRACTION * total:
        return signatures.GPU_OUT_OF_MEMORY  # Whatever NVML has seen earlier is gone.
    named = _GPU_INDEX.search(text)
    index = int(named[1]) if named else local_rank
    idle = idle_gpus[index] if index < len(idle_gpus) else GpuUsage()
    if idle.used_bytes is not None and idle.total_bytes:
        if idle.used_bytes >= OCCUPIED_FRACTION * idle.total_bytes:
            return signatures.GPU_MEMORY_OCCUPIED
    elif others > total / 2:
        return signatures.GPU_MEMORY_CONTENDED
    return signatures.GPU_OUT_OF_MEMORY


def _read_bytes(pattern: str, text: str) -> float:
    size = re.search(pattern, text)
    return float(size[1]) * _UNITS[size[2]] if size else 0.0


def announces_abort(line: str, rank: int, now: float) -> bool:
    """Return whether PyTorch says in this line that it is about to abort the rank. `now` is the Unix time.

    The line must be current and the rank's own, because a healthy script may print an old log or the output of a child.
    """
    match = _ABORT.match(line)
    if match is None or int(match["rank"] or rank) != rank:
        return False
    recent = (time.strftime("%m%d %H:%M:%S", time.localtime(now - age)) for age in range(ANNOUNCEMENT_SECONDS))
    return match["time"] in recent


def recognize_megatron_exit(exit_code: int | None, lines: Sequence[str]) -> Signature | None:
    """Explain an exit code of Megatron's result validation, given the last lines of all ranks in the pod.

    Every rank exits with the same code. Only the one that had the unexpected result asks for another GPU in its log.
    """
    if exit_code == MEGATRON_RERUN_CODE:
        if any(map(_MEGATRON_SUSPECT.search, lines)):
            return signatures.MEGATRON_SUSPECTS_GPU
        return signatures.MEGATRON_RERUN_REQUESTED
    if exit_code == MEGATRON_INVALID_RESULT_CODE:
        return signatures.MEGATRON_RESULT_INVALID
    return None
