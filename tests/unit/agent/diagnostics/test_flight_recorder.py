"""Tests of reading PyTorch's flight recorder dumps."""

import json
from pathlib import Path
from typing import Any

from ciuic_agent.diagnostics.collect import read_dump, select_for_report
from ciuic_api.wire.messages import Collective, Transfer


def test_report_covers_all_process_groups() -> None:
    """With tensor, expert, context and pipeline parallelism, a rank can be in about twenty groups."""
    calls = [
        Collective(group=f"nccl:{group}", number=turn, operation="all_reduce", completed=True)
        for turn in range(3)
        for group in range(24)
    ]
    assert {call.group for call in select_for_report(calls, ranks=8)} == {call.group for call in calls}


def test_backends_of_one_group_are_tracked_separately(tmp_path: Path) -> None:
    """PyTorch's default group uses Gloo for CPUs and NCCL for GPUs, with a dump for each."""

    def dump(name: str, *numbers: int) -> str:
        entries: list[dict[str, Any]] = [
            {"process_group": ["0", "default_pg"], "collective_seq_id": number, "profiling_name": name, "retired": True}
            for number in numbers
        ]
        return json.dumps({"version": "2.10", "entries": entries})

    file = tmp_path / "answer"
    file.write_text("\n".join((dump("gloo:broadcast", 28, 29, 30), dump("nccl:_all_gather_base", 6, 7))))
    reported = select_for_report(read_dump(file)[0], ranks=1)
    assert reported == (
        Collective(group="gloo:0", number=29, operation="broadcast", completed=True),
        Collective(group="gloo:0", number=30, operation="broadcast", completed=True),
        Collective(group="nccl:0", number=6, operation="_all_gather_base", completed=True),
        Collective(group="nccl:0", number=7, operation="_all_gather_base", completed=True),
    )


def test_unfinished_transfers_name_global_ranks(tmp_path: Path) -> None:
    """Only the entry that closes a batch shows whether its operations have finished."""
    calls = [("send 1->0", False), ("coalesced", True), ("recv 1<-0", True), ("recv 1<-2", False), ("coalesced", False)]
    common = {"process_group": ["5", "pipeline"], "collective_seq_id": 0}
    entries = [
        common | {"profiling_name": f"nccl:{name}", "retired": retired, "is_p2p": name != "coalesced"}
        for name, retired in calls
    ]
    file = tmp_path / "answer"
    file.write_text(json.dumps({"entries": entries}) + "\n" + json.dumps({"members": {"5": [1, 9, 17]}}))
    assert read_dump(file) == ((), (Transfer(is_send=False, peer=17),))
