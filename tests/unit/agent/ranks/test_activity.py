"""Tests which activity of a custom script resets its stall timer."""

import os
import socket
import threading
from pathlib import Path

import pytest

from ciuic.ipc.progress import Activity, Progress, Source
from ciuic_agent.ranks import activity
from ciuic_agent.ranks.activity import ActivityTracker, ProcessSample, WriteMeter
from ciuic_agent.ranks.reporting import MetricsTracker, add_step_origin
from ciuic_agent.threads import BackgroundCall
from ciuic_api.wire.messages import RankState
from tests.support.inline_executor import InlineExecutor


@pytest.mark.parametrize(
    ("counters", "io_bytes", "inspected", "stalled_seconds"),
    [
        pytest.param(Activity(collectives=1), 0, False, 0, id="collective"),
        pytest.param(Activity(forward_passes=1), 0, False, 0, id="forward pass"),
        pytest.param(Activity(), 10**6, False, 0, id="save"),
        pytest.param(Activity(), 10**4, False, 102, id="background logging"),
        pytest.param(Activity(), 10**6, True, 102, id="flight recorder dump"),
    ],
)
def test_activity_resets_the_stall_timer(
    monkeypatch: pytest.MonkeyPatch, counters: Activity, io_bytes: int, inspected: bool, stalled_seconds: int
) -> None:
    samples = iter((0, io_bytes, io_bytes))
    monkeypatch.setattr(activity, "sample_processes", lambda pid: ProcessSample(next(samples)))
    tracker = ActivityTracker(BackgroundCall(InlineExecutor()))
    tracker.update(RankState(rank=0, stalled_seconds=100), 1, Activity(), 0, 100)
    if inspected:
        tracker.begin_inspection(101)
    states = [tracker.update(RankState(rank=0, stalled_seconds=now), 1, counters, 0, now) for now in (102, 112)]
    assert [state.stalled_seconds for state in states] == [stalled_seconds, stalled_seconds + 10]
    assert states[-1].instrumented == (counters != Activity())


@pytest.mark.parametrize(("printed_at", "now", "printing"), [(1, 100, False), (60, 100, True), (60, 700, False)])
def test_printing_means_recent_output_during_the_stall(
    monkeypatch: pytest.MonkeyPatch, printed_at: int, now: int, printing: bool
) -> None:
    monkeypatch.setattr(activity, "sample_processes", lambda pid: ProcessSample())
    state = ActivityTracker().update(RankState(rank=0, stalled_seconds=now), 1, Activity(), printed_at, now)
    assert (state.printing, state.stalled_seconds) == (printing, now)


@pytest.mark.parametrize(
    ("source", "origin"),
    [(Source.COUNTED, (None, True)), (Source.FRAMEWORK, (0, False)), (Source.EXPLICIT, (None, False))],
)
def test_steps_below_the_restored_step_are_reported(source: Source, origin: tuple[int | None, bool]) -> None:
    progress = Progress(attempt=2, step=3, source=source)
    assert MetricsTracker(restored_step=100).update(progress, {}, {}, 0.0) is not None
    state = add_step_origin(RankState(rank=0), progress)
    assert (state.first_step, state.relative_step) == origin


@pytest.mark.parametrize(("message_bytes", "counts"), [(16_000, True), (60, False)], ids=["transfer", "store polling"])
def test_only_bulk_tcp_traffic_counts(message_bytes: int, counts: bool) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as peer,
    ):
        for _ in range(100):
            client.sendall(bytes(message_bytes))
            peer.recv(message_bytes, socket.MSG_WAITALL)
            peer.sendall(b"1")
            client.recv(1)
        connections = activity.sample_processes([os.getpid()]).connections
        for end in (client, peer):
            sample = ProcessSample(connections={1: connections[os.fstat(end.fileno()).st_ino]})
            assert sample.count_bytes_since(ProcessSample()) // message_bytes == (100 if counts else 0)
            assert sample.count_bytes_since(sample) == 0


def test_process_that_blocks_its_inspection_does_not_block_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    threads = list[threading.Thread]()

    def block(pid: int) -> ProcessSample:
        threads.append(threading.current_thread())
        assert threading.current_thread() is not threading.main_thread()
        released.wait()
        return ProcessSample()

    monkeypatch.setattr(activity, "sample_processes", block)
    tracker = ActivityTracker()
    for now in (10, 20, 30):
        assert tracker.update(RankState(rank=0, stalled_seconds=now), 1, Activity(), 0, now).stalled_seconds == now
    released.set()
    assert len(threads) <= 1


@pytest.mark.parametrize(("work", "is_writing"), [("write", True), ("read", False), ("write and train", False)])
def test_stopping_ranks_are_writing_only_if_they_do_not_train(work: str, is_writing: bool) -> None:
    meter = WriteMeter(BackgroundCall(InlineExecutor()), lambda: [os.getpid()])
    results = []
    with Path("/dev/zero").open("r+b", buffering=0) as file:
        for now in range(0, 60, 5):
            if work == "read":
                file.read(10**7)
            else:
                file.write(bytes(10**7))
            results.append(meter.poll([now if work == "write and train" else 0], now))
    assert results[-1] is is_writing
    assert not [meter.poll([0], now) for now in range(60, 120, 5)][-1]


def test_forward_pass_is_told_from_the_import_and_outlives_its_process() -> None:
    tracker = ActivityTracker()
    states = [tracker.update(RankState(rank=0), 1, Activity(5, passes), 0, 0) for passes in (1, 2, 1)]
    assert [state.has_run_model for state in states] == [False, True, True]
