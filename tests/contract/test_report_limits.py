"""Every part of a report is limited, honest agents are never refused, and newer peers are tolerated."""

import re
from typing import Any

import msgspec
import pytest
from msgspec import inspect, structs

from ciuic.protocol.records import MAX_MESSAGE_CHARACTERS, MAX_SENTENCE_CHARACTERS, Finding, Rollback
from ciuic_api.wire import messages
from ciuic_api.wire.limits import UnknownMessageError
from ciuic_api.wire.messages import Directive, RankOutput, Report
from tests.support.attacks.reports import REPORT_TYPE, Filler, walk_type
from tests.support.builders import training_report

SIZED_TYPES = (inspect.StrType, inspect.VarTupleType, inspect.DictType)
FIXED_TYPES = (
    inspect.StructType,
    inspect.DataclassType,
    inspect.EnumType,
    inspect.LiteralType,
    inspect.IntType,
    inspect.FloatType,
    inspect.BoolType,
    inspect.NoneType,
)
SELF_TRUNCATING = re.compile(
    r"adapters\.name|divergence\.cause|(adapters|restore_failed|rollback)\.message"
    r"|.*(findings\W*|defect|limitation|obstacle|problem|refused_start)\.(cause|remedy)"
)
"""These records cannot import msgspec, so they truncate their own messages."""
REPORT = training_report(0)


def decode_changed(changes: dict[str, Any]) -> Report:
    return messages.decode_report(messages.encode(msgspec.to_builtins(REPORT) | changes))


def test_every_string_and_collection_has_a_limit() -> None:
    unlimited = [
        path
        for path, kind in walk_type(REPORT_TYPE)
        if not isinstance(kind, FIXED_TYPES) and not (isinstance(kind, SIZED_TYPES) and kind.max_length)
    ]
    assert all(map(SELF_TRUNCATING.fullmatch, unlimited)), (
        "use Name, Sentence, Text or limit() from ciuic_api.wire.limits"
    )


def test_records_without_declared_limits_are_truncated() -> None:
    record = {"message": "word " * 10_000, "checkpoint": {"step": 1, "attempt": 1}}
    report = decode_changed({"restore_failed": record, "rollback": record})
    for truncated in (report.restore_failed, report.rollback):
        assert truncated is not None and 0 < len(truncated.message) <= MAX_MESSAGE_CHARACTERS
    assert "SECR" not in Rollback(message="x " * (MAX_MESSAGE_CHARACTERS // 2 - 2) + "SECRET").message
    finding = msgspec.convert({"cause": record["message"], "remedy": record["message"]}, Finding)
    assert 0 < len(finding.cause) == len(finding.remedy) <= MAX_SENTENCE_CHARACTERS


def test_report_above_every_limit_is_truncated_instead_of_refused() -> None:
    document = Filler(name_characters=20, has_long_details=True, overshoot=1).fill(REPORT_TYPE)
    largest = messages.decode_report(messages.encode(document))
    data = messages.encode_report(largest)
    assert len(data) < messages.MAX_REPORT_BYTES
    sent = msgspec.json.decode(data, type=Report)
    assert (sent.ranks, sent.local_checkpoints) == (largest.ranks, largest.local_checkpoints), "only details shrink"


def test_agent_keeps_the_last_lines_and_changes_nothing_within_the_limits() -> None:
    assert messages.decode_report(messages.encode_report(REPORT)) == REPORT
    lines = tuple(map(str, range(1000)))
    diagnostics = messages.Diagnostics(attempt=1, output=(RankOutput(rank=0, lines=lines),))
    sent = msgspec.json.decode(messages.encode_report(structs.replace(REPORT, diagnostics=diagnostics)), type=Report)
    assert sent.diagnostics is not None and sent.diagnostics.output[0].lines == lines[-messages.MAX_OUTPUT_LINES :]


def test_unknown_parts_of_a_report_count_as_absent() -> None:
    report = decode_changed(
        {
            "future": [1],
            "transport": {"transport": "Future"},
            "gpus": [{"throttle": "future", "busy_percent": 5}],
            "phase_times": [{"phase": phase, "count": 1, "p99_seconds": 1} for phase in ("future", "step")],
        }
    )
    assert report.transport is None and report.gpus == (messages.GpuUsage(busy_percent=5),)
    assert [timing.phase for timing in report.phase_times] == ["step"] and report.ranks == REPORT.ranks


def test_directive_is_followed_completely_or_not_at_all() -> None:
    known = {"attempt": 1, "run": True, "slot": 0}
    newer = known | {"future": 1, "preflight_mode": "Future"}
    assert messages.decode_directive(messages.encode(newer)) == Directive(attempt=1, run=True, slot=0)
    restore = {"checkpoint": {"step": 5, "attempt": 1}, "tier": "future"}
    with pytest.raises(UnknownMessageError):
        messages.decode_directive(messages.encode(known | {"restore": restore}))


@pytest.mark.parametrize("decode", [messages.decode_report, messages.decode_directive])
def test_unknown_message_type_is_recognized(decode: Any) -> None:
    with pytest.raises(UnknownMessageError):
        decode(b'{"type": "future"}')
