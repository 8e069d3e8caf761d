"""When a receiver is told: merging, spacing, patience, retries, bounds. Time is a number."""

from dataclasses import replace

import pytest

from ciuic_operator.alerts.queue import (
    BACKOFF_SECONDS,
    MAX_AGE_SECONDS,
    MAX_QUEUED_ALERTS,
    WAITING_DELAY_SECONDS,
    WINDOW_SECONDS,
    AlertQueue,
    Batch,
    Entry,
)
from tests.unit.operator.alerts.samples import FAILED, RECOVERED, RESTARTING, WAITING


def attempts(batch: Batch) -> list[int]:
    return [alert.attempt for alert in batch.alerts]


def test_an_empty_mailbox_is_never_due() -> None:
    assert AlertQueue().due_in(1e9) is None


def test_what_follows_at_once_comes_in_one_message() -> None:
    box = AlertQueue()
    box.put(RESTARTING, 100.0)
    box.put(RECOVERED, 103.0)
    assert box.due_in(103.0) == WINDOW_SECONDS - 3 and box.due_in(105.0) == 0.0
    batch = box.take(105.0)
    assert batch.alerts == (RESTARTING, RECOVERED) and batch.dropped == 0
    box.mark_sent(batch, 105.0)
    assert box.due_in(105.0) is None


def test_never_more_than_the_robots_take() -> None:
    """WeCom and DingTalk: 20 a minute."""
    box, now, sent = AlertQueue(), 0.0, []
    while now < 600.0:
        box.put(RESTARTING, now)
        if box.due_in(now) == 0.0:
            sent.append(now)
            box.mark_sent(box.take(now), now)
        now += 0.25
    for begin in sent:
        assert sum(begin <= moment < begin + 60.0 for moment in sent) <= 20
    assert len(sent) > 100, "and they are sent"


