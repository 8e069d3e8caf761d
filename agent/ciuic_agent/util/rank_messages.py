"""Validates the notifications that ranks send to the agent."""

from typing import get_args

import msgspec

from ciuic.ipc.messages import RankMessage

_TYPES: dict[str, type[RankMessage]] = {kind.__name__: kind for kind in get_args(RankMessage)}


def decode_rank_message(datagram: bytes) -> RankMessage | None:
    """Decode a rank's message. Returns None for invalid data, since any process in the pod can write to the socket."""
    try:
        name, fields = msgspec.json.decode(datagram, type=tuple[str, msgspec.Raw])
        message: RankMessage = msgspec.json.decode(fields, type=_TYPES[name])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, KeyError):
        return None
    return message
