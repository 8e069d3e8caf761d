"""When the runner of a local run starts, restarts, stops and kills its agent, and what it leaves behind."""

import errno
import http.client
import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit

import psutil
import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_agent.command_state import CommandState
from ciuic_api import names
from ciuic_api.status.job import State
from ciuic_api.wire import agent_config
from ciuic_api.wire.messages import CheckpointUse, Owner, RankState, RunState, ScriptCheckpoint, StoreState
from ciuic_cli.local import runner as runner_module
from ciuic_cli.local.continuation import CHECKSUM_FIELD
from ciuic_cli.local.run import Run
from ciuic_cli.local.stored_run import read_stored_run
from ciuic_operator.pods.sizing import termination_grace_seconds
from deepseekjob import ClientError
from deepseekjob.cluster.job_summary import read_status
from deepseekjob.cluster.location import RunLocation
from tests.support import builders
from tests.unit.cli.fake_guests import SUCCEED, FakeGuest, Guests, exit_with, guests, train, train_and_call
from tests.unit.cli.local_projects import project

__all__ = ["guests", "project"]

CRASH = exit_with(-signal.SIGKILL)


def request_stop(guests: Guests) -> None:
    guests.machine.suspend(guests.machine.get_job("job"), True)


def read_state(guests: Guests) -> State | None:
    return read_status(guests.machine.get_run("job").read("job")).state


def is_released(guests: Guests) -> bool:
    location = RunLocation.from_job(guests.machine.get_job("job"))
    assert location is not None
    stored = read_stored_run(location)
    assert stored is not None
    return stored.owner.is_released


# Starting and restarting


def test_success_is_recorded(guests: Guests) -> None:
    runner = guests.run(SUCCEED)
    runner.raise_obstacle()
    assert not runner.has_requested_save and not any(each.saves_and_waits for each in guests.agents[0].directives)
    assert read_state(guests) is State.COMPLETE


@pytest.mark.parametrize(("code", "expected"), [(3, 3), (-signal.SIGKILL, 137), (-signal.SIGSEGV, 139)])
def test_unprotected_command_fails_with_the_exit_code_of_a_shell(guests: Guests, code: int, expected: int) -> None:
    assert guests.run(exit_with(code)).exit_code == expected
    assert read_state(guests) is State.FAILED


def test_protected_command_is_restarted(guests: Guests) -> None:
    status = guests.run(CRASH, SUCCEED, resume_args="--resume").job.status
    assert (status.state, status.restarts.total) == (State.COMPLETE, 1)


def test_command_that_has_never_trained_is_not_restarted(guests: Guests) -> None:
    def crash_at_once(agent: FakeGuest) -> Iterator[None]:
        yield
        agent.end_command(1)

    runner = guests.run(crash_at_once, resume_args="--resume")
    assert (runner.job.status.state, runner.trained_attempt) == (State.FAILED, None)


@pytest.mark.parametrize(
    ("attempt", "is_mirrored", "expected"), [(1, False, 1), (1, True, None), (0, False, None)], ids=str
)
def test_only_a_new_save_counts_as_training_without_steps(
    guests: Guests, attempt: int, is_mirrored: bool, expected: int | None
) -> None:
    def save(agent: FakeGuest) -> Iterator[None]:
        agent.use = CheckpointUse(newest=ScriptCheckpoint(path="/out/last.pt", is_mirrored=is_mirrored))
        agent.report_fields["local_checkpoints"] = (CheckpointId(5, attempt),)
        yield
        agent.end_command(0)

    assert guests.run(save).trained_attempt == expected


