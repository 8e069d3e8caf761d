"""Tests how a pod reads the answer to a call."""

import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection

import pytest

from ciuic_agent.peers import transfer
from ciuic_store.backends.base import StoreUnreachableError

OK = b"HTTP/1.1 200 OK\r\n"


@pytest.fixture
def connection() -> Iterator[HTTPSConnection]:
    with closing(HTTPSConnection("localhost")) as unconnected:
        yield unconnected


def call(connection: HTTPSConnection, response: bytes) -> bytes:
    """Make a call to a peer that sends this response and nothing more."""
    connection.sock, peer = socket.socketpair()
    with peer:
        peer.sendall(response)
        peer.shutdown(socket.SHUT_WR)
        return transfer.post(connection, "token", "1/look", b"{}", transfer.TIMEOUT_SECONDS)


@pytest.mark.parametrize("other_headers", [b"", b"Server: BaseHTTP/0.6\r\nDate: Fri, 01 Jan 2027 00:00:00 GMT\r\n"])
def test_answer_keeps_the_connection(connection: HTTPSConnection, other_headers: bytes) -> None:
    assert call(connection, OK + other_headers + b"Content-Length: 4\r\n\r\nnull") == b"null"
    assert connection.sock is not None


def test_crowded_peer_can_end_the_connection_with_its_answer(connection: HTTPSConnection) -> None:
    assert call(connection, OK + b"Content-Length: 4\r\nConnection: close\r\n\r\nnull") == b"null"
    assert connection.sock is None


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"HTTP/1.1 403 Forbidden\r\nContent-Length: 4\r\n\r\nnull",
        OK + b"\r\nnull",
        OK + b"Content-Length: 0\r\n",
        OK + b"Content-Length: 5\r\n\r\nnull",
        OK + b"Content-Length: 4\r\n" + b"Filler: text\r\n" * 1000 + b"\r\nnull",
    ],
    ids=["nothing", "refusal", "no_length", "cut_headers", "cut_body", "endless_headers"],
)
def test_other_response_counts_as_unreachable(connection: HTTPSConnection, response: bytes) -> None:
    with pytest.raises(StoreUnreachableError):
        call(connection, response)
    assert connection.sock is None
