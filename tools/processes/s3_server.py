"""A restartable S3 server on loopback that stores buckets as directories."""

import glob
import os
import re
import socket
import subprocess
import time
from pathlib import Path

import msgspec

from ciuic_api.wire.agent_config import StoreConfig
from tools.localcluster import binaries
from tools.localcluster.layout import Layout
from tools.processes.api_server import free_ports

ACCESS_KEY = "component-key-id"
SECRET_KEY = "component-secret"
UPLOADS_DIRECTORY = ".sgwtmp"
"""The server keeps unfinished uploads in this directory of a bucket."""
UID_SUFFIX = re.compile(r"\.[0-9a-f-]{36}")


class S3Server:
    def __init__(self, directory: Path, bucket_path: Path | None = None) -> None:
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self.port = free_ports(1)[0]
        self.bucket_path = bucket_path or directory / "data/checkpoints"
        self.bucket = self.bucket_path.name
        self.bucket_path.mkdir(parents=True, exist_ok=True)

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def config(self, prefix: str = "runs/team/tiny", **changes: object) -> StoreConfig:
        fields: dict[str, object] = {
            "bucket": self.bucket,
            "prefix": prefix,
            "endpoint": self.endpoint,
            "region": "us-east-1",
            "path_style": True,
        }
        return StoreConfig(**(fields | changes))  # type: ignore[arg-type]

    def rank_store(self) -> str:
        """Return the value of `RankEnv.store` for a job whose store is this server."""
        return msgspec.json.encode(self.config()).decode()

    def find_files(self, pattern: str) -> list[Path]:
        """Return the bucket's files that match a pattern at any depth.

        The server deletes empty directories at any time, which makes `Path.rglob` fail.
        """
        names = glob.glob(f"**/{pattern}", root_dir=self.bucket_path, recursive=True)  # noqa: PTH207
        return [self.bucket_path / name for name in names]

    @staticmethod
    def environment() -> dict[str, str]:
        return {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}

    def start(self) -> None:
        executable = binaries.install(Layout.from_environment(), binaries.VERSITYGW) / "versitygw"
        environment = os.environ | {"ROOT_ACCESS_KEY": ACCESS_KEY, "ROOT_SECRET_KEY": SECRET_KEY}
        with (self._directory / "gateway.log").open("ab") as log:
            self._process = subprocess.Popen(
                [executable, "--port", f"127.0.0.1:{self.port}", "posix", str(self.bucket_path.parent)],
                env=environment,
                stdout=log,
                stderr=log,
            )
        while True:
            try:
                with socket.create_connection(("127.0.0.1", self.port), timeout=1.0):
                    return
            except OSError:
                log_text = (self._directory / "gateway.log").read_text()
                assert self._process.poll() is None, f"no S3 server: {log_text}"
                time.sleep(0.02)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def signal(self, number: int) -> None:
        """Signal the server. After SIGSTOP it accepts connections but does not respond."""
        assert self._process is not None
        self._process.send_signal(number)

    def objects(self, prefix: str = "runs/team/tiny") -> list[str]:
        """List the keys under a prefix by reading the server's directory. Job UIDs are removed from the keys."""
        root = self.bucket_path / prefix
        paths = [Path(directory, name) for directory, _, names in os.walk(root) for name in names]
        return sorted(UID_SUFFIX.sub("", str(path.relative_to(root))) for path in paths)
