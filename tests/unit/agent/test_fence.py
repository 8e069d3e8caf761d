"""When a pod counts as cut off."""

import pytest

from ciuic_agent import fence
from ciuic_operator.diagnosis import heartbeats


@pytest.mark.parametrize(
    ("operator_seconds", "peer_seconds", "is_isolated"),
    [(3600, 0, False), (1, 30, False), (7, 7, True), (3600, 7, True), (7, 3600, False)],
)
def test_pod_is_isolated_only_without_both_operator_and_peer(
    operator_seconds: float, peer_seconds: float, is_isolated: bool
) -> None:
    assert fence.is_isolated(operator_seconds, peer_seconds) == is_isolated


def test_pod_pauses_whenever_the_operator_could_replace_it() -> None:
    assert fence.ISOLATION_SECONDS <= heartbeats.SUSPECT_AFTER_SECONDS
    assert fence.MAX_OUTAGE_SKEW_SECONDS >= heartbeats.MAX_OUTAGE_SKEW_SECONDS
