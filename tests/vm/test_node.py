"""Tests the local cluster's host setup, containerd and kubelet on cgroup v2. The control plane is not started."""

from pathlib import Path

from tests.vm import machine
from tests.vm.guest import node
from tests.vm.node_cache import VERSION, prepare_cache
from tools.localcluster.layout import Layout

pytestmark = machine.MARKS


def test_pod_runs_within_its_limits_and_is_cleaned_up(tmp_path: Path) -> None:
    prepared = Layout(tmp_path / "cache")
    prepare_cache(prepared)
    observed = machine.run_module(node.__name__, tmp_path, str(prepared.cache), VERSION, memory_mib=2048)
    assert (observed["memory.max"], observed["cpu.max"]) == (str(64 * 2**20), "90000 100000")
    assert "oom_kill 1" in observed["memory.events"].splitlines(), "the container must survive the OOM kill of a child"
    assert "[never]" in observed["huge pages"], "the DaemonSet's mount must be writable without capabilities"
    assert observed["pod processes"] >= 2 and not observed["cgroup remains"]
