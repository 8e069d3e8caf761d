"""Test version selection, verified downloads and background installation."""

import hashlib
import platform
import tarfile
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from tools.localcluster import background, binaries, conda_forge, python_packages
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[conda_forge.Package]:
    """Serve one package from a mirror on loopback."""
    tools = python_packages.install_tool(Layout.from_environment(), conda_forge.RATTLER).parent
    (tmp_path / "tools").symlink_to(tools)
    archive = tmp_path / "mirror/linux-64/tool-1.0-0.tar.bz2"
    archive.parent.mkdir(parents=True)
    with tarfile.open(archive, "w:bz2") as tar:
        tar.add(__file__, "bin/tool")
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv(conda_forge.CHANNEL_VARIABLE, f"http://127.0.0.1:{server.server_port}/mirror")
        yield conda_forge.Package(archive.name, hashlib.sha256(archive.read_bytes()).hexdigest(), ("tool",))
        server.shutdown()


def test_package_is_downloaded_from_the_mirror_once(package: conda_forge.Package, tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    binaries.ensure(layout, [package])
    (tmp_path / "mirror/linux-64" / package.filename).unlink()
    binaries.ensure(layout, [package])
    assert (layout.bin / "tool").read_bytes() == Path(__file__).read_bytes()


def test_package_with_a_wrong_checksum_is_rejected(package: conda_forge.Package, tmp_path: Path) -> None:
    with pytest.raises(Failure, match=f"checksum is {package.sha256}"):
        binaries.ensure(Layout(tmp_path), [replace(package, sha256="0" * 64)])
    assert not list((tmp_path / "bin").rglob("tool"))


@pytest.mark.parametrize(("architecture", "version"), [("x86_64", "1.34"), ("aarch64", "newest")])
def test_default_version_is_prebuilt_if_available(
    architecture: str, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(binaries.VERSION_VARIABLE, raising=False)
    monkeypatch.setattr(platform, "machine", lambda: architecture)
    assert binaries.select_kubernetes_version() == version


def test_unknown_version_is_rejected() -> None:
    with pytest.raises(Failure, match=r"'1\.2' is not available.*newest"):
        binaries.select_kubernetes_version("1.2")


def test_existing_cluster_keeps_its_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(binaries.VERSION_VARIABLE, raising=False)
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    layout = Layout(tmp_path)
    layout.run.mkdir()
    layout.version_file.write_text("newest")
    assert binaries.select_cluster_version(layout) == "newest"
    monkeypatch.setenv(binaries.VERSION_VARIABLE, "1.34")
    with pytest.raises(Failure, match="down --purge"):
        binaries.select_cluster_version(layout)


def test_prefetch_waits_for_its_task(tmp_path: Path) -> None:
    with background.prefetch((tmp_path / "result").touch):
        pass
    assert (tmp_path / "result").exists()


def test_prefetch_is_canceled_on_an_error() -> None:
    def run_forever() -> None:
        while True:
            time.sleep(0.01)

    with pytest.raises(Failure), background.prefetch(run_forever):
        raise Failure("The foreground task failed.")
