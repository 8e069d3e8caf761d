"""A fake S3 server that answers every request with 503 SlowDown."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"


class Overloaded(BaseHTTPRequestHandler):
    def answer(self) -> None:
        self.send_response(503)
        self.send_header("Content-Length", str(len(SLOW_DOWN)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(SLOW_DOWN if self.command != "HEAD" else b"")

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = answer

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextmanager
def overloaded(port: int, host: str = "127.0.0.1") -> Iterator[None]:
    with ThreadingHTTPServer((host, port), Overloaded) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
