"""Test the host checks that run before the cluster changes anything."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest

from tools.localcluster import components, network, preflight, privileges
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure

ETCD = components.COMPONENTS[0]


def add_process(pid: str, name: str, network_namespace: str = "host") -> None:
    process = preflight.PROC / pid
    (process / "ns").mkdir(parents=True)
    (process / "ns/net").symlink_to(network_namespace)
    (process / "comm").write_text(f"{name}\n")


@pytest.fixture
def layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Layout:
    """Simulate a suitable host without a cluster."""
    monkeypatch.setattr(privileges, "can_run_pods", lambda: True)
    monkeypatch.setattr(network, "find_owner", lambda: None)
    monkeypatch.setattr(components, "COMPONENTS", ())
    monkeypatch.setattr(preflight, "FIRST_RUN_DISK_GB", 0)
    monkeypatch.setattr(preflight, "PROC", tmp_path / "proc")
    add_process("self", "python")
    return Layout(tmp_path / "cache")


def test_root_is_required(layout: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(privileges, "can_run_pods", lambda: False)
    with pytest.raises(Failure, match="sudo -E"):
        preflight.check_host(layout)


def test_all_problems_are_reported_without_changing_the_host(layout: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    add_process("42", "kubelet")
    monkeypatch.setattr(preflight, "FIRST_RUN_DISK_GB", 10**9)
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        monkeypatch.setattr(components, "COMPONENTS", [replace(ETCD, ports=((host, port),))])
        with pytest.raises(Failure) as failure:
            preflight.check_host(layout)
    for expected in ("kubelet, PID 42", "free disk space", f"etcd cannot listen on {host}:{port}"):
        assert expected in str(failure.value)
    assert not layout.cache.exists()


def test_kubelet_in_a_container_is_not_a_conflict(layout: Layout) -> None:
    add_process("42", "kubelet", network_namespace="container")
    preflight.check_host(layout)


def test_address_that_does_not_exist_yet_is_not_a_conflict() -> None:
    assert components.find_port_conflicts(replace(ETCD, ports=(("192.0.2.77", 0),))) == []
