"""Code snapshots, wheels and a package index for tests of jobs with `spec.code`."""

import gzip
import hashlib
import io
import tarfile
import threading
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def write_files(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")


def pack_snapshot(files: Mapping[str, str], others: Iterable[tarfile.TarInfo] = ()) -> tuple[str, bytes]:
    """Return the digest and the compressed archive. The entries in `others` come first and have no content."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for member in others:
            archive.addfile(member)
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text.encode())
            member.mode = 0o755 if text.startswith("#!") else 0o644
            archive.addfile(member, io.BytesIO(text.encode()))
    return f"sha256:{hashlib.sha256(buffer.getvalue()).hexdigest()}", gzip.compress(buffer.getvalue())


def publish_wheel(index_dir: Path, name: str, version: str, requires: str | None = None) -> None:
    """Add a package whose module has `VERSION`, and whose console script `<name>-version` prints it."""
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": f"VERSION = {version!r}\ndef main(): print(VERSION)\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        + (f"Requires-Dist: {requires}\n" if requires else ""),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name}-version = {name}:main\n",
        f"{info}/RECORD": "",
    }
    (index_dir / name).mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(index_dir / name / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)


@contextmanager
def serve_index(index_dir: Path, host: str = "127.0.0.1", error_status: int | None = None) -> Iterator[str]:
    """Serve a directory of wheels on a local address, or answer every request with an error, and yield the URL."""

    class Handler(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            return super().do_GET() if error_status is None else self.send_error(error_status)

    with ThreadingHTTPServer((host, 0), partial(Handler, directory=index_dir)) as server:
        threading.Thread(target=partial(server.serve_forever, 0.05), daemon=True).start()
        try:
            yield f"http://{host}:{server.server_port}"
        finally:
            server.shutdown()
