"""Tests the record of a process: how it is written, how hostile content is read, and the requests that it carries."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from ciuic.hook.adapters.remote_files import WHOLE_FILE
from ciuic.ipc import exits, messages, processes
from ciuic.ipc.checkpoint_directory import Observations, Save, Scope, TrainingStage
from ciuic.ipc.files import write_json
from ciuic.ipc.processes import Evidence, ForkPoint, ProcessRecord, ProcessRole, Program, Request, Worker
from ciuic.ipc.save_requests import Answer, AutomaticSave, SaverState
from ciuic.protocol.records import Finding
from ciuic_agent.ranks.hidden_failures import ProgramExits
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.ranks.processes import Witness, find_exit
from ciuic_agent.ranks.reporting import decode_rank_message
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE
from tests.support.builders import agent_config
from tools.processes.waiting import GUARD_SECONDS

UNUSED_PID = 2**30
RECORD = ProcessRecord(
    pid=UNUSED_PID,
    program=Program(ProcessRole.WORKER, started_at=1.0),
    worker=Worker(Evidence.TRAINING, local_rank=1, registered_at=2.0),
    fork_point=ForkPoint(7, arguments=("train.py",)),
    checkpoints=Observations(
        updated_at=3.0,
        stages=(TrainingStage("a", "Trainer", "/out"),),
        save=Save("/out/1", Scope.JOB, 1),
        first_steps={"a": 0},
        findings=(Finding("cause", "remedy"),),
    ),
    saver=SaverState(answer=Answer("a", 1), automatic=AutomaticSave(1, "/a", "/a/b")),
    request=Request(1, ranges={"/out/1/shard": ((0, 10),)}),
)


def write_record(directory: Path, record: ProcessRecord) -> None:
    write_json(directory / f"process-{record.pid}.json", record)


def corrupt(value: Any, replacement: object) -> Iterator[Any]:
    """Yield a copy of a JSON value for each of its parts, with that part replaced."""
    yield replacement
    if isinstance(value, dict):
        for key, item in value.items():
            yield from (value | {key: changed} for changed in corrupt(item, replacement))
    elif isinstance(value, tuple) and value:
        yield from ([changed] for changed in corrupt(value[0], replacement))


def test_sections_are_published_separately_and_read_back(tmp_path: Path) -> None:
    for name, section in vars(RECORD).items():
        if name != "pid":
            processes.publish(tmp_path, **{name: section})
    assert processes.read_records(tmp_path) == [replace(RECORD, pid=os.getpid())]


def test_every_change_is_seen_although_records_are_cached(tmp_path: Path) -> None:
    for number in range(100, 300):
        processes.publish(tmp_path, trains_for=0)
        processes.publish(tmp_path, trains_for=number)
        assert processes.read_record(tmp_path, os.getpid()).trains_for == number


@pytest.mark.parametrize("hostile", [None, 2**70, float("nan"), float("inf"), "\ud800", [[]], {"a": {}}])
def test_no_hostile_value_reaches_the_agent(tmp_path: Path, hostile: object) -> None:
    for document in corrupt(asdict(RECORD), hostile):
        write_json(tmp_path / f"process-{UNUSED_PID}.json", document)
        (record,) = processes.read_records(tmp_path)
        text = json.dumps(asdict(record), allow_nan=False, ensure_ascii=False).encode()
        numbers: list[str] = []
        json.loads(text, parse_int=numbers.append)
        assert record.pid == UNUSED_PID and max(map(int, numbers)) < 2**63


def test_an_invalid_field_does_not_hide_the_others(tmp_path: Path) -> None:
    write_json(tmp_path / f"process-{UNUSED_PID}.json", asdict(RECORD) | {"checkpoints": {"save": {"scope": "other"}}})
    assert processes.read_records(tmp_path) == [replace(RECORD, checkpoints=Observations())]


def test_unreadable_records_are_empty(tmp_path: Path) -> None:
    (tmp_path / "process-1.json").write_bytes(b'{"pid": 1, "error": {"traceback": "\xff"}}')
    (tmp_path / "process-2.json").write_text("[" * 100_000)
    os.mkfifo(tmp_path / "process-3.json")
    write_json(tmp_path / "process-4.json", RECORD)
    write_record(tmp_path, ProcessRecord(-1))
    assert processes.read_records(tmp_path) == [ProcessRecord(pid) for pid in (1, 2, 3, 4)]


def test_only_the_reply_to_the_latest_request_ends_a_wait(tmp_path: Path) -> None:
    assert processes.ask(tmp_path, 0.0) is None
    (abandoned,) = processes.read_records(tmp_path)
    assert processes.select_waiting(tmp_path, [abandoned]) == []
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(processes.ask, tmp_path, GUARD_SECONDS, ranges={"/a": [WHOLE_FILE]})
        processes.answer(tmp_path, abandoned)
        while not (waiting := processes.select_waiting(tmp_path, processes.read_records(tmp_path))):
            assert not reply.done()
        assert waiting[0].request.ranges == {"/a": (WHOLE_FILE,)} and not waiting[0].awaits_acknowledgment
        processes.answer(tmp_path, waiting[0], files={"/a": "/b"})
        assert reply.result() == processes.Reply(2, files={"/a": "/b"})
        assert processes.select_waiting(tmp_path, waiting) == []


def test_request_wakes_the_agent() -> None:
    with tempfile.TemporaryDirectory() as scratch:  # The path of a socket must be short.
        launcher = Launcher(agent_config(), {}, Path(scratch, "memory"), Path(scratch))
        directory = launcher.get_attempt_dir(1)
        directory.mkdir()
        with messages.bind(launcher.socket_path) as receiver:
            processes.ask(directory, 0.0)
            assert decode_rank_message(receiver.recv(messages.MAX_DATAGRAM_BYTES)) == messages.RequestMade()


def test_records_of_ended_processes_are_deleted_unless_they_matter(tmp_path: Path) -> None:
    for number in range(1, 10):
        write_record(
            tmp_path, ProcessRecord(UNUSED_PID + number, worker=Worker(Evidence.STARTED, registered_at=number))
        )
    write_record(tmp_path, ProcessRecord(UNUSED_PID, checkpoints=RECORD.checkpoints))
    processes.publish(tmp_path, program=Program(ProcessRole.PROGRAM))
    program_exits = ProgramExits(tmp_path, 1)
    assert [len(program_exits.poll(0.0, ())) for _ in range(2)] == [10, 0]
    assert processes.list_pids(tmp_path) == [os.getpid(), UNUSED_PID, UNUSED_PID + 9]


def test_exit_code_comes_from_the_best_witness(tmp_path: Path) -> None:
    assert find_exit(tmp_path, os.getpid(), 0.0) is None
    assert find_exit(tmp_path, UNUSED_PID, 0.0) == (UNKNOWN_SIGNAL_EXIT_CODE, 0.0, Witness.SELF)
    with subprocess.Popen(["sh", "-c", "exit 3"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        exits.get_own_code_file(tmp_path, child.pid).write_bytes(bytes([0, 2]))
        assert find_exit(tmp_path, child.pid, 0.0) == (3, 0.0, Witness.KERNEL)
    assert find_exit(tmp_path, child.pid, 0.0) == (2, 0.0, Witness.SELF)
    exits.record_child_exit(tmp_path, child.pid, -9)
    assert find_exit(tmp_path, child.pid, 0.0) == (-9, 0.0, Witness.PARENT)
