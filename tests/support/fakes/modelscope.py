"""An imitation of the parts of ModelScope's HTTP API that its client uses to list and download files."""

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from .hub import Mirror


@contextmanager
def serve_modelscope(repository: str) -> Iterator[Mirror]:
    """Serve one model or dataset. The branch `master` points to the last published commit."""
    mirror = Mirror(repository)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = dict(parse_qsl(url.query))
            mirror.requests.append(query.get("FilePath", url.path))
            if status := mirror.fail(url.path):
                self._send(status, b"{}")
                return
            commit = list(mirror.commits)[-1] if query.get("Revision") == "master" else query.get("Revision", "")
            if f"/{repository}/" not in url.path or commit not in mirror.commits:
                self._send(404, b'{"Code": 10010205001, "Message": "not found", "Success": false}')
                return
            root = mirror.commits[commit]
            files = {str(file.relative_to(root)): file.read_bytes() for file in root.rglob("*") if file.is_file()}
            if "FilePath" in query:
                self._send(200, files[query["FilePath"]])
                return
            entries = [
                {"Path": name, "Type": "blob", "Size": len(content), "Sha256": hashlib.sha256(content).hexdigest()}
                | {"Revision": commit, "CommittedDate": 1}
                for name, content in files.items()
            ]
            self._send(200, json.dumps({"Code": 200, "Success": True, "Data": {"Files": entries}}).encode())

        do_HEAD = do_GET

        def _send(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        mirror.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield mirror
        finally:
            server.shutdown()
