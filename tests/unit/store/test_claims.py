"""The claim protocol is mutually exclusive without conditional writes, in every order of requests."""

import copy
from collections.abc import Iterator
from typing import Any, cast

import pytest

from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import Store, StoreRejectedError
from ciuic_store.claims import ClaimLog
from tests.support.fakes.plain_store import PlainStore


def owner(uid: str, attempt: int) -> Owner:
    return Owner(uid=uid, cluster=f"cluster-{uid}", attempt=attempt)


def open_log(store: object) -> ClaimLog:
    return ClaimLog(cast(Store, store), "run")


class Preempted(Exception):
    """The claimant has sent its one new request."""


class SingleStepStore:
    """Replays a claimant's earlier responses and then sends one new PUT or LIST.

    The objects that it reads never change.
    """

    has_create_if_absent = False

    def __init__(self, store: PlainStore, responses: list[Any]) -> None:
        self.get = store.get
        self._store = store
        self._responses = responses
        self._replay = list(responses)

    def __getattr__(self, name: str) -> Any:
        def request(*arguments: Any, **options: Any) -> Any:
            if self._replay:
                return self._replay.pop(0)
            self._responses.append(getattr(self._store, name)(*arguments, **options))
            raise Preempted

        return request


def explore(store: PlainStore, running: dict[str, list[Any]], winners: str = "") -> Iterator[tuple[str, PlainStore]]:
    """Yield the winners and the final store for every interleaving of the running claimants."""
    if not running:
        yield winners, store
    for uid in running:
        branch = copy.deepcopy(store)
        remaining = {name: list(responses) for name, responses in running.items()}
        try:
            rival = open_log(SingleStepStore(branch, remaining[uid])).claim(owner(uid, 2), "old")
        except Preempted:
            yield from explore(branch, remaining, winners)
        else:
            del remaining[uid]
            yield from explore(branch, remaining, winners if rival else winners + uid)


@pytest.mark.parametrize("has_previous_owner", [False, True])
def test_two_jobs_never_both_own_the_run(has_previous_owner: bool) -> None:
    store = PlainStore()
    if has_previous_owner:
        open_log(store).claim(owner("old", 1), "")
    outcomes = set()
    for winners, result in explore(store, {"a": [], "b": []}):
        outcomes.add(winners)
        log = open_log(result)
        if not winners:  # Each job names the other, and a takeover ends the tie.
            assert (log.read_owner("a"), log.read_owner("b")) == (owner("b", 2), owner("a", 2))
            assert log.claim(owner("a", 2), take_over="b") is None
        assert log.read_owner("a") == log.read_owner("b") == owner(winners or "a", 2)
    assert outcomes == {"a", "b", ""}


def test_takeover_cannot_reuse_attempt_numbers() -> None:
    log = open_log(PlainStore())
    log.claim(owner("old", 5), "")
    with pytest.raises(StoreRejectedError, match="apply it again"):
        log.claim(owner("new", 5), take_over="old")
    assert log.read_owner("new") == owner("old", 5)


def test_a_released_run_goes_to_at_most_one_job_even_if_its_owner_returns() -> None:
    store = PlainStore()
    open_log(store).claim(owner("a", 1), "")
    open_log(store).release("a")
    assert {winners for winners, _ in explore(store, {"a": [], "b": []})} == {"a", "b", ""}


def test_a_release_lasts_until_the_next_claim() -> None:
    log = open_log(PlainStore())
    log.claim(owner("a", 1), "")
    log.release("a")
    assert log.claim(owner("a", 2), "") is None
    log.release("b")
    assert log.claim(owner("b", 3), "") == owner("a", 2)


def test_an_earlier_owner_cannot_discard_the_progress_of_its_successor() -> None:
    log = open_log(PlainStore())
    for attempt, uid in enumerate("ab", 1):
        assert log.claim(owner(uid, attempt), "") is None
        log.release(uid)
    assert log.claim(owner("a", 9), "") is not None