def test_agent_that_dies_is_replaced_by_one_with_another_token(guests: Guests) -> None:
    def lose_agent(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        agent.process_code = 137

    assert guests.run(lose_agent, SUCCEED, resume_args="--resume").job.status.state is State.COMPLETE
    first, second = guests.agents
    assert first.token != second.token and len(first.token) >= 32


def test_failed_run_starts_again_each_time(guests: Guests) -> None:
    uid = guests.run(CRASH).job.uid
    assert guests.run(exit_with(3)).exit_code == 3
    job = guests.run(SUCCEED).job
    assert (job.uid, job.status.state) == (uid, State.COMPLETE)


@pytest.mark.parametrize("first_code", [None, 1], ids=["stopped", "failed"])
def test_restart_that_was_requested_between_two_starts_is_kept(guests: Guests, first_code: int | None) -> None:
    guests.run(exit_with(first_code) if first_code else train_and_call(lambda: request_stop(guests)))
    request = {"metadata": {"annotations": {names.ANNOTATION_RESTART: "mine"}}}
    guests.machine.get_run("job").write("requests", request)
    guests.run(SUCCEED)
    assert guests.machine.get_run("job").read("requests") == request


def test_run_whose_runner_was_killed_continues_without_using_a_restart(guests: Guests) -> None:
    guests.run(train_and_call(lambda: guests.runner.stop(at_once=True)), max_restarts=0)
    assert read_state(guests) is State.RUNNING
    status = guests.run(SUCCEED, max_restarts=0).job.status
    assert (status.state, status.restarts.total, status.failure_history) == (State.COMPLETE, 0, ())


def test_run_that_cannot_start_ends_and_says_why(guests: Guests) -> None:
    guests.report_fields["run"] = RunState(store=StoreState.REFUSED, message="Access denied.", scanned_attempt=1)
    runner = guests.run(store=guests.create_store())
    with pytest.raises(ClientError, match=r"Access denied.*--store DIRECTORY"):
        runner.raise_obstacle()


def test_run_that_has_trained_waits_for_its_store(guests: Guests) -> None:
    def lose_store(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        agent.report_fields["run"] = RunState(store=StoreState.REFUSED, message="Access denied.", scanned_attempt=2)
        returns_at = guests.now + timedelta(seconds=20)

        def restore_store() -> None:
            if guests.now >= returns_at:
                agent.report_fields.clear()

        guests.on_pass = restore_store
        agent.end_command(-signal.SIGKILL)

    runner = guests.run(lose_store, SUCCEED, store=guests.create_store(), resume_args="--resume")
    assert (runner.job.status.state, runner.obstacle) == (State.COMPLETE, None)


@pytest.mark.parametrize("is_running", [False, True])
def test_planner_learns_whether_the_owner_in_the_store_runs_here(guests: Guests, is_running: bool) -> None:
    owner = Owner(uid=guests.run(SUCCEED, name="other").job.uid, cluster=guests.machine.read_cluster_uid(), attempt=1)
    assert not any(world.owner_alive for world in guests.worlds)
    guests.report_fields["run"] = builders.run_state(owner=owner)
    with os.fdopen(guests.machine.get_run("other").try_lock() or -1) as lock:
        if not is_running:
            lock.close()
        guests.run(store=guests.create_store())
    assert any(world.owner_alive for world in guests.worlds) is is_running


# Stopping


def test_stop_request_stops_this_start_but_not_the_next(guests: Guests) -> None:
    guests.run(train_and_call(lambda: request_stop(guests)))
    assert read_state(guests) is State.SUSPENDED
    job = guests.run(SUCCEED).job
    assert job.status.state is State.COMPLETE and not job.restart_request


@pytest.mark.parametrize("at_once", [False, True])
def test_stop_lets_the_ranks_save_unless_it_is_urgent(guests: Guests, at_once: bool) -> None:
    def stop() -> None:
        guests.runner.stop(at_once=at_once)
        guests.runner.stop()  # A later request does not weaken the first one.

    guests.run(train_and_call(stop))
    assert any(directive.stop for directive in guests.agents[0].directives) is not at_once


def test_agent_is_killed_at_the_end_of_its_grace_period(guests: Guests) -> None:
    def hang(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        agent.ignores_termination = True
        guests.seconds_per_pass = 10
        guests.runner.stop()

    grace = timedelta(seconds=termination_grace_seconds(guests.run(hang).job))
    (agent,) = guests.agents
    assert agent.terminated_at is not None and agent.closed_at is not None
    assert grace <= agent.closed_at - agent.terminated_at <= grace + timedelta(seconds=20)


@pytest.mark.parametrize("code", [0, 1, -signal.SIGTERM])
def test_command_that_ends_after_a_signal_is_neither_complete_nor_restarted(guests: Guests, code: int) -> None:
    def interrupt(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        guests.runner.note_interruption(math.inf)
        guests.runner.note_interruption(0)  # A later signal does not shorten the time.
        yield from train(agent)
        agent.write_state()  # The processes are gone, but the agent has yet to report how they have ended.
        yield from train(agent)
        assert not guests.runner.job.spec.run_policy.suspend
        agent.end_command(code)

    runner = guests.run(interrupt, max_restarts=3)
    assert (runner.job.status.state, runner.read_command_state().exit_code) == (State.SUSPENDED, code)


def test_command_is_not_started_after_a_signal(guests: Guests) -> None:
    guests.on_pass = lambda: guests.runner.note_interruption(math.inf)
    assert guests.run().job.status.state is State.SUSPENDED


def test_signal_that_the_command_has_long_survived_is_forgotten(guests: Guests) -> None:
    guests.on_pass = lambda: guests.runner.note_interruption(0)
    assert guests.run(SUCCEED).job.status.state is State.COMPLETE


def test_slow_thread_does_not_replace_the_exit_code_with_an_older_state(
    guests: Guests, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = guests.run(SUCCEED)
    runner.agent = Mock()
    other = threading.Thread(target=runner.read_command_state)

    def read_slowly(_directory: Path) -> CommandState:
        monkeypatch.setattr(runner_module, "read_state", lambda _: CommandState(1, "attempt", exit_code=3))
        other.start()
        other.join(0.1)  # It must not overtake this read, however long that takes.
        return CommandState(1, "attempt")

    monkeypatch.setattr(runner_module, "read_state", read_slowly)
    runner.read_command_state()
    other.join()
    runner.agent = None
    assert runner.read_command_state().exit_code == 3


def test_agent_is_told_to_save_and_wait_only_while_that_is_wanted(guests: Guests) -> None:
    def save(agent: FakeGuest) -> Iterator[None]:
        for is_wanted in (False, True, False):
            guests.runner.request_save(is_wanted)
            yield from train(agent)
            assert agent.directives[-1].saves_and_waits is is_wanted
        agent.end_command(0)

    assert guests.run(save).has_requested_save


@pytest.mark.parametrize("at_once", [False, True])
def test_store_is_released_only_by_an_orderly_end(guests: Guests, at_once: bool) -> None:
    def stop() -> None:
        assert not is_released(guests)
        guests.runner.stop(at_once=at_once)

    guests.run(train_and_call(stop), store=guests.create_store())
    assert is_released(guests) is not at_once


def test_store_is_released_after_the_agent_has_ended_even_if_the_runner_fails(
    guests: Guests, monkeypatch: pytest.MonkeyPatch
) -> None:
    running_at_release = []
    monkeypatch.setattr(runner_module, "release_run", lambda *_: running_at_release.append(guests.list_running()))
    with pytest.raises(RuntimeError, match="a bug"):
        guests.run(train_and_call(Mock(side_effect=RuntimeError("a bug"))), store=guests.create_store())
    assert running_at_release == [{}]


# Pauses and full disks


@pytest.mark.parametrize("pause", ["none", "noted", "frozen"])
def test_time_in_a_pause_is_no_stall(guests: Guests, monkeypatch: pytest.MonkeyPatch, pause: str) -> None:
    clock = Mock(wraps=time, monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(runner_module, "time", clock)

    def stall(agent: FakeGuest) -> Iterator[None]:
        for _ in range(4):  # Together, these passes take longer than FROZEN_SECONDS.
            clock.monotonic.return_value += runner_module.FROZEN_SECONDS / 2
            yield from train(agent, 1)
        if pause == "noted":
            guests.runner.note_pause()
        if pause == "frozen":
            clock.monotonic.return_value += 3600
        yield
        clock.monotonic.return_value += 2
        rank = RankState(rank=0, phase=Phase.STEP, step=agent.step, stalled_seconds=30, no_output_seconds=30)
        agent.report_fields["ranks"] = (rank,)
        yield
        (seen,) = guests.worlds[-1].attempt_reports[0].ranks
        assert seen.stalled_seconds == seen.no_output_seconds == (30 if pause == "none" else 2)
        agent.report_fields.clear()
        agent.end_command(0)

    guests.run(stall)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return a mock that is called before each write of the status, so that its `side_effect` can make it fail."""
    check = Mock()
    write_status = Run.write_status

    def write(run: Run, status: Any) -> None:
        check()
        write_status(run, status)

    monkeypatch.setattr(Run, "write_status", write)
    return check


def test_full_disk_does_not_end_the_training_and_is_reported_once(
    guests: Guests, disk: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner_module, "report_warning", warn := Mock())

    def fill_disk(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        disk.side_effect = OSError(errno.ENOSPC, "No space left on device")
        yield from train(agent)
        agent.end_command(0)

    assert guests.run(fill_disk).job.status.state is State.COMPLETE
    assert warn.call_count == 1 and "No space left" in warn.call_args.args[0]


def test_restart_waits_until_its_attempt_is_recorded(guests: Guests, disk: Mock) -> None:
    def fill_disk(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        disk.side_effect = [OSError(errno.ENOSPC, "No space left on device")] * 10 + [None] * 100
        agent.end_command(-signal.SIGKILL)

    def check_attempt() -> None:
        recorded = read_status(guests.machine.get_run("job").read("job"))
        assert all(agent.attempt <= recorded.attempt for agent in guests.agents)

    guests.on_pass = check_attempt
    assert guests.run(fill_disk, SUCCEED, resume_args="--resume").job.status.state is State.COMPLETE


# What the agent gets, and what others can see


def request_status(url: str, token: str) -> int:
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=60)
    try:
        connection.request("GET", urlsplit(url).path, headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status
    finally:
        connection.close()


def test_server_listens_on_loopback_and_admits_only_the_token_of_its_agent(
    guests: Guests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.unit.cli.fake_guests.MAX_PASSES", math.inf)

    def connect(agent: FakeGuest) -> Iterator[None]:
        url = agent.config.server_url
        listeners = [each.laddr for each in psutil.Process().net_connections() if each.status == psutil.CONN_LISTEN]
        assert {address[0] for address in listeners if address[1:] == (urlsplit(url).port,)} == {"127.0.0.1"}
        tokens = ("", agent.token[:-1], f"{agent.token}x", "\xe9", agent.token)
        client = ThreadPoolExecutor(1)
        statuses = client.submit(lambda: [request_status(url, token) for token in tokens])
        client.shutdown(wait=False)
        guests.seconds_per_pass = 0
        while not statuses.done():
            yield
        guests.seconds_per_pass = 1
        # The last request is admitted, and then refused because it is not for a WebSocket.
        assert statuses.result() == [401, 401, 401, 401, 400]
        agent.end_command(0)

    guests.run(connect)


def test_no_file_of_a_run_has_a_secret_or_can_be_reached_by_others(
    guests: Guests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FROM_SHELL", "password of the shell")
    guests.run(SUCCEED, secrets={"KEY": "password of the option"}, store=guests.create_store())
    (agent,) = guests.agents
    assert (agent.environ["KEY"], agent.environ["FROM_SHELL"]) == ("password of the option", "password of the shell")
    contents = [path.read_bytes() for path in guests.directory.rglob("*") if path.is_file()]
    for content in (*contents, agent_config.encode(agent.config).encode()):
        assert b"password" not in content and agent.token.encode() not in content
    directory = guests.machine.get_run("job").path
    assert directory.stat().st_mode & 0o077 == (directory / "path-key").stat().st_mode & 0o077 == 0


def test_agent_gets_the_identity_of_the_run_and_does_not_save_its_state(guests: Guests) -> None:
    guests.run(SUCCEED, store=guests.create_store())
    config = guests.agents[0].config
    assert config.project == str(Path.cwd()) and guests.machine.root.name in config.excluded_paths
    assert config.archived_job is not None and config.archived_job.spec[CHECKSUM_FIELD] == config.program_checksum != 0
    assert guests.worlds[0].path_secret == (guests.machine.get_run("job").path / "path-key").read_bytes()


def test_log_keeps_its_newest_lines_although_nobody_reads_the_output(
    guests: Guests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner_module, "MAX_LOG_BYTES", 2500)
    monkeypatch.setattr(runner_module, "MAX_QUEUED_LINES", 2)
    lines = [str(number) * 1000 for number in range(8)]

    def write(agent: FakeGuest) -> Iterator[None]:
        agent.log.write("\n".join(lines).encode())
        yield from SUCCEED(agent)

    assert list(guests.run(write).lines.queue) == lines[:2]
    assert list(guests.machine.log_lines("job")) == lines[3:]
