"""Tests of deriving the cause of a rank's exit from its last log lines and the cgroup counters."""

import subprocess
import sys
import traceback
from collections import deque
from pathlib import Path

import pytest
from hypothesis import given

from ciuic.hook import errors
from ciuic.ipc.processes import FatalError
from ciuic.system.cgroup_memory import MemoryStats, detect_oom_kill, find_own_cgroup, read_memory_stats
from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_agent.ranks.tracebacks import append_line
from ciuic_api.wire.messages import PEER_FAILED_EXIT_CODE
from tests.support.error_messages import MESSAGES

LEAK = "See https://nanobind.readthedocs.io/en/latest/refleaks.html"
MISSING = "training.data.path: /cache/tokens/manifest.json cannot be read; make the directory"

IN_A_THREAD = ["Exception in thread Thread-1 (feed):", "Traceback (most recent call last):", "  feed()", "MemoryError"]


@pytest.mark.parametrize(
    ("exit_code", "lines", "message"),
    [
        (
            1,
            ["step 3", "ValueError: the rate is negative: -3"],
            "exited with code 1: ValueError: the rate is negative: -3",
        ),
        (1, ["torch.OutOfMemoryError: no room", LEAK], "exited with code 1: torch.OutOfMemoryError: no room"),
        (1, [f"rank 0: {MISSING}", LEAK], f"exited with code 1: {MISSING}"),
        (2, ["own.py: error: --steps is missing", ""], "exited with code 2: own.py: error: --steps is missing"),
        (-9, ["step 4 | loss 4.1"], "was killed by SIGKILL"),
        (-11, ["ValueError: earlier"], "was killed by SIGSEGV: ValueError: earlier"),
        (
            1,
            [
                "[rank0]: Traceback:",
                "[rank0]: ValueError: bad",
                "[rank0]:[W1217 c10d] destroy_process_group() was not called",
            ],
            "exited with code 1: ValueError: bad",
        ),
        (1, ["\x1b[1;31mValueError\x1b[0m: red"], "exited with code 1: ValueError: red"),
        (1, ["ValueError: a\x00b\x1bc\u202ed"], "exited with code 1: ValueError: a\ufffdb\ufffdc\ufffdd"),
        (1, [], "exited with code 1"),
        (
            1,
            ["  load()", "RuntimeError: Cannot load:", "\tsize mismatch for a.", "\tsize mismatch for b.", "done"],
            "exited with code 1: RuntimeError: Cannot load: size mismatch for a. size mismatch for b.",
        ),
        (1, ["ImportError: ", "X needs sentencepiece."], "exited with code 1: ImportError: X needs sentencepiece."),
        (1, ["ValueError: bad", *["wandb: loss 2.9"] * 40], "exited with code 1: ValueError: bad"),
        (1, ["ValueError: caught", *["step"] * 40, "gave up"], "exited with code 1: gave up"),
        (
            1,
            [
                '  File "own.py", line 9, in <module>',
                "KeyError: 'labels'",
                "Exception ignored in: <function Reader.__del__ at 0x7f>",
                "Traceback (most recent call last):",
                '  File "own.py", line 4, in __del__',
                "AttributeError: 'Reader' object has no attribute 'file'",
            ],
            "exited with code 1: KeyError: 'labels'",
        ),
        (
            1,
            ["  raise", "KeyError: 'x'", *IN_A_THREAD, "During handling of the above exception", *IN_A_THREAD[1:]],
            "exited with code 1: KeyError: 'x'",
        ),
        (
            1,
            ["  connect()", "OSError: handled", "step 4", "ValueError: bad"],
            "exited with code 1: ValueError: bad",
        ),
        (1, ["OSError: no cache yet, it is made", *IN_A_THREAD], "exited with code 1: MemoryError"),
        (
            -6,
            [
                "terminate called after throwing an instance of 'c10::DistBackendError'",
                "  what():  [PG ID 0 Rank 0] Process group watchdog thread terminated with exception: CUDA error: ECC",
                "Exception raised from c10_cuda_check_implementation at CUDAException.cpp:43 (most recent call first):",
                *["frame #0: c10::Error::Error() + 0x57 (0x7f14 in libc10.so)"] * 30,
                "",
                "Exception raised from ncclCommWatchdog at ProcessGroupNCCL.cpp:1601 (most recent call first):",
                "frame #0: c10::Error::Error() + 0x57 (0x7f14 in libc10.so)",
            ],
            "was killed by SIGABRT: [PG ID 0 Rank 0] Process group watchdog thread terminated with exception:"
            " CUDA error: ECC",
        ),
        (
            -6,
            [
                "[rank0]:[E1224 13:01:51.879268736 ProcessGroupNCCL.cpp:638] [TC][rank=0][name=0] Aborting process on"
                " rank 0 due to error - nccl hit async error: remote process exited or there was a network error",
                "[rank0]:[E1224 13:01:51.879305431 ProcessGroupNCCL.cpp:643] [TC][rank=0][name=0] Waiting 15000ms for"
                " health check and flight recorder dump before aborting",
                "Fatal Python error: Aborted",
                '  File "team/train.py", line 8 in <module>',
            ],
            "was killed by SIGABRT: error - nccl hit async error: remote process exited or there was a network error",
        ),
    ],
)
def test_message_names_the_fatal_error(exit_code: int, lines: list[str], message: str) -> None:
    assert describe_failure(0, exit_code, lines, 0.0).message == f"rank 0 {message}"


