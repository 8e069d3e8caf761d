"""Explains the failure of a rank from its exit code, its last log lines and what NVML showed before it started.

The type of the error comes from the startup hook's record, or else from the structure of the traceback. The cause is
the message that a person would quote, and the output adds its context. The signature names a known kind of error, such
as a GPU that is out of memory.
"""

import re
import signal
import time
from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from ciuic.ipc.messages import FATAL_ERROR_PREFIX
from ciuic.ipc.processes import FatalError
from ciuic.system.cgroup_memory import OomKill
from ciuic_agent.ranks.tracebacks import (
    CHAINED,
    Traceback,
    format_output,
    join_message,
    list_tracebacks,
    shorten,
    split_crash_dump,
)
from ciuic_api import signatures
from ciuic_api.signatures import Signature, match_signature
from ciuic_api.wire.messages import (
    CRASH_EXIT_CODES,
    MISSING_COMMAND,
    PEER_FAILED_EXIT_CODE,
    UNKNOWN_SIGNAL_EXIT_CODE,
    USAGE_ERROR,
    AgentFailure,
    GpuUsage,
)

SEARCHED_LINES = 20
"""Only this many final log lines are searched for the error, because earlier errors may have been handled."""
WANDB_PREFIX = "wandb: "
"""Lines with this prefix are ignored, because the long summary that wandb prints at exit would hide the error."""
LINE_CHARACTERS = 400
MESSAGE_CHARACTERS = 1000
EXCEPTION_EXIT_CODE = 1
USAGE_EXIT_CODE = 2
NOT_FOUND_EXIT_CODE = 127
NOT_STARTED_EXIT_CODE = 126
"""The shell's conventional exit codes for a command that is not found or cannot be executed."""

_ERROR = re.compile(r"^\s*[\w.]*(Error|Exception|Interrupt|Exit|BdbQuit)\b")
_NATIVE_ERROR = re.compile(r"^(  what\(\): +|.* Aborting process on rank \d+ due to )")
"""Matches the message of an uncaught C++ exception or of an abort by PyTorch's NCCL watchdog."""
_NATIVE_FRAME = re.compile(r"^(frame #\d+: |Exception raised from )")
"""Matches the lines of a C++ stack trace."""
_BACKGROUND_ERROR = re.compile(r"^Exception (ignored|in thread)\b")
"""Matches the start of a traceback from a background thread or a finalizer, which does not cause the rank's exit."""
_USAGE = re.compile(r"^ ?[Uu]sage: |^ {7}.*\n[^\s:][^:\n]*: error: |^\S+: can't open file ", re.MULTILINE)
"""Matches a usage text, the end of a long one from argparse, or the interpreter's message for a missing script."""
_LAUNCHER_ERRORS = {
    "torch.distributed.elastic.multiprocessing.errors.ChildFailedError",
    "torch.multiprocessing.spawn.ProcessRaisedException",
    "torch.multiprocessing.spawn.ProcessExitedException",
}
"""These classes say only that a worker has failed."""
_MISSING_MODULE = re.compile(r"^\S*python[\d.]*: (No module named |Error while finding .* \(ModuleNotFoundError: )")
"""Matches the message of `python -m`, which prints no traceback."""
_TRAINER_ERROR = re.compile("^" + r"\d+".join(map(re.escape, FATAL_ERROR_PREFIX.split("{rank}"))))
"""Matches the prefix of the built-in trainer's fatal error message."""
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ")
"""Matches the rank prefix that PyTorch adds to each line of a traceback."""
_FRAME = re.compile(r'^ +File "(?P<path>[^"<][^"]*)", line (?P<line>\d+)')
_CRASHED_FRAME = re.compile(r'^  File "(?P<path>(?!<frozen )[^"]+)", line (?P<line>\d+) in (?P<function>.+)')
_LIBRARY_PATH = re.compile(r"/(site-packages|dist-packages|lib/python3[.\d]*|ciuic(_agent|_api|_store|_trainer)?)/")
_ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;:?]*[A-Za-z]")


