"""The agent ignores invalid datagrams from the processes in its pod."""

import pytest

from ciuic_agent.ranks.reporting import decode_rank_message


@pytest.mark.parametrize(
    "datagram",
    [
        b"",
        b'["\xff", {}]',
        b'["Unknown", {}]',
        b'["RankWarning", {"rank": 0}]',
        b'["ProfileWritten", {"rank": "0", "name": ""}]',
        b'["RollbackRequested", {"rank": 0, "rollback": {"message": "", "to_step": 9223372036854775808}}]',
        b'["RestoreFailed", {"rank": 0, "failure": {"message": "",'
        b' "checkpoint": {"step": 9223372036854775808, "attempt": 1}}}]',
    ],
)
def test_invalid_message_is_ignored(datagram: bytes) -> None:
    assert decode_rank_message(datagram) is None