def test_oom_kill_is_named_as_the_cause() -> None:
    before = MemoryStats(1, 300 << 20)
    after = MemoryStats(2, 300 << 20)
    assert detect_oom_kill(before, before) is None
    killed = detect_oom_kill(before, after)
    assert killed is not None
    assert "out of memory at the container's limit of 300 MiB; raise limits.memory" in killed.message
    assert describe_failure(0, -9, ["step 4"], 0.0, killed).message == f"rank 0 was killed by SIGKILL: {killed.message}"
    worker = describe_failure(0, 1, ["RuntimeError: DataLoader worker is killed by signal: Killed."], 0.0, killed)
    assert worker.cause.endswith(f"Killed.; a process of this pod was killed: {killed.message}")


@pytest.mark.parametrize(
    ("peak_gib", "where"),
    [
        (20, "on the node, when the container had at most 20 GiB of its 64 GiB; set requests.memory"),
        (63, "at the container's limit of 64 GiB; raise limits.memory"),
        (0, "at the container's limit of 64 GiB; raise limits.memory"),
    ],
)
def test_oom_kill_far_below_the_limit_is_attributed_to_the_node(peak_gib: int, where: str) -> None:
    after = MemoryStats(1, 64 << 30, peak_bytes=peak_gib << 30)
    failure = describe_failure(0, -9, [], 0.0, detect_oom_kill(MemoryStats(0, 64 << 30), after))
    assert failure.cause.startswith(f"out of memory {where}")
    assert failure.signature == ("NodeOutOfMemory" if peak_gib == 20 else "OutOfMemory")


def test_memory_is_read_from_either_version_of_cgroups(tmp_path: Path) -> None:
    assert read_memory_stats(tmp_path) == MemoryStats()
    (tmp_path / "memory").mkdir()
    (tmp_path / "memory/memory.oom_control").write_text("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n")
    (tmp_path / "memory/memory.limit_in_bytes").write_text("9223372036854771712\n")
    (tmp_path / "memory/memory.usage_in_bytes").write_text("700\n")
    (tmp_path / "memory/memory.stat").write_text("cache 500\nrss 200\nshmem 100\n")
    assert read_memory_stats(tmp_path) == MemoryStats(3, None, used_bytes=300)
    (tmp_path / "memory.events").write_text("low 0\noom 5\noom_kill 4\n")
    (tmp_path / "memory.max").write_text("1073741824\n")
    (tmp_path / "memory.current").write_text("900\n")
    (tmp_path / "memory.stat").write_text("anon 200\nfile 500\nshmem 100\nslab_reclaimable 100\n")
    (tmp_path / "memory.peak").write_text("1000\n")
    (tmp_path / "memory.pressure").write_text(
        "some avg10=9.00 avg60=8.00 avg300=1.00 total=7\nfull avg10=1.00 avg60=2.50 avg300=3.00 total=4\n"
    )
    assert read_memory_stats(tmp_path) == MemoryStats(4, 1 << 30, used_bytes=400, peak_bytes=1000, stalled=0.025)


def test_privileged_container_finds_its_own_cgroup(tmp_path: Path) -> None:
    """With cgroup v2, a privileged container sees the node's whole hierarchy."""
    groups = tmp_path / "cgroup"
    container = tmp_path / "kubepods/pod1/container"
    groups.write_text("0::/kubepods/pod1/container\n")
    assert find_own_cgroup(tmp_path, groups) == tmp_path, "an unprivileged container sees its own cgroup at the root"
    container.mkdir(parents=True)
    (container / "memory.events").write_text("oom_kill 1\n")
    assert find_own_cgroup(tmp_path, groups) == container


@pytest.mark.parametrize(
    ("exit_code", "lines", "signature"),
    [
        (1, [f"RuntimeError: {'x' * 2000} NPU out of memory"], "GpuOutOfMemory"),
        (
            1,
            ["DistBackendError: NCCL error", "Last error:", "Cuda failure 2 'out of memory'"],
            "GpuOutOfMemory",
        ),
        (1, ["out of memory, trying a smaller batch", "RuntimeError: ECC error"], ""),
        (-9, ["out of memory, trying a smaller batch"], ""),
        (1, ["RuntimeError: Connection closed by peer [10.0.0.2]:5"], "PeerFailed"),
        (PEER_FAILED_EXIT_CODE, ["any wording"], "PeerFailed"),
    ],
)
def test_failure_is_classified_by_the_full_final_error(exit_code: int, lines: list[str], signature: str) -> None:
    assert describe_failure(0, exit_code, lines, 0.0).signature == signature