def describe_failure(
    rank: int,
    exit_code: int | None,
    lines: Sequence[str],
    seconds_ago: float,
    oom_kill: OomKill | None = None,
    *,
    idle_gpus: Sequence[GpuUsage] = (),
    local_rank: int = 0,
    recorded: FatalError | None = None,
) -> AgentFailure:
    """Summarize and classify the exit of a rank. `exit_code` is None if the rank has only announced its abort.

    `lines` are its last log lines, oldest first. `oom_kill` is set if the kernel has killed any process in this
    container since the ranks started. `idle_gpus` is the usage of the pod's GPUs before the ranks started. `recorded`
    is what the startup hook has seen of the exit. Secrets must have been removed from it and from the lines.
    """
    shortened = [_clean_line(line) for line in lines]
    relevant, dump = split_crash_dump(list(filter(_is_relevant, shortened)))
    main_lines = _drop_background_errors(relevant)
    was_killed = exit_code in (-signal.SIGKILL, UNKNOWN_SIGNAL_EXIT_CODE)

    # 1. Find the line that says what happened.
    if exit_code is None:
        cause = find_last_error([line for line in relevant if _NATIVE_ERROR.match(line)])
    elif oom_kill is not None and was_killed:
        cause = oom_kill.message
    else:
        cause = _find_fatal_error(relevant)
    if not cause and recorded is not None:
        cause = _clean_line(recorded.message.partition("\n")[0]).strip()
    if not cause and exit_code is not None and (exit_code > 0 or exit_code == -signal.SIGABRT):
        # The last line is the best guess for a rank that ended by itself. For a killed rank it is unrelated.
        before_abort = takewhile(lambda line: line != "Fatal Python error: Aborted", shortened)
        own_lines, _ = split_crash_dump(list(filter(_is_relevant, before_abort)))
        cause = own_lines[-1].strip() if own_lines else ""
    source_line = _find_source_line(relevant, cause)
    if dump and exit_code in (*CRASH_EXIT_CODES, UNKNOWN_SIGNAL_EXIT_CODE):  # Otherwise a child has crashed.
        source_line = source_line or _find_crashed_line(dump)
    prefixed = {clean for clean, line in zip(shortened, lines, strict=True) if _RANK_PREFIX.match(line)}
    whole, root = _read_message(relevant, cause, prefixed, recorded)
    output = format_output([*relevant, *dump], _find_error_start(relevant, cause))

    # 2. Recognize the kind of error, which explains it and may point to a node.
    if oom_kill is not None:
        known = KnownError(signatures.OUT_OF_MEMORY if oom_kill.at_limit else signatures.NODE_OUT_OF_MEMORY)
        if not was_killed:  # The victim is usually a child process, such as a data loader worker.
            cause = "; ".join(filter(None, (cause, f"a process of this pod was killed: {oom_kill.message}")))
        whole = cause
        root = ""
    elif exit_code == PEER_FAILED_EXIT_CODE:
        known = KnownError(signatures.PEER_FAILED)
    else:
        start = len(lines)
        for index, line in enumerate(shortened):
            if cause and cause in line:
                start = index
        known = _recognize_error_at(lines, start, idle_gpus, local_rank)

    # 3. Add what other lines say about the error.
    detail = _sanitize_line(known.detail[:LINE_CHARACTERS])
    cause = whole
    if detail not in cause:
        cause = f"{cause.removesuffix('.')}. Last error: {detail}"
    if root not in cause:
        cause = f"{cause.removesuffix('.')}. Caused by: {root}"
        # A program may expect an error of its code or image, such as that of an optional import.
        signature = match_signature(root)
        if known.signature is None and signature is not None and signature.scope is not signatures.Scope.SPEC:
            known = KnownError(signature)

    message = f"rank {rank} {_describe_exit_code(exit_code)}"
    if cause:
        message += f": {cause}"
    return AgentFailure(
        reason="RankExited",
        message=message,
        rank=rank,
        exit_code=exit_code,
        cause=cause,
        at_seconds_ago=seconds_ago,
        signature=known.name,
        peer=known.peer,
        adapter=known.adapter,
        source_line=source_line,
        error_type=_find_error_type(exit_code, main_lines, recorded),
        output=output,
    )


