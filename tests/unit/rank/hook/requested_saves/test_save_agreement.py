"""Delays, drops and reorders requests for saves across ranks, which are threads with a common key-value store."""

import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import create_autospec

import pytest

from ciuic.hook.meetings import Meetings
from ciuic.hook.requested_saves import save_requests as protocol
from ciuic.hook.requested_saves.rank_local import rank_local_saves
from ciuic.hook.requested_saves.schedule import MIN_INTERVAL_SECONDS, WARMUP_SAVES, Schedule
from ciuic.ipc.save_requests import MIN_INTERVAL_ENV, Answer, Orders, SaverState
from ciuic.protocol.records import StopSave
from tools.processes.waiting import GUARD_SECONDS

STEPS = 12


class Store:
    """Behaves like PyTorch's TCPStore. `test_save_requests.py` uses the real one."""

    def __init__(self, delay: Callable[[], object] = lambda: None) -> None:
        self.values: dict[str, str] = {}
        self._lock = threading.Lock()
        self._delay = delay

    def set(self, key: str, value: str) -> None:
        self._delay()
        self.values[key] = value

    def add(self, key: str, amount: int) -> int:
        self._delay()
        with self._lock:
            self.values[key] = str(int(self.values.get(key, 0)) + amount)
            return int(self.values[key])

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        self._delay()
        with self._lock:
            if self.values.get(key, "") == expected:
                self.values[key] = desired
            return self.values.get(key, expected).encode()

    def delete_key(self, key: str) -> bool:
        return self.values.pop(key, None) is not None


def train(store: Store, requests: list[dict[int, str]], timeout_seconds: float) -> list[list[tuple[int, str]]]:
    """Run one rank for each mapping from a step to the request that it has then. Returns the saves of each rank."""
    collective = threading.Barrier(len(requests), timeout=GUARD_SECONDS)

    def run(pending: dict[int, str]) -> list[tuple[int, str]]:
        meetings = Meetings(store, len(requests), "job")
        saves = []
        for step in range(STEPS):
            collective.wait()
            if step not in pending:
                continue
            decision = meetings.meet(step, {"id": pending[step]}, lambda tally: tally("id"), timeout_seconds)
            if decision is not None:
                collective.wait()  # A save uses collectives too.
                saves.append((step, decision))
        return saves

    with ThreadPoolExecutor(len(requests)) as threads:
        return list(threads.map(run, requests))


@pytest.mark.parametrize("seed", range(25))
def test_all_ranks_save_the_same_steps_however_requests_arrive(seed: int) -> None:
    generator = random.Random(seed)
    requests = [
        {step: generator.choice("ab") for step in range(STEPS) if generator.random() < 0.85}
        for _ in range(generator.randint(2, 5))
    ]
    store = Store(lambda: threading.Event().wait(generator.choice((0, 0, 0, 0.003))))
    # The timeout is as short as the delays, so that cancellations race with the arrival of the last rank.
    saves = train(store, requests, timeout_seconds=0.005)
    assert all(own == saves[0] for own in saves)
    assert all(step in pending for step, _ in saves[0] for pending in requests)


def test_a_request_that_all_ranks_have_is_served_and_leaves_few_keys() -> None:
    store = Store()
    saves = train(store, [dict.fromkeys(range(STEPS), "a")] * 3, GUARD_SECONDS)
    assert saves == [[(step, "a") for step in range(STEPS)]] * 3
    assert {key.split("/")[1] for key in store.values} == {"latest", str(STEPS - 1)}


def test_a_rank_catches_up_with_one_whose_host_has_run_ahead() -> None:
    store = Store()

    def run(first_step: int) -> int:
        meetings = Meetings(store, 2, "job")
        return next(step for step in range(first_step, STEPS) if meetings.meet(step, {}, lambda _: 1, GUARD_SECONDS))

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(run, (2, 5))) == [5, 5]


# The whole protocol


