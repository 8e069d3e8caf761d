"""Tests how a crash is classified, from a rank's output to the operator's fault."""

import pytest

from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_operator.diagnosis.faults import Fault, find_faults
from tests.support.builders import PODS, exited_report, job, status, training_report, world

CHAIN = ("", "The above exception was the direct cause of the following exception:", "")


def raised(error: str) -> tuple[str, ...]:
    return ("Traceback (most recent call last):", '  File "/app/train.py", line 3, in <module>', "    main()", error)


def crash(lines: tuple[str, ...], code: int = 1) -> Fault:
    report = exited_report(1, code, failure=describe_failure(1, code, lines, 1.0))
    return find_faults(world(job(status()), PODS, {0: training_report(0), 1: report}))[0]


@pytest.mark.parametrize(
    "error",
    [
        "requests.exceptions.ConnectionError: Max retries exceeded",
        "TimeoutError",
        "subprocess.TimeoutExpired: Command 'ls' took too long",
        "OSError: [Errno 28] No space left on device",
        "OSError: We couldn't connect to 'https://example.com' to load this file",
        "RuntimeError: [enforce fail at inline_container.cc:595] . unexpected pos 64 vs 0",
        "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed.",
        "MemoryError",
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
        "botocore.exceptions.ClientError: An error occurred (500)",
    ],
)
def test_error_of_the_environment(error: str) -> None:
    assert crash(raised(error)).is_environmental


@pytest.mark.parametrize(
    "error",
    [
        "ValueError: bad record",
        "NameError: name 'modle' is not defined",
        "FileNotFoundError: [Errno 2] No such file or directory: 'data'",
        "ModuleNotFoundError: No module named 'timm'",
    ],
)
def test_error_of_the_code(error: str) -> None:
    assert not crash(raised(error)).is_environmental


def test_killed_rank_has_no_error_of_the_code() -> None:
    assert crash(raised("ValueError: logged and handled"), -9).is_environmental


def test_wrapped_error_counts_unless_it_was_handled() -> None:
    wrapped = (*raised("ConnectionRefusedError: [Errno 111]"), *CHAIN, *raised("RuntimeError: no data"))
    assert crash(wrapped).is_environmental and "Caused by: ConnectionRefusedError" in crash(wrapped).cause
    assert not crash((*wrapped, "Using the cache.", *raised("KeyError: 'x'"))).is_environmental