def _find_error_type(exit_code: int | None, lines: Sequence[str], recorded: FatalError | None) -> str:
    """Return `AgentFailure.error_type`, given the lines of the main thread."""
    if recorded is not None and recorded.error_type and recorded.error_type not in _LAUNCHER_ERRORS:
        return _sanitize_line(recorded.error_type[:LINE_CHARACTERS])
    if exit_code in (NOT_FOUND_EXIT_CODE, NOT_STARTED_EXIT_CODE):
        return MISSING_COMMAND
    recent = lines[-SEARCHED_LINES:]
    if exit_code == USAGE_EXIT_CODE and _USAGE.search("\n".join(recent)):
        return USAGE_ERROR
    if exit_code != EXCEPTION_EXIT_CODE or not lines:
        return ""
    types = {found.error_type for found in list_tracebacks(lines) if found.reaches_top} - _LAUNCHER_ERRORS
    if not types and _MISSING_MODULE.match(lines[-1]):
        return ModuleNotFoundError.__name__
    # The hook would have recorded an uncaught exception. Of several, the text cannot show which is only quoted or
    # logged.
    if recorded is not None or len(types) != 1:
        return ""
    return types.pop()


def _clean_line(line: str) -> str:
    return _RANK_PREFIX.sub("", _sanitize_line(shorten(_ANSI_ESCAPE.sub("", line), MESSAGE_CHARACTERS)))


def _is_relevant(line: str) -> bool:
    return bool(line.strip()) and not line.startswith(WANDB_PREFIX) and not _NATIVE_FRAME.match(line)


def _recognize_error_at(
    lines: Sequence[str], start: int, idle_gpus: Sequence[GpuUsage], local_rank: int
) -> "KnownError":
    """Recognize the error that begins in line `start`.

    The lines are not shortened, because details can be at their ends.
    """
    whole = [_RANK_PREFIX.sub("", _ANSI_ESCAPE.sub("", line)) for line in lines]
    known = recognize_error(whole[start:], whole[:start])
    if known.signature is signatures.GPU_OUT_OF_MEMORY:
        return replace(known, signature=attribute_gpu_memory("\n".join(whole[start:]), idle_gpus, local_rank))
    return known


def _find_last_index(lines: Sequence[str], error: str) -> int | None:
    return max((index for index, line in enumerate(lines) if line.strip() == error), default=None)


def _find_source_line(lines: Sequence[str], error: str) -> str:
    """Return `path:line` of the innermost frame outside libraries in the traceback of an error, or an empty string."""
    end = _find_last_index(lines, error) or 0
    for line in reversed(lines[:end]):
        if not line.startswith(" "):
            break
        frame = _FRAME.match(line)
        if frame and not _LIBRARY_PATH.search(frame["path"]):
            return f"{frame['path']}:{frame['line']}"
    return ""


def _find_crashed_line(dump: Sequence[str]) -> str:
    """Return the crashed thread's innermost frame, preferably outside libraries, or an empty string."""
    frames = list(filter(None, map(_CRASHED_FRAME.match, dump)))
    if not frames or not any(line.startswith("Current thread") for line in dump):
        return ""
    frame = next((frame for frame in frames if not _LIBRARY_PATH.search(frame["path"])), frames[0])
    return f"{frame['path']}:{frame['line']} in {frame['function']}"


