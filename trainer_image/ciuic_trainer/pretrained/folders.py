"""A common interface for the files of a model in a local directory or below an S3 prefix."""

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from ciuic.ipc.rank_env import RankEnv
from ciuic_store.data_requests import DataFile, Operation
from ciuic_trainer.data import remote_files


class ReadableFolder(Protocol):
    def list_files(self) -> list[str]:
        """Return the relative paths of the files, or an empty list if the folder does not exist."""

    def read(self, names: Sequence[str]) -> list[bytes]: ...


class Folder(ReadableFolder, Protocol):
    def write(self, name: str, create: Callable[[Path], object]) -> None:
        """Atomically add or replace a file. `create` writes its content to the path that it receives."""

    def delete(self, name: str) -> None: ...


def open_folder(path: str, env: RankEnv, field: str) -> Folder:
    """Open a directory or an S3 prefix from a rank. `field` names the setting in error messages."""
    if path.startswith(remote_files.S3):
        return RemoteFolder(path, remote_files.require_download_dir(env, field, path), field)
    return LocalFolder(Path(path))


class LocalFolder:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def list_files(self) -> list[str]:
        """List the files of the directory and its direct subdirectories. A model has no deeper files."""
        paths = [*self._directory.glob("*"), *self._directory.glob("*/*")]
        return sorted(str(path.relative_to(self._directory)) for path in paths if path.is_file())

    def read(self, names: Sequence[str]) -> list[bytes]:
        return [(self._directory / name).read_bytes() for name in names]

    def write(self, name: str, create: Callable[[Path], object]) -> None:
        path = self._directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f".{path.name}.partial")
        create(partial)
        partial.chmod(0o644)  # safetensors creates files that only the owner can read.
        partial.rename(path)

    def delete(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)


class RemoteFolder:
    """Accesses S3 through the pod's agent, because ranks have no credentials."""

    def __init__(self, url: str, request_dir: Path, field: str) -> None:
        self._url = url.rstrip("/")
        self._request_dir = request_dir
        self._field = field

    def list_files(self) -> list[str]:
        (listing,) = self._run([DataFile(name="", url=self._url, operation=Operation.LIST)])
        return [name for name in listing.decode().splitlines() if name and not name.endswith("/")]

    def read(self, names: Sequence[str]) -> list[bytes]:
        return self._run([DataFile(name="", url=f"{self._url}/{name}") for name in names])

    def write(self, name: str, create: Callable[[Path], object]) -> None:
        with tempfile.TemporaryDirectory(prefix=".upload-", dir=self._request_dir) as scratch:
            path = Path(scratch, "file")
            create(path)
            self._run([DataFile(name="", url=f"{self._url}/{name}", operation=Operation.UPLOAD, source=str(path))])

    def delete(self, name: str) -> None:
        self._run([DataFile(name="", url=f"{self._url}/{name}", operation=Operation.DELETE)])

    def _run(self, files: Sequence[DataFile]) -> list[bytes]:
        return remote_files.run_requests(self._request_dir, files, self._field)