class TestPatience:
    def test_a_wait_that_passes_is_never_told(self) -> None:
        box = AlertQueue()
        box.put(WAITING, 0.0)
        assert box.due_in(0.0) == WAITING_DELAY_SECONDS
        box.withdraw(WAITING.job_uid)
        assert box.due_in(WAITING_DELAY_SECONDS) is None and box.dropped == 0

    def test_a_wait_that_lasts_is(self) -> None:
        box = AlertQueue()
        box.put(WAITING, 0.0)
        box.withdraw("another job")
        assert box.due_in(WAITING_DELAY_SECONDS) == 0.0 and box.take(WAITING_DELAY_SECONDS).alerts == (WAITING,)

    def test_other_messages_do_not_take_it_along(self) -> None:
        box = AlertQueue()
        box.put(WAITING, 0.0)
        box.put(RESTARTING, 1.0)
        assert box.take(1.0 + WINDOW_SECONDS).alerts == (RESTARTING,)
        box.withdraw(WAITING.job_uid)
        assert box.due_in(99.0) is None

    def test_its_end_is_told_where_it_was(self) -> None:
        over = replace(WAITING, resolved=True)
        box = AlertQueue()
        box.put(WAITING, 0.0)
        box.put(over, 30.0)
        assert box.due_in(99.0) is None, "nobody has heard of it"
        box.put(WAITING, 100.0)
        assert box.take(100.0 + WAITING_DELAY_SECONDS).alerts == (WAITING,)
        box.mark_sent(Batch((Entry(WAITING, 0.0, 0.0),), 0), 161.0)
        box.put(WAITING, 290.0)  # for another reason
        box.put(over, 300.0)
        assert box.take(300.0 + WINDOW_SECONDS).alerts == (over,)

    def test_a_wait_that_begins_again_at_once_has_not_ended(self) -> None:
        """As of pods that their node refuses, one after the other."""
        over, other = replace(WAITING, resolved=True), replace(WAITING, reason="ImageUnavailable")
        box = AlertQueue()
        box.put(WAITING, 0.0)
        box.mark_sent(Batch((Entry(WAITING, 0.0, 0.0),), 0), 60.0)
        for now in range(100, 1000, 120):
            box.put(over, now)
            box.withdraw(WAITING.job_uid)
            box.put(WAITING, now + 1.0)
            assert box.due_in(now + 99.0) is None
        box.put(over, 1000.0)
        box.put(other, 1001.0)
        assert box.take(1001.0 + WAITING_DELAY_SECONDS).alerts == (other,)

    def test_of_changing_reasons_the_last_is_told_and_as_early(self) -> None:
        """A store that is away, refuses, and is away again."""
        box, told = AlertQueue(), []
        for now in range(0, 3600, 20):
            box.put(replace(WAITING, reason=("WaitingForStore", "StoreRefused")[now // 20 % 2]), now)
            if box.due_in(now) == 0.0:
                batch = box.take(now)
                box.mark_sent(batch, now)
                told += [(now, alert.reason) for alert in batch.alerts]
        assert told == [(60, "StoreRefused")]

    def test_it_is_told_when_nobody_could_later(self) -> None:
        box = AlertQueue()
        box.put(WAITING, 0.0)
        assert box.take(1.0).alerts == () and box.take(1.0, last=True).alerts == (WAITING,)

    def test_what_is_no_wait_is_not_withdrawn(self) -> None:
        box = AlertQueue()
        box.put(FAILED, 0.0)
        box.withdraw(FAILED.job_uid)
        assert box.take(5.0).alerts == (FAILED,)


class TestFailures:
    def test_backoff_grows_to_its_limit_and_ends_with_success(self) -> None:
        box, now, waits = AlertQueue(), 0.0, []
        box.put(RESTARTING, now)
        for _ in range(10):
            now += box.due_in(now) or 0.0
            box.mark_failed(box.take(now), now)
            waits.append(box.due_in(now))
        assert waits[:4] == [5.0, 10.0, 20.0, 40.0] and waits[-1] == BACKOFF_SECONDS[1]
        now += BACKOFF_SECONDS[1]
        box.mark_sent(box.take(now), now)
        box.put(RECOVERED, now)
        assert box.due_in(now) == WINDOW_SECONDS
        now += WINDOW_SECONDS
        box.mark_failed(box.take(now), now)
        assert box.due_in(now) == BACKOFF_SECONDS[0]

    def test_what_failed_is_told_with_what_came_meanwhile(self) -> None:
        box = AlertQueue()
        box.put(RESTARTING, 0.0)
        batch = box.take(5.0)
        box.put(RECOVERED, 6.0)
        box.mark_failed(batch, 7.0)
        assert box.take(20.0).alerts == (RESTARTING, RECOVERED)

    def test_the_server_may_ask_for_more_time_but_not_for_ever(self) -> None:
        for asked, given in ((90.0, 90.0), (1.0, 5.0), (1e9, MAX_AGE_SECONDS)):
            box = AlertQueue()
            box.put(RESTARTING, 0.0)
            box.mark_failed(box.take(5.0), 5.0, asked)
            assert box.due_in(5.0) == given

    def test_what_is_refused_is_dropped_and_said(self) -> None:
        box = AlertQueue()
        box.put(RESTARTING, 0.0)
        box.mark_rejected(box.take(5.0), 5.0)
        assert box.due_in(5.0) is None and box.dropped == 1
        box.put(RECOVERED, 6.0)
        assert box.due_in(6.0) == WINDOW_SECONDS
        batch = box.take(11.0)
        assert batch.dropped == 1
        box.mark_failed(batch, 11.0)
        again = box.take(21.0)
        assert again.dropped == 1, "it is said until it was heard"
        box.mark_sent(again, 21.0)
        box.put(RECOVERED, 30.0)
        assert box.take(35.0).dropped == 0


class TestBounds:
    def test_the_oldest_make_room(self) -> None:
        box = AlertQueue()
        for number in range(MAX_QUEUED_ALERTS + 30):
            box.put(replace(RESTARTING, attempt=number), 0.0)
        batch = box.take(5.0)
        assert attempts(batch) == list(range(30, MAX_QUEUED_ALERTS + 30)) and batch.dropped == box.dropped == 30

    def test_also_when_a_message_comes_back(self) -> None:
        box = AlertQueue()
        for number in range(MAX_QUEUED_ALERTS):
            box.put(replace(RESTARTING, attempt=number), 0.0)
        batch = box.take(5.0)
        for number in range(MAX_QUEUED_ALERTS, 2 * MAX_QUEUED_ALERTS):
            box.put(replace(RESTARTING, attempt=number), 6.0)
        box.mark_failed(batch, 7.0)
        again = box.take(20.0)
        assert (
            attempts(again) == list(range(MAX_QUEUED_ALERTS, 2 * MAX_QUEUED_ALERTS))
            and again.dropped == MAX_QUEUED_ALERTS
        )

    @pytest.mark.parametrize(("age", "told"), [(MAX_AGE_SECONDS, 1), (MAX_AGE_SECONDS + 1, 0)])
    def test_what_is_old_is_dropped(self, age: float, told: int) -> None:
        box = AlertQueue()
        box.put(RESTARTING, 0.0)
        batch = box.take(age)
        assert len(batch.entries) == told and box.dropped == 1 - told


class TestFairness:
    SPAM = replace(FAILED, namespace="hostile", job_uid="spam")

    def test_flood_evicts_only_its_own_namespace(self) -> None:
        box = AlertQueue()
        for alert in (RESTARTING, *[self.SPAM] * 2 * MAX_QUEUED_ALERTS, RECOVERED):
            box.put(alert, 0.0)
        assert box.take(5.0).alerts == (RESTARTING, *[self.SPAM] * (MAX_QUEUED_ALERTS - 2), RECOVERED)
        assert box.dropped == MAX_QUEUED_ALERTS + 2

    def test_rejected_text_neither_drops_nor_starves_other_namespaces(self) -> None:
        box, delivered = AlertQueue(), []
        for now in range(200):
            box.put(self.SPAM, now)
            if now == 100:
                box.put(RESTARTING, now)
            if box.due_in(now) == 0.0:
                batch = box.take(now)
                if self.SPAM in batch.alerts:
                    box.mark_rejected(batch, now)
                else:
                    box.mark_sent(batch, now)
                    delivered.append((now, batch.alerts))
        ((sent_at, alerts),) = delivered
        assert alerts == (RESTARTING,) and sent_at <= 100 + 3 * WINDOW_SECONDS