def _find_traceback(lines: Sequence[str], index: int) -> Traceback | None:
    """Return the traceback that ends in a line, or whose message quotes the frames before that line."""
    found = list_tracebacks(lines[: index + 1])
    follows_frames = lines[index - 1].startswith("  ") and _ERROR.match(lines[index])
    if found and (found[-1].error == index or follows_frames):
        return found[-1]
    return None


def _find_error_start(lines: Sequence[str], error: str) -> int:
    index = max((index for index, line in enumerate(lines) if error and error in line), default=None)
    if index is None:
        return len(lines)
    found = _find_traceback(lines, index)
    if found is not None:
        return found.start
    while index > 0 and lines[index - 1].startswith(" "):  # The header is no longer among the last lines.
        index -= 1
    return index


def _read_message(
    lines: Sequence[str], error: str, prefixed: Container[str], recorded: FatalError | None
) -> tuple[str, str]:
    """Return the whole message of an error and that of the root of its chain, which may be empty, as one line each.

    Output that follows an exception may be unrelated. Without a record, a line therefore counts only if it is indented,
    follows a colon, or had the rank prefix of PyTorch's tracebacks.
    """

    def read_from(index: int) -> list[str]:
        message = [lines[index]]
        for before, line in pairwise(lines[index:]):
            is_continued = line.startswith((" ", "\t")) or before.rstrip().endswith(":") or line in prefixed
            if CHAINED.match(line) or not is_continued:
                break
            message.append(line)
        return message

    def join(message: Sequence[str], max_characters: int) -> str:
        return shorten(join_message(list(filter(_is_relevant, map(_clean_line, message)))), max_characters)

    message = [error]
    root = []
    if recorded is not None and recorded.message:
        message = recorded.message.splitlines()
        root = recorded.root.splitlines()
    elif (index := _find_last_index(lines, error)) is not None and _ERROR.match(error):
        message = read_from(index)
        found = _find_traceback(lines, index)
        if found is not None and found.root != found.error:
            root = read_from(found.root)
    return join(message, MESSAGE_CHARACTERS), join(root, LINE_CHARACTERS)


def _sanitize_line(line: str) -> str:
    """Remove ANSI escape sequences and replace unprintable characters, so that the line is safe to show in a
    terminal."""
    if line.isprintable():
        return line
    return "".join(
        character if character.isprintable() or character == "\t" else "\ufffd"
        for character in _ANSI_ESCAPE.sub("", line)
    )


def _describe_exit_code(exit_code: int | None) -> str:
    if exit_code is None:
        return "is aborting"
    if exit_code >= 0:
        return f"exited with code {exit_code}"
    if exit_code == UNKNOWN_SIGNAL_EXIT_CODE:
        return "was killed by a signal that the command did not report"
    try:
        return f"was killed by {signal.Signals(-exit_code).name}"
    except ValueError:
        return f"was killed by signal {-exit_code}"


def find_last_error(lines: Sequence[str]) -> str:
    """Return the last Python or trainer error in the log lines, else the last C++ error, else an empty string."""
    python_errors = (line for line in reversed(lines) if _ERROR.match(line) or _TRAINER_ERROR.match(line))
    native_errors = (line for line in reversed(lines) if _NATIVE_ERROR.match(line))
    return (
        _TRAINER_ERROR.sub("", next(python_errors, "")).strip()
        or _NATIVE_ERROR.sub("", next(native_errors, "")).strip()
    )


def _find_fatal_error(lines: Sequence[str]) -> str:
    """Return the error that ended a rank: one on its final log line, else its last traceback, else any recent error."""
    main_lines = _drop_background_errors(lines)[-SEARCHED_LINES:]
    ends_in_main_thread = main_lines[-1:] == lines[-1:]
    if ends_in_main_thread and (error := find_last_error(main_lines[-1:])):
        return error
    return _find_raised_error(main_lines) or find_last_error(lines[-SEARCHED_LINES:])


