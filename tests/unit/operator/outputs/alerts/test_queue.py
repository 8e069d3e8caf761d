"""Tests for the alert queue's batching, rate limit, delays, retries and size limit."""

from dataclasses import replace

import pytest

from ciuic_operator.outputs.alerts.queue import (
    BACKOFF_SECONDS,
    MAX_AGE_SECONDS,
    MAX_QUEUED_ALERTS,
    WAITING_DELAY_SECONDS,
    WINDOW_SECONDS,
    AlertQueue,
    Batch,
    Entry,
)
from tests.unit.operator.outputs.alerts.samples import FAILED, RECOVERED, RESTARTING, WAITING


def get_attempts(batch: Batch) -> list[int]:
    return [alert.attempt for alert in batch.alerts]


def test_empty_queue_is_never_due() -> None:
    assert AlertQueue().due_in(1e9) is None


def test_alerts_within_one_window_share_a_message() -> None:
    queue = AlertQueue()
    queue.put(RESTARTING, 100.0)
    queue.put(RECOVERED, 103.0)
    assert queue.due_in(103.0) == WINDOW_SECONDS - 3 and queue.due_in(105.0) == 0.0
    batch = queue.take(105.0)
    assert batch.alerts == (RESTARTING, RECOVERED) and batch.dropped == 0
    queue.mark_sent(batch, 105.0)
    assert queue.due_in(105.0) is None


def test_message_rate_stays_below_chat_limits() -> None:
    """WeCom and DingTalk accept at most 20 messages per minute."""
    queue = AlertQueue()
    now = 0.0
    sent = []
    while now < 600.0:
        queue.put(RESTARTING, now)
        if queue.due_in(now) == 0.0:
            sent.append(now)
            queue.mark_sent(queue.take(now), now)
        now += 0.25
    for begin in sent:
        assert sum(begin <= moment < begin + 60.0 for moment in sent) <= 20
    assert len(sent) > 100, "messages are still delivered"


