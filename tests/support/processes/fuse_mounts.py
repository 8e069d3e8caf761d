"""Shows one directory through several FUSE mounts. Each has its own cache, like the mounts of different nodes."""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from tests.support import FAKES
from tools.localcluster import packages
from tools.localcluster.layout import Layout
from tools.processes.api_server import start
from tools.processes.s3_server import ACCESS_KEY, SECRET_KEY, S3Server
from tools.processes.waiting import until


@contextmanager
def mount_with_s3fs(source: Path, mount_points: Sequence[Path]) -> Iterator[None]:
    """Serve `source` as a bucket. The mounts remember that a file was missing, which is the default since s3fs 1.93."""
    packages.ensure(Layout.from_environment(), {"s3fs": "s3fs"})
    server = S3Server(source.parent, bucket_path=source)
    keys = source.with_name("s3fs-keys")
    keys.touch(mode=0o600)
    keys.write_text(f"{ACCESS_KEY}:{SECRET_KEY}\n")
    options = f"url={server.endpoint},passwd_file={keys},use_path_request_style,enable_noobj_cache"
    with ExitStack() as stack:
        server.start()
        stack.callback(server.stop)
        for path in mount_points:
            stack.enter_context(_mount(["s3fs", server.bucket, str(path), "-f", "-o", options], path))
        yield


@contextmanager
def mount_without_rename(source: Path, mount_points: Sequence[Path]) -> Iterator[None]:
    with ExitStack() as stack:
        for path in mount_points:
            stack.enter_context(mount_with_fusepy(FAKES / "mount_without_rename.py", [str(source)], path))
        yield


def mount_with_fusepy(script: Path, arguments: Sequence[str], mount_point: Path) -> AbstractContextManager[None]:
    packages.ensure(Layout.from_environment(), {"python3-fusepy": "/usr/lib/python3/dist-packages/fusepy.py"})
    return _mount(["/usr/bin/python3", "-I", str(script), *arguments, str(mount_point)], mount_point)


@contextmanager
def _mount(command: list[str], path: Path) -> Iterator[None]:
    path.mkdir()
    log = path.with_suffix(".log")
    with log.open("wb") as output, start(command, output, {"PATH": os.environ["PATH"]}) as process:
        try:
            until(lambda: path.is_mount() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            yield
        finally:
            subprocess.run(["umount", "--lazy", path], check=False)
            process.kill()