def _find_raised_error(lines: Sequence[str]) -> str:
    """Return the last traceback's exception or the trainer's fatal error, ignoring errors that were merely logged."""
    errors = (
        line
        for before, line in pairwise(["", *lines])
        if _TRAINER_ERROR.match(line) or (_ERROR.match(line) and before.startswith(" "))
    )
    return find_last_error([*errors])


def _drop_background_errors(lines: Sequence[str]) -> list[str]:
    main_lines: list[str] = []
    in_background_error = after_background_error = False
    for line in lines:
        if _BACKGROUND_ERROR.match(line) or (after_background_error and CHAINED.match(line)):
            in_background_error = True
        elif in_background_error:
            in_background_error = line.startswith((" ", "Traceback"))
            after_background_error = not in_background_error
        else:
            main_lines.append(line)
            after_background_error = False
    return main_lines


# --- Recognition of the errors in `ciuic_api.signatures` ---

CONTEXT_LINES = 60
"""Only warnings among this many final lines can explain an error. Older ones may be about something that has
recovered."""
OCCUPIED_FRACTION = 0.25
"""A GPU is occupied if this much of its memory is in use without ranks. The driver itself reserves a few percent."""
ANNOUNCEMENT_SECONDS = 60
MEGATRON_RERUN_CODE = 16
MEGATRON_INVALID_RESULT_CODE = 17

_NCCL_ERROR = re.compile(r"NCCL|nccl|collective operation timeout|watchdog detected")
_NCCL_WARNING = "NCCL WARN "
_CUDA_WARNING = "CUDA initialization: "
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

    PyTorch often raises a general error. The cause is then in NCCL's `Last error`, or in a warning that was printed
    before.
    """
    text = "\n".join(line for line in error if _NCCL_WARNING not in line or line is error[0])
    signature = match_signature(text)
    recent = [*earlier[-CONTEXT_LINES:], *error]
    details: list[str] = []
    if _NCCL_ERROR.search(text):
        details = [*_find_nccl_last_error(error), *_list_warnings(recent, _NCCL_WARNING)]
    elif signature is signatures.GPU_ACCESS_LOST:
        details = _list_warnings(recent, _CUDA_WARNING)
    # The catalog lists the most specific errors first.
    signature = match_signature("\n".join((text, *details)))
    matching = [line for line in details if signature is not None and match_signature(line) is signature]
    candidates = matching or _find_nccl_last_error(error)
    detail = candidates[0] if candidates else ""
    known = KnownError(signature, detail)
    if signature is None or not signature.is_remote:
        return known
    if peer := _PEER.search(detail or text):
        known = replace(known, peer=peer[1] or peer[2])
    if adapter := _ADAPTER.search(detail or text):
        known = replace(known, adapter=adapter[1])
    return known


def _find_nccl_last_error(error: Sequence[str]) -> list[str]:
    """Return the line that follows NCCL's `Last error:`, or no line."""
    after = "\n".join(error).partition("Last error:")[2].split("\n")[:2]
    return [line.strip() for line in after if line.strip()][:1]


def _list_warnings(lines: Sequence[str], marker: str) -> list[str]:
    return [line.partition(marker)[2].strip() for line in lines if marker in line]


def attribute_gpu_memory(text: str, idle_gpus: Sequence[GpuUsage], local_rank: int) -> Signature:
    """Decide whose memory has filled a GPU, given PyTorch's error and the usage of the GPUs while no rank was running.

    Process IDs prove nothing: NVML gives those of the node, so inside a PID namespace PyTorch lists the rank itself as
    another process. Memory in use is not an error by itself either, because a GPU may be shared.
    """
    total = _read_bytes(f"total capac\\w+ of {_SIZE}", text)
    allocated = _read_bytes(f"{_SIZE} is allocated by PyTorch", text)
    if total and allocated + _read_bytes(f"Tried to allocate {_SIZE}", text) > total:
        return signatures.GPU_OUT_OF_MEMORY  # The rank would not fit on an empty GPU either.
    own = allocated + _read_bytes(f"{_SIZE} is reserved by PyTorch", text)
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