def raised(error: str, function: str = "<module>", depth: int = 1) -> list[str]:
    frames = [f'  File "/app/train.py", line 9, in {function}', "    main()"] * depth
    return ["Traceback (most recent call last):", *frames, *error.split("\n")]


@given(message=MESSAGES)
def test_rewording_never_changes_the_error_type(message: str) -> None:
    with pytest.raises(ValueError) as caught:
        exec("raise ValueError(message)", {"message": message})
    lines = "".join(traceback.format_exception(caught.type, caught.value, caught.tb.tb_next)).split("\n")
    for recorded in (None, FatalError(errors.format_type(caught.value), errors.format_error(caught.value))):
        assert describe_failure(0, 1, lines, 0.0, recorded=recorded).error_type == "ValueError"


@pytest.mark.parametrize(
    ("exit_code", "lines", "error_type"),
    [
        (1, raised("my.Stop"), "my.Stop"),
        (1, ['  File "a.py", line 1', "    (", "SyntaxError: never closed"], "SyntaxError"),
        (1, [*raised("TypeError: a"), "During handling of the above", *raised("OSError: b")], "OSError"),
        (
            1,
            [*raised("TypeError"), *raised("torch.distributed.elastic.multiprocessing.errors.ChildFailedError:")],
            "TypeError",
        ),
        (1, raised("TypeError: handled", "download"), ""),
        (1, ["TypeError: logged"], ""),
        (1, IN_A_THREAD, ""),
        (-9, raised("TypeError: logged"), ""),
        (2, ["Usage: a.py [OPTIONS]", "Error: No such option: --x"], "UsageError"),
        (2, [*["            [--rate RATE]"] * 200, "a.py: error: unrecognized arguments: --x"], "UsageError"),
        (2, ["ls: cannot access '/data': Stale file handle"], ""),
    ],
)
def test_error_type_without_the_hook(exit_code: int, lines: list[str], error_type: str) -> None:
    assert describe_failure(0, exit_code, lines, 0.0).error_type == error_type


def test_long_traceback_loses_only_frames() -> None:
    chain = [
        *raised("KeyError: 'root'"),
        "The above exception was the direct cause",
        *raised("RuntimeError: a\nEJ0001", depth=80),
    ]
    failure = describe_failure(0, 1, ["mapping failed", *(f"[rank1]: {line}" for line in chain)], 0.0)
    assert failure.cause == "RuntimeError: a EJ0001. Caused by: KeyError: 'root'"
    assert failure.output.startswith("mapping failed\nTraceback") and len(failure.output) <= 2048
    assert failure.output.endswith("main()\nRuntimeError: a\nEJ0001") and "KeyError: 'root'" in failure.output


def test_long_message_is_cut_with_a_mark() -> None:
    failure = describe_failure(0, 1, raised("ValueError: a" + f"\n {'x' * 900}" * 10 + " advice"), 0.0)
    for text in (failure.cause, failure.output):
        assert "ValueError: a" in text and "[…]" in text and text.endswith("advice") and len(text) <= 2048


def test_abort_is_explained_by_the_line_before_it() -> None:
    lines = ["Memory access fault", "Fatal Python error: Aborted", '  File "train.py", line 8 in <module>']
    assert describe_failure(0, -6, lines, 0.0).cause == "Memory access fault"


CRASH = """
import ctypes, os, threading, time
def decode_video():
    {statement}
def wait(depth):
    wait(depth - 1) if depth else (barrier.wait(), time.sleep(600))
barrier = threading.Barrier(41)
for _ in range(40):
    threading.Thread(target=wait, args=(10,), daemon=True).start()
barrier.wait()
while any(frame.f_code.co_filename != "<string>" for frame in os.sys._current_frames().values()):
    time.sleep(0.01)
{call}
"""


@pytest.mark.parametrize("call", ["decode_video()", "threading.Thread(target=decode_video).start(); time.sleep(600)"])
@pytest.mark.parametrize(
    ("statement", "cause"),
    [("ctypes.string_at(0)", ""), (r"os.write(2, b'  what():  bad frame\nbye\n'); os.abort()", "bad frame")],
)
def test_native_crash_names_its_frame_and_keeps_its_error(
    tmp_path: Path, call: str, statement: str, cause: str
) -> None:
    command = [sys.executable, "-X", "faulthandler", "-c", CRASH.format(statement=statement, call=call)]
    crashed = subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path)
    lines = deque[str](maxlen=200)
    for line in crashed.stderr.splitlines():
        append_line(lines, line)
    failure = describe_failure(0, crashed.returncode, list(lines), 0.0)
    assert (failure.cause, failure.source_line) == (cause, "<string>:4 in decode_video")
    assert "Fatal Python error" in failure.output and "decode_video" in failure.output
    assert not describe_failure(0, -9, list(lines), 0.0).source_line, "the dump is that of a child"
