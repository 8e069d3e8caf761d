"""Two pods save to real NFS through separate mounts, crash and resume. Run with `make test SUITE=storage`.

The NFS server and the clients with their caches run in the guest. An emulated agent needs minutes to start, so the
agents run on the host, and `relay_mount.py` passes their file operations to the guest.
"""

import asyncio
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

import pytest

from tests.support.cluster.jobs import wait_until
from tests.support.differential.corpus import SAVE_STYLES, Storage, describe_sharded_program
from tests.support.differential.processes import run_deepseek_job
from tests.support.differential.runs import Run
from tests.support.processes import schedulers
from tests.support.processes.fuse_mounts import mount_with_fusepy
from tests.vm import machine
from tests.vm.guest import nfs
from tools.localcluster import packages
from tools.localcluster.layout import BRIDGE_IP, Layout
from tools.processes import api_server, operator_process
from tools.processes.api_server import ApiServer

pytestmark = [pytest.mark.suite("storage"), *machine.REQUIREMENTS]
LIBRARIES = {
    "libevent-core-2.1-7": "/usr/lib/x86_64-linux-gnu/libevent_core-2.1.so.7",
    "libsqlite3-0": "/usr/lib/x86_64-linux-gnu/libsqlite3.so.0",
    "libtirpc3": "/usr/lib/x86_64-linux-gnu/libtirpc.so.3",
    "libwrap0": "/usr/lib/x86_64-linux-gnu/libwrap.so.0",
    "netbase": "/etc/rpc",
}
RELAY = Path(__file__).with_name("relay_mount.py")

Mount = Callable[[str, str, Path], AbstractContextManager[None]]
"""Takes an NFS version, the name of a volume and a mount point."""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the NFS programs. Installing them would start a server on the host."""
    layout = Layout.from_environment()
    directory = tmp_path_factory.mktemp("nfs")
    packages.ensure(layout, LIBRARIES)
    packages.update_index(layout)
    for name in ("nfs-kernel-server", "nfs-common", "rpcbind"):
        subprocess.run(["dpkg-deb", "--extract", packages.download(layout, name, directory), directory], check=True)
    return directory


@pytest.fixture(scope="module")
def mount(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mount]:
    directory = tmp_path_factory.mktemp("guest")
    (port,) = api_server.free_ports(1)
    key = directory / "key"
    output = directory / "output.json"
    key.write_bytes(secrets.token_bytes())
    access = (str(port), str(key))
    command = machine.build_command(nfs.__name__, directory, str(programs), BRIDGE_IP, *access, memory_mib=512)
    with schedulers.run_process([*command, *machine.build_network_options(port)], directory / "qemu.log") as qemu:

        def is_ready() -> bool:
            assert qemu.poll() is None, machine.describe_console(directory)
            return output.exists() and "ready" in output.read_text()

        wait_until("NFS is ready", is_ready, lambda: machine.describe_console(directory), machine.TIMEOUT_SECONDS)
        yield lambda version, volume, path: mount_with_fusepy(RELAY, [*access, version, volume], path)


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Run an API server with the operator."""
    directory = tmp_path_factory.mktemp("api")
    with (
        api_server.running(directory) as server,
        operator_process.operator_process(operator_process.grant(server), directory) as operator,
    ):
        asyncio.run(operator.start())
        yield server


@pytest.mark.parametrize("version", nfs.EXPORTS)
def test_each_mount_has_its_own_cache(version: str, mount: Mount, tmp_path: Path) -> None:
    """Without such a cache, the next test would prove nothing."""
    one = tmp_path / "one"
    other = tmp_path / "other"
    with mount(version, f"cache-{version}", one), mount(version, f"cache-{version}", other):
        assert not (other / "out/file").exists()
        (one / "out/new").write_text("content")
        (one / "out/link").hardlink_to(one / "out/new")
        (one / "out/link").rename(one / "out/file")
        assert not (other / "out/file").exists()
        assert (other / "out/new").read_text() == "content"


@pytest.mark.parametrize("version", nfs.EXPORTS)
@pytest.mark.parametrize("style", SAVE_STYLES)
async def test_pods_resume_without_waiting_for_a_cache(
    style: str, version: str, mount: Mount, api: ApiServer, tmp_path: Path
) -> None:
    run = Run(describe_sharded_program(f"nfs{version}", style, storage=Storage.NFS), tmp_path, has_fault=True)
    run.volume.mkdir()
    with ExitStack() as stack:
        for path in run.mounts:
            stack.enter_context(mount(version, run.program.name, path))
        end = await run_deepseek_job(api, run)
    print(end.log)
    assert end.has_succeeded and end.restarts == 1 and end.committed_step >= 30
    for rank in range(run.program.pods):
        assert f"rank {rank} starts at step 20" in end.log
        assert any(f"shard {rank} of step 30".encode() in content for content in end.stored.values())
