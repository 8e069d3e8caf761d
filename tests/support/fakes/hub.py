"""A Hugging Face Hub mirror that serves one model from local directories."""

import hashlib
import json
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit


@dataclass
class Mirror:
    model_id: str
    url: str = ""
    commits: dict[str, Path] = field(default_factory=dict)
    """The directory of each commit. The branch `main` points to the last one."""
    requests: list[str] = field(default_factory=list)
    page_size: int = 1000
    origin_url: str = ""
    """The server that the link to a listing's next page names, as with hf-mirror.com (hf-mirror-site issue 65)."""
    fail: Callable[[str], int | None] = lambda path: None
    """Returns the status with which a request fails, if it does. It may also block."""
    xet_hash: str | None = None
    """The listing offers all files through Xet with this hash, although the mirror lacks Xet's API."""

    def publish(self, directory: Path) -> str:
        """Move `main` to a new commit with the files of `directory`, and return the commit."""
        commit = hashlib.sha1(str(directory).encode()).hexdigest()
        self.commits[commit] = directory
        return commit


@contextmanager
def serve_mirror(model_id: str, host: str = "127.0.0.1") -> Iterator[Mirror]:
    mirror = Mirror(model_id)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path)
            mirror.requests.append(f"{self.command} {path}")
            if status := mirror.fail(path):
                self._start(status, 0, {"X-Error-Message": "The mirror says no"})
                return
            _, found, rest = path.partition(f"/{model_id}")
            action, revision, name = (*rest.split("/", 3)[1:], "", "", "")[:3]
            commit = list(mirror.commits)[-1] if revision in ("", "main") else revision
            if not found or commit not in mirror.commits:
                self._start(404, 0, {"X-Error-Code": "RevisionNotFound" if found else "RepoNotFound"})
                return
            root = mirror.commits[commit]
            files = {str(file.relative_to(root)): file for file in root.rglob("*") if file.is_file()}
            if action == "resolve":
                self._start(200, files[name].stat().st_size, {"X-Repo-Commit": commit, "ETag": _hash(commit, name)})
                if self.command == "GET":
                    with files[name].open("rb") as stream:
                        shutil.copyfileobj(stream, self.wfile)
                return
            tree = [
                {"type": "file", "path": name, "size": file.stat().st_size, "oid": _hash(commit, name)}
                for name, file in files.items()
            ]
            for entry in tree if mirror.xet_hash else ():
                lfs = {"oid": entry["oid"], "size": entry["size"], "pointerSize": 130}
                entry.update(xetHash=mirror.xet_hash, lfs=lfs)
            start = int(parse_qs(urlsplit(self.path).query).get("cursor", ["0"])[0])
            end = start + mirror.page_size
            link = f'<{mirror.origin_url or mirror.url}{urlsplit(self.path).path}?cursor={end}>; rel="next"'
            body = json.dumps(tree[start:end] if action == "tree" else {"id": model_id, "sha": commit}).encode()
            self._start(200, len(body), {"Link": link} if action == "tree" and end < len(tree) else {})
            self.wfile.write(body)

        do_HEAD = do_GET

        def _start(self, status: int, size_bytes: int, headers: dict[str, str]) -> None:
            self.send_response(status)
            for name, value in (headers | {"Content-Length": str(size_bytes)}).items():
                self.send_header(name, value)
            self.end_headers()

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer((host, 0), Handler) as server:
        mirror.url = f"http://{host}:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield mirror
        finally:
            server.shutdown()


def _hash(commit: str, name: str) -> str:
    return hashlib.sha1(f"{commit}/{name}".encode()).hexdigest()