@dataclass
class Rank:
    """One rank with its own orders, which are a function of the step."""

    get_orders: Callable[[int], Orders]
    has_full_disk: bool = False
    is_resumable: bool = True
    hook_step: int = STEPS + 1
    """The step from which the script has a save hook of its own."""
    state: SaverState = field(default_factory=SaverState)
    saves: list[tuple[str, int]] = field(default_factory=list)
    step: int = 0
    stopped_step: int | None = None

    def publish(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)
        if changes.get("stop") in (StopSave.SAVED, StopSave.IMPOSSIBLE):
            self.stopped_step = self.step
        if changes.get("automatic") is not None:  # The agent takes the files at once.
            self.saves.append(("automatic", self.step))
            Path(changes["automatic"].directory).rmdir()

    def save_automatically(self, directory: Path) -> Path:
        if self.has_full_disk:
            raise OSError("No space left on device")
        return directory

    def run(self, meetings: Meetings, collective: threading.Barrier) -> None:
        def save() -> None:
            collective.wait()
            self.saves.append(("requested", self.step))

        saver = protocol.Saver(
            "test", save, self.save_automatically, list_hooks=lambda: [save] * (self.step >= self.hook_step)
        )
        loop = protocol._Loop(saver, meetings, self.publish)
        for self.step in range(1, STEPS + 1):
            collective.wait()
            if (decision := loop.decide(self.step, self.is_resumable)) is not None:
                loop.execute(decision, self.step)


