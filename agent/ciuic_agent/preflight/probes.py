"""Measures the TCP throughput between two agents. The client sends the server's boot ID and receives a short stream."""

import socket
import threading
import time
from contextlib import suppress

from ciuic_api.wire.preflight import Probe, ProbeTarget

TIMEOUT_SECONDS = 3.0
STREAM_SECONDS = 0.5
CHUNK_BYTES = 1024**2


def start_probe_server(boot: str) -> int:
    """Serve probes on all interfaces until the agent exits, and return the port."""
    dualstack = socket.has_dualstack_ipv6()
    listener = socket.create_server(
        ("", 0), family=socket.AF_INET6 if dualstack else socket.AF_INET, dualstack_ipv6=dualstack
    )
    threading.Thread(target=_serve, args=(listener, boot.encode()), name="probe-server", daemon=True).start()
    return int(listener.getsockname()[1])


def _serve(listener: socket.socket, boot: bytes) -> None:
    chunk = bytes(CHUNK_BYTES)
    while True:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.settimeout(TIMEOUT_SECONDS)
            if connection.recv(len(boot)) == boot:
                deadline = time.monotonic() + TIMEOUT_SECONDS
                while time.monotonic() < deadline:
                    connection.sendall(chunk)


def run_probe(target: ProbeTarget) -> Probe:
    """Measure the throughput from another agent. This blocks, and reports 0 if that agent is unreachable."""
    try:
        return Probe(target=target, megabits_per_second=_receive_stream(target))
    except OSError:
        return Probe(target=target, megabits_per_second=0.0)


def _receive_stream(target: ProbeTarget) -> float:
    with socket.socket(socket.AF_INET6 if ":" in target.host else socket.AF_INET) as connection:
        # Without this, the default route could carry the probe. Kernels before 5.7 require CAP_NET_RAW for it.
        with suppress(PermissionError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, target.interface.encode())
        connection.settimeout(TIMEOUT_SECONDS)
        connection.connect((target.host, target.port))
        connection.sendall(target.boot.encode())
        if connection.recv(1) != b"\0":
            return 0.0
        buffer, total_bytes, started_at = bytearray(CHUNK_BYTES), 1, time.monotonic()
        while time.monotonic() - started_at < STREAM_SECONDS and (count := connection.recv_into(buffer)):
            total_bytes += count
        return total_bytes * 8 / 1e6 / (time.monotonic() - started_at)
