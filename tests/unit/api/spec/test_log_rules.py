"""Tests for log rule pattern validation and for the built-in log rules."""

import pytest

from ciuic_api.spec.log_rules import BUILTIN_RULES, LogRule, find_rule_errors
from ciuic_api.spec.patterns import check_pattern, compile_pattern


@pytest.mark.parametrize("field", ["pattern", "stopPattern"])
@pytest.mark.parametrize(
    ("pattern", "error"),
    [
        ("a{,99999999999}", "needs a lower bound"),
        ("a{1001}", "invalid repetition size"),
        (r"\pL{100}", "pattern too large"),
        ("a{0,1000}" * 9, "pattern too large"),
        ("(?<=a)b", "invalid"),
    ],
)
def test_invalid_pattern_is_rejected_with_field_and_value(field: str, pattern: str, error: str) -> None:
    rule = LogRule.model_validate({"name": "bad", "pattern": "fine", "recurEverySeconds": 9, field: pattern})
    message = find_rule_errors([rule])["bad"]
    assert message.startswith(f"watchdog.logRules[].{field} of rule bad is {pattern}, ")
    assert error in message


@pytest.mark.parametrize(
    "pattern",
    [
        r"\[:digit:] \[[a-z]+\]",
        r"^step \d+ loss=\S+ .*lr",
        r"^(\S+ ){3}ERROR",
        r"from (?:\d{1,3}\.){3}\d{1,3}",
        "(INFO|WARN(ING)?): .*(disk|net)",
        "[a-z ]+x",
        "(foo){2,}",
        "(a|b)+",
        r"version \d+(\.\d+)*",
        r"\pL+ \pL+: .{0,200}failed",
    ],
)
def test_common_patterns_are_accepted(pattern: str) -> None:
    assert not find_rule_errors([LogRule(name="fine", pattern=pattern)])


@pytest.mark.parametrize("pattern", ["a{0,1000}" * 3, "(?i)[" + r"\PL" * 160 + "]"], ids=["repetition", "unicode"])
def test_expensive_patterns_stop_being_compiled(pattern: str) -> None:
    check_pattern.cache_clear()
    errors = find_rule_errors(LogRule(name=f"r{index}", pattern=f"{pattern}{index}") for index in range(16))
    assert check_pattern.cache_info().misses == 2
    assert len(errors) == 14 and "too complex in total" in errors["r2"]


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("RuntimeError: CUDA error: an illegal memory access was encountered", "cuda-fatal"),
        ("torch.AcceleratorError: CUDA error: unspecified launch failure", "cuda-fatal"),
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", "cuda-fatal"),
        ("RuntimeError: CUDA error: misaligned address", "cuda-fatal"),
        ("RuntimeError: CUDA error: device-side assert triggered", "cuda-fatal"),
        (
            "[rank1]:[E1130 12:00:00.123456789 ProcessGroupNCCL.cpp:632] [Rank 1] Watchdog caught collective operation"
            " timeout: WorkNCCL(SeqNum=42, OpType=ALLREDUCE, Timeout(ms)=600000) ran for 600351 milliseconds before"
            " timing out.",
            "nccl-aborted",
        ),
        ("torch.distributed.DistBackendError: NCCL communicator was aborted on rank 2.", "nccl-aborted"),
        (
            "[rank0]:[E1224 12:39:33.673173011 ProcessGroupNCCL.cpp:638] [TC][rank=0][name=0] Aborting process on rank"
            " 0 due to timeout - timeout watchdog detected operation timeout",
            "nccl-aborted",
        ),
        (
            "RuntimeError: synchronize:compiler_depend.ts:361 NPU function error:"
            " c10_npu::acl::AclrtSynchronizeStreamWithTimeout(stream()), error code is 507011",
            "ascend-fatal",
        ),
        ("[ERROR] aclrtSynchronizeStreamWithTimeout failed. ret = 507048", "ascend-fatal"),
        (
            "EI0002: [PID: 7277] 2026-11-28-11:59:30.645.648 The wait execution of the Notify register times out.",
            "ascend-fatal",
        ),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", None),
        ("step 1700 loss 2.31, 600 s to the timeout", None),
    ],
)
def test_builtin_rules_match_library_errors(line: str, name: str | None) -> None:
    assert [rule.name for rule in BUILTIN_RULES if compile_pattern(rule.pattern)(line)] == ([name] if name else [])
    assert not find_rule_errors(BUILTIN_RULES)
