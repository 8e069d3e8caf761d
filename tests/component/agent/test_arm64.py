"""The agent with Debian's arm64 Python and the locked arm64 packages, under QEMU.

Run with `make test SUITE=integrations`. QEMU is called directly, so no binfmt handler is registered. The programs that
the agent starts are therefore the host's own. This does not build the agent's image, so it covers neither `launcher.c`
nor `bundle.py`.
"""

import hashlib
import shutil
import subprocess
from pathlib import Path

import pytest

from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import request_start
from tests.support import ROOT
from tests.support.fakes.agent_server import FakeAgentServer
from tools.localcluster import images, packages
from tools.localcluster.layout import Layout
from tools.python_environment import cache_directory, run_uv

pytestmark = pytest.mark.suite("integrations")

TARGET = ("--python-version=3.11", "--python-platform=aarch64-manylinux_2_36", "--only-binary=:all:")
AGENT_LOCK = ROOT / "requirements/agent.txt"
DEBIAN_PACKAGES = ("python3", "libstdc++6")
START = """
import platform, runpy
from ciuic_agent import prctl
print("machine:", platform.machine())
prctl.become_subreaper = lambda: None  # QEMU refuses this system call.
runpy.run_module("ciuic_agent", run_name="__main__")
"""


@pytest.fixture(scope="module")
def system_root() -> Path:
    """Unpack Python and the agent's packages for arm64 into the cache."""
    packages.ensure(Layout.from_environment(), {"qemu-user": "qemu-aarch64"})
    root = cache_directory() / f"arm64-{hashlib.sha256(AGENT_LOCK.read_bytes()).hexdigest()[:12]}"
    if root.exists():
        return root
    staging = root.with_suffix(".partial")
    shutil.rmtree(staging, ignore_errors=True)
    downloads = staging / "downloads"
    archives = images.download_debian_packages(Layout.from_environment(), "arm64", DEBIAN_PACKAGES, downloads)
    for archive in archives.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", archive, staging], check=True)
    shutil.rmtree(downloads)
    options = [f"--target={staging / 'site-packages'}", "--require-hashes", f"--requirements={AGENT_LOCK}"]
    run_uv("install the agent's packages for arm64", "pip", "install", *TARGET, *options)
    return staging.rename(root)


def test_operator_has_locked_packages_for_arm64(tmp_path: Path) -> None:
    options = [f"--target={tmp_path}", "--require-hashes", "--requirements=requirements/operator.txt"]
    run_uv("install the operator's packages for arm64", "pip", "install", *TARGET, *options)


async def test_agent_runs_a_command_on_arm64(
    system_root: Path, agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    qemu = shutil.which("qemu-aarch64")
    python = [qemu, "-L", str(system_root), str(system_root / "usr/bin/python3")]
    paths = ":".join(
        map(str, (system_root / "site-packages", ROOT / "agent", ROOT / "api", ROOT / "rank", ROOT / "store"))
    )
    agent = new_agent(start=False, command=("sh", "-c", "echo trained; exit 7"))
    # Emulation is too slow for the check that the event loop is never blocked.
    agent.environment[REPORT_FILE_ENV] = "/dev/null"
    agent.program = (
        f"import os; os.execve({qemu!r}, {[*python, '-uc', START]!r}, os.environ | {{'PYTHONPATH': {paths!r}}})"
    )
    agent.start()
    await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the command exits", lambda r: any(rank.exit_code == 7 for rank in r.ranks))
    await agent.wait_for_log("trained")
    assert "machine: aarch64" in agent.log and "Traceback" not in agent.log