@pytest.fixture
def run_ranks(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    current = threading.local()

    def read_orders() -> Orders:
        rank: Rank = current.rank
        return replace(rank.get_orders(rank.step), is_released=rank.stopped_step is not None)

    monkeypatch.setattr(protocol, "_read_orders", read_orders)
    monkeypatch.setenv(MIN_INTERVAL_ENV, "0")

    def run(*ranks: Rank, timeout_seconds: float = GUARD_SECONDS, store: Store | None = None) -> None:
        monkeypatch.setattr(protocol, "REQUEST_TIMEOUTS_SECONDS", (timeout_seconds,) * 4)
        store = store or Store()
        collective = threading.Barrier(len(ranks), timeout=GUARD_SECONDS)

        def run_one(rank: Rank) -> None:
            current.rank = rank
            rank.run(Meetings(store, len(ranks), "job"), collective)

        with ThreadPoolExecutor(len(ranks)) as threads:
            list(threads.map(run_one, ranks))

    return run


@pytest.mark.parametrize("seed", range(15))
def test_late_lost_and_reordered_orders_never_give_a_mixed_checkpoint(
    seed: int, run_ranks: Callable[..., None], tmp_path: Path
) -> None:
    generator = random.Random(seed)

    def make_rank(number: int) -> Rank:
        requests = [generator.choice(("", "a", "b")) for _ in range(STEPS + 1)]
        stop_step = generator.randint(4, STEPS + 2)
        has_room = [generator.random() < 0.7 for _ in requests]
        return Rank(
            lambda step: Orders(
                request_id=requests[step],
                is_stopping=step >= stop_step,
                prefers_automatic=seed % 3 == 0,
                overhead_fraction=0.02 * (seed % 2),
                automatic_directory=str(tmp_path / str(number)) if has_room[step] else None,
            )
        )

    ranks = [make_rank(number) for number in range(3)]
    run_ranks(*ranks, timeout_seconds=0.01)
    assert all((rank.saves, rank.state.stop) == (ranks[0].saves, ranks[0].state.stop) for rank in ranks)


def test_ranks_that_cannot_save_stop_together(run_ranks: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    """If they trained on until SIGTERM, it could interrupt the script's next save."""
    hold = create_autospec(protocol._Loop._hold, side_effect=protocol._Loop._hold)
    monkeypatch.setattr(protocol._Loop, "_hold", hold)
    ranks = [Rank(lambda step: Orders(is_stopping=step >= 3), is_resumable=False) for _ in range(2)]
    run_ranks(*ranks)
    assert [(rank.stopped_step, rank.state.stop, rank.saves) for rank in ranks] == [(3, StopSave.IMPOSSIBLE, [])] * 2
    assert hold.call_count == 2


def test_slow_rank_keeps_its_save_although_the_store_ends_with_the_first_pod(
    run_ranks: Callable[..., None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("ciuic.hook.meetings.MIN_POLL_SECONDS", 0.2)
    monkeypatch.setenv(MIN_INTERVAL_ENV, "3600")

    def make_rank(name: str) -> Rank:
        orders = Orders(prefers_automatic=True, overhead_fraction=0.02, automatic_directory=str(tmp_path / name))
        return Rank(lambda step: replace(orders, is_stopping=step >= 3))

    def check_connection() -> None:
        if any(rank.stopped_step is not None for rank in ranks):
            raise ConnectionResetError

    ranks = [make_rank("first"), make_rank("second")]
    run_ranks(*ranks, store=Store(check_connection))
    assert [(rank.saves, rank.state.stop) for rank in ranks] == [([("automatic", 3)], StopSave.SAVED)] * 2


def test_a_request_that_one_pod_never_gets_is_given_up(run_ranks: Callable[..., None]) -> None:
    asked = Rank(lambda _: Orders(request_id="a"))
    unaware = Rank(lambda _: Orders())
    run_ranks(asked, unaware, timeout_seconds=0.01)
    assert (asked.saves, unaware.saves, asked.state.answer) == ([], [], Answer("a"))


def test_a_request_is_served_once(run_ranks: Callable[..., None]) -> None:
    ranks = [Rank(lambda step: Orders(request_id="a" if step >= 3 else "")) for _ in range(2)]
    run_ranks(*ranks)
    assert [(rank.saves, rank.state.answer) for rank in ranks] == [([("requested", 3)], Answer("a", 3))] * 2


def test_an_automatic_save_that_fails_on_one_rank_counts_nowhere_and_a_stop_still_saves(
    run_ranks: Callable[..., None], tmp_path: Path
) -> None:
    def make_rank(name: str) -> Rank:
        orders = Orders(prefers_automatic=True, overhead_fraction=0.02, automatic_directory=str(tmp_path / name))
        return Rank(lambda step: replace(orders, is_stopping=step >= 4), has_full_disk=name == "full")

    ranks = make_rank("free"), make_rank("full")
    run_ranks(*ranks)
    for rank in ranks:
        assert (rank.saves, rank.state.stop) == ([("requested", 4)], StopSave.SAVED)
        assert "No space left" in rank.state.automatic_error
    assert not list(tmp_path.glob("*/*"))


@pytest.mark.parametrize(
    ("hook_step", "is_allowed", "automatic_steps"), [(0, False, []), (5, False, [3, 4]), (0, True, [3, 4, 5, 6])]
)
def test_a_hook_in_one_rank_stops_automatic_saves_in_all_unless_it_is_allowed(
    run_ranks: Callable[..., None], tmp_path: Path, hook_step: int, is_allowed: bool, automatic_steps: list[int]
) -> None:
    def make_rank(hook_step: int) -> Rank:
        directory = str(tmp_path / str(hook_step))
        orders = Orders(overhead_fraction=0.02, runs_user_hooks=is_allowed, automatic_directory=directory)
        return Rank(lambda step: replace(orders, is_stopping=step >= 7), hook_step=hook_step)

    ranks = make_rank(hook_step), make_rank(STEPS + 1)
    run_ranks(*ranks)
    for rank in ranks:
        expected = [*(("automatic", step) for step in automatic_steps), ("requested", 7)]
        assert [save for save in rank.saves if save[1] <= 7] == expected
        obstacle = rank.state.automatic_obstacle
        assert is_allowed or (obstacle and "<locals>.save" in obstacle.cause and "mode to Always" in obstacle.remedy)


@pytest.mark.parametrize(
    ("step_seconds", "save_seconds", "failure_seconds", "wanted_seconds"),
    [(0.1, 0.001, 1e6, 5), (5.0, 2.0, 90_000, 600), (40.0, 2.0, 1e9, 2000), (20.0, 60.0, 3600, 3000)],
    ids=["shortest interval", "optimum", "negligible cost", "overhead limit"],
)
@pytest.mark.parametrize("is_restarted", [False, True])
def test_interval_follows_the_pause_and_the_failure_rate(
    is_restarted: bool,
    step_seconds: float,
    save_seconds: float,
    failure_seconds: float,
    wanted_seconds: float,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    clock = SimpleNamespace(now=0.0)
    rank = Rank(lambda _: Orders())
    orders = Orders(
        overhead_fraction=0.02,
        failure_interval_seconds=failure_seconds,
        cost_seconds=save_seconds if is_restarted else 0,
        automatic_directory=str(tmp_path),
    )
    monkeypatch.setattr(protocol, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(protocol, "_read_orders", lambda: orders)

    def save_automatically(directory: Path) -> Path:
        is_measured = len(rank.saves) > (0 if is_restarted else WARMUP_SAVES)
        assert rank.state.cost_seconds == pytest.approx(save_seconds if is_measured else 0)
        clock.now += save_seconds * (3 if len(rank.saves) < WARMUP_SAVES else 1)
        return directory

    saver = protocol.Saver("test", lambda: None, save_automatically, lambda: 10**6)
    loop = protocol._Loop(saver, Meetings(None, 1, ""), rank.publish)
    while len(rank.saves) < 13:
        clock.now = clock.now + step_seconds
        rank.step = rank.step + 1
        if (decision := loop.decide(rank.step, is_resumable=True)) is not None:
            loop.execute(decision, rank.step)
        assert not rank.state.automatic_error
        if is_restarted:
            assert rank.state.interval_seconds == pytest.approx(wanted_seconds, rel=0.01)
    interval_seconds = (rank.saves[-1][1] - rank.saves[2][1]) * step_seconds / 10
    if is_restarted:
        assert 3 * wanted_seconds <= rank.saves[2][1] * step_seconds <= 3 * (wanted_seconds + 2 * step_seconds)
    else:
        assert (rank.saves[0][1] - 3) * step_seconds <= MIN_INTERVAL_SECONDS
    assert wanted_seconds <= interval_seconds <= wanted_seconds + 2 * step_seconds


def test_the_slowest_copy_delays_the_periodic_saves_of_all_pods_but_not_the_save_before_a_stop(
    run_ranks: Callable[..., None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Each step takes 10 s. The pod with the fast copy comes last, so it decides the meetings."""

    def make_rank(copy_seconds: float) -> Rank:
        directory = str(tmp_path / str(copy_seconds))
        orders = Orders(
            prefers_automatic=True, overhead_fraction=0.02, copy_seconds=copy_seconds, automatic_directory=directory
        )

        def get_orders(step: int) -> Orders:
            clock.now = 10.0 * step
            threading.Event().wait(0.02 if copy_seconds < 10 else 0)
            return replace(orders, is_stopping=step == 10)

        return Rank(get_orders)

    clock = threading.local()
    monkeypatch.delenv(MIN_INTERVAL_ENV)
    monkeypatch.setattr(protocol, "time", SimpleNamespace(monotonic=lambda: clock.now))
    ranks = make_rank(1), make_rank(35)
    run_ranks(*ranks)
    for rank in ranks:
        assert rank.saves[:3] == [("automatic", 5), ("automatic", 9), ("automatic", 10)]


@pytest.mark.parametrize(("own_seconds", "due_seconds"), [(4500, 2800), (3600, 3600 + 1400)])
def test_no_automatic_save_comes_shortly_before_an_own_one(own_seconds: int, due_seconds: int) -> None:
    """The interval is 2,800 s. A save that waits for the script's next one is made after all if that does not come."""
    schedule = Schedule(0, 0, 0.02, 28, is_measured=True)
    schedule.failure_interval_seconds = 140_000
    schedule.record_own_save(100)
    schedule.record_own_save(now := 100 + own_seconds)
    assert next(seconds for seconds in range(10_000) if schedule.is_due(now + seconds)) == due_seconds


@pytest.mark.parametrize("own_seconds", range(400, 6000, 800))
def test_the_first_own_save_after_a_restart_delays_no_automatic_save(own_seconds: int) -> None:
    """A restart can continue anywhere between two saves of the script."""
    schedule = Schedule(0, 0, 0.02, 28, is_measured=True)
    schedule.failure_interval_seconds = 140_000
    schedule.record_own_save(own_seconds)
    assert next(seconds for seconds in range(10_000) if schedule.is_due(own_seconds + seconds)) == 2800


def test_a_drain_does_not_repeat_a_save_of_the_script(
    run_ranks: Callable[..., None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("ciuic.hook.checkpoints.saving.reports.Reports.has_saved_step", lambda *_: True)
    orders = Orders(is_stopping=True, prefers_automatic=True, overhead_fraction=0.02, automatic_directory=str(tmp_path))
    run_ranks(rank := Rank(lambda _: orders))
    assert (rank.saves, rank.state.stop) == ([], StopSave.SAVED)


def test_the_save_before_a_stop_stays_reshardable_and_is_not_the_measured_pause(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    orders = Orders(prefers_automatic=True, overhead_fraction=0.02, automatic_directory=str(tmp_path))
    clock = SimpleNamespace(now=0.0)
    rank = Rank(lambda step: replace(orders, is_stopping=step == 6))
    monkeypatch.setenv(MIN_INTERVAL_ENV, "0")
    monkeypatch.setattr(protocol, "HOLD_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(protocol, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(protocol, "_read_orders", lambda: rank.get_orders(rank.step))

    def save_automatically(directory: Path) -> Path:
        rank_local_saves.was_used = rank_local_saves.is_allowed
        clock.now += 3 if rank_local_saves.was_used else 48
        return directory

    saver = protocol.Saver("test", lambda: None, save_automatically, allows_rank_local=True)
    loop = protocol._Loop(saver, Meetings(None, 1, ""), rank.publish)
    kinds = []
    for rank.step in range(1, 7):
        if (decision := loop.decide(rank.step, is_resumable=True)) is not None:
            loop.execute(decision, rank.step)
            kinds.append(rank.state.automatic and rank.state.automatic.is_rank_local)
    assert (kinds, rank.state.cost_seconds) == ([True, True, True, False], 3)