class TestWaitingDelay:
    def test_short_wait_is_not_reported(self) -> None:
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        assert queue.due_in(0.0) == WAITING_DELAY_SECONDS
        queue.withdraw(WAITING.job_uid)
        assert queue.due_in(WAITING_DELAY_SECONDS) is None and queue.dropped == 0

    def test_long_wait_is_reported(self) -> None:
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        queue.withdraw("another job")
        assert queue.due_in(WAITING_DELAY_SECONDS) == 0.0 and queue.take(WAITING_DELAY_SECONDS).alerts == (WAITING,)

    def test_other_alerts_do_not_shorten_the_delay(self) -> None:
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        queue.put(RESTARTING, 1.0)
        assert queue.take(1.0 + WINDOW_SECONDS).alerts == (RESTARTING,)
        queue.withdraw(WAITING.job_uid)
        assert queue.due_in(99.0) is None

    def test_resolution_is_sent_only_if_the_alert_was_sent(self) -> None:
        resolution = replace(WAITING, resolved=True)
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        queue.put(resolution, 30.0)
        assert queue.due_in(99.0) is None, "the firing alert was never sent"
        queue.put(WAITING, 100.0)
        assert queue.take(100.0 + WAITING_DELAY_SECONDS).alerts == (WAITING,)
        queue.mark_sent(Batch((Entry(WAITING, 0.0, 0.0),), 0), 161.0)
        queue.put(WAITING, 290.0)  # The job is blocked again before the first alert is resolved.
        queue.put(resolution, 300.0)
        assert queue.take(300.0 + WINDOW_SECONDS).alerts == (resolution,)

    def test_flapping_wait_is_not_resolved(self) -> None:
        """The Waiting state flaps when a node rejects one pod after another."""
        resolution = replace(WAITING, resolved=True)
        other = replace(WAITING, reason="ImageUnavailable")
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        queue.mark_sent(Batch((Entry(WAITING, 0.0, 0.0),), 0), 60.0)
        for now in range(100, 1000, 120):
            queue.put(resolution, now)
            queue.withdraw(WAITING.job_uid)
            queue.put(WAITING, now + 1.0)
            assert queue.due_in(now + 99.0) is None
        queue.put(resolution, 1000.0)
        queue.put(other, 1001.0)
        assert queue.take(1001.0 + WAITING_DELAY_SECONDS).alerts == (other,)

    def test_changing_reason_does_not_restart_the_delay(self) -> None:
        """The checkpoint store alternates between being unreachable and rejecting requests."""
        queue = AlertQueue()
        delivered = []
        for now in range(0, 3600, 20):
            queue.put(replace(WAITING, reason=("WaitingForStore", "StoreRefused")[now // 20 % 2]), now)
            if queue.due_in(now) == 0.0:
                batch = queue.take(now)
                queue.mark_sent(batch, now)
                delivered += [(now, alert.reason) for alert in batch.alerts]
        assert delivered == [(60, "StoreRefused")]

    def test_delayed_alert_is_flushed_at_shutdown(self) -> None:
        queue = AlertQueue()
        queue.put(WAITING, 0.0)
        assert queue.take(1.0).alerts == () and queue.take(1.0, last=True).alerts == (WAITING,)

    def test_only_waiting_alerts_are_withdrawn(self) -> None:
        queue = AlertQueue()
        queue.put(FAILED, 0.0)
        queue.withdraw(FAILED.job_uid)
        assert queue.take(5.0).alerts == (FAILED,)


class TestFailures:
    def test_backoff_grows_to_its_limit_and_ends_with_success(self) -> None:
        queue = AlertQueue()
        now = 0.0
        waits = []
        queue.put(RESTARTING, now)
        for _ in range(10):
            now += queue.due_in(now) or 0.0
            queue.mark_failed(queue.take(now), now)
            waits.append(queue.due_in(now))
        assert waits[:4] == [5.0, 10.0, 20.0, 40.0] and waits[-1] == BACKOFF_SECONDS[1]
        now += BACKOFF_SECONDS[1]
        queue.mark_sent(queue.take(now), now)
        queue.put(RECOVERED, now)
        assert queue.due_in(now) == WINDOW_SECONDS
        now += WINDOW_SECONDS
        queue.mark_failed(queue.take(now), now)
        assert queue.due_in(now) == BACKOFF_SECONDS[0]

    def test_failed_batch_is_retried_with_newer_alerts(self) -> None:
        queue = AlertQueue()
        queue.put(RESTARTING, 0.0)
        batch = queue.take(5.0)
        queue.put(RECOVERED, 6.0)
        queue.mark_failed(batch, 7.0)
        assert queue.take(20.0).alerts == (RESTARTING, RECOVERED)

    def test_retry_after_is_honored_up_to_a_limit(self) -> None:
        for retry_after, expected in ((90.0, 90.0), (1.0, 5.0), (1e9, MAX_AGE_SECONDS)):
            queue = AlertQueue()
            queue.put(RESTARTING, 0.0)
            queue.mark_failed(queue.take(5.0), 5.0, retry_after)
            assert queue.due_in(5.0) == expected

    def test_rejected_alerts_are_dropped_and_counted(self) -> None:
        queue = AlertQueue()
        queue.put(RESTARTING, 0.0)
        queue.mark_rejected(queue.take(5.0), 5.0)
        assert queue.due_in(5.0) is None and queue.dropped == 1
        queue.put(RECOVERED, 6.0)
        assert queue.due_in(6.0) == WINDOW_SECONDS
        batch = queue.take(11.0)
        assert batch.dropped == 1
        queue.mark_failed(batch, 11.0)
        retry = queue.take(21.0)
        assert retry.dropped == 1, "the count is repeated until it is delivered"
        queue.mark_sent(retry, 21.0)
        queue.put(RECOVERED, 30.0)
        assert queue.take(35.0).dropped == 0


class TestBounds:
    def test_full_queue_drops_the_oldest_alerts(self) -> None:
        queue = AlertQueue()
        for number in range(MAX_QUEUED_ALERTS + 30):
            queue.put(replace(RESTARTING, attempt=number), 0.0)
        batch = queue.take(5.0)
        assert get_attempts(batch) == list(range(30, MAX_QUEUED_ALERTS + 30)) and batch.dropped == queue.dropped == 30

    def test_size_limit_applies_to_requeued_batches(self) -> None:
        queue = AlertQueue()
        for number in range(MAX_QUEUED_ALERTS):
            queue.put(replace(RESTARTING, attempt=number), 0.0)
        batch = queue.take(5.0)
        for number in range(MAX_QUEUED_ALERTS, 2 * MAX_QUEUED_ALERTS):
            queue.put(replace(RESTARTING, attempt=number), 6.0)
        queue.mark_failed(batch, 7.0)
        retry = queue.take(20.0)
        assert (
            get_attempts(retry) == list(range(MAX_QUEUED_ALERTS, 2 * MAX_QUEUED_ALERTS))
            and retry.dropped == MAX_QUEUED_ALERTS
        )

    @pytest.mark.parametrize(("age", "delivered"), [(MAX_AGE_SECONDS, 1), (MAX_AGE_SECONDS + 1, 0)])
    def test_expired_alerts_are_dropped(self, age: float, delivered: int) -> None:
        queue = AlertQueue()
        queue.put(RESTARTING, 0.0)
        batch = queue.take(age)
        assert len(batch.entries) == delivered and queue.dropped == 1 - delivered


class TestFairness:
    SPAM = replace(FAILED, namespace="hostile", job_uid="spam")

    def test_flood_evicts_only_its_own_namespace(self) -> None:
        queue = AlertQueue()
        for alert in (RESTARTING, *[self.SPAM] * 2 * MAX_QUEUED_ALERTS, RECOVERED):
            queue.put(alert, 0.0)
        assert queue.take(5.0).alerts == (RESTARTING, *[self.SPAM] * (MAX_QUEUED_ALERTS - 2), RECOVERED)
        assert queue.dropped == MAX_QUEUED_ALERTS + 2

    @pytest.mark.parametrize("may_be_temporary", [False, True])
    def test_rejected_text_neither_drops_nor_starves_other_namespaces(self, may_be_temporary: bool) -> None:
        queue = AlertQueue()
        delivered = []
        for now in range(200):
            queue.put(self.SPAM, now)
            if now == 100:
                queue.put(RESTARTING, now)
            if queue.due_in(now) == 0.0:
                batch = queue.take(now)
                if self.SPAM in batch.alerts:
                    queue.mark_rejected(batch, now, may_be_temporary=may_be_temporary)
                else:
                    queue.mark_sent(batch, now)
                    delivered.append((now, batch.alerts))
        ((sent_at, alerts),) = delivered
        assert alerts == (RESTARTING,) and sent_at <= 100 + 3 * WINDOW_SECONDS


def test_unknown_rejection_is_retried_a_few_times_and_keeps_the_order() -> None:
    queue = AlertQueue()
    queue.put(RESTARTING, 0.0)
    tries = []
    for now in range(1000):
        if now == 20:
            queue.put(RECOVERED, now)
        if queue.due_in(now) == 0.0:
            batch = queue.take(now)
            tries.append((now, batch.alerts))
            if RESTARTING in batch.alerts:
                queue.mark_rejected(batch, now, may_be_temporary=True)
            else:
                queue.mark_sent(batch, now)
    assert tries[:2] == [(5, (RESTARTING,)), (15, (RESTARTING,))]
    assert tries[2:5] == [(now, (RESTARTING, RECOVERED)) for now in (75, 255, 675)]
    assert [alerts for _, alerts in tries[5:]] == [(RECOVERED,)] and queue.dropped == 1
