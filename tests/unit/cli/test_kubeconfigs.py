"""Which cluster and namespace the tool asks: the same as kubectl would."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from ciuic_cli.client.kube import connect
from ciuic_cli.common.errors import CliError


def kubeconfig(path: Path, *names: str, current: str | None = None) -> Path:
    """Each name has a cluster, a user and a context with a namespace of its own."""
    content: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {"server": f"https://{name}:6443"}} for name in names],
        "users": [{"name": name, "user": {"token": "t"}} for name in names],
        "contexts": [
            {"name": name, "context": {"cluster": name, "user": name, "namespace": f"team-{name}"}} for name in names
        ],
    }
    path.write_text(yaml.safe_dump(content | ({"current-context": current} if current else {})))
    return path


def asked(**options: Any) -> tuple[str, str, str]:
    found = connect(options.get("kubeconfig"), options.get("context"), options.get("namespace"))
    return found._api.configuration.host, found.namespace, found.options


def test_the_current_context_and_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = kubeconfig(tmp_path / "config", "a", "b", current="a")
    monkeypatch.setenv("KUBECONFIG", str(file))
    assert asked() == ("https://a:6443", "team-a", "")
    assert asked(context="b") == ("https://b:6443", "team-b", " --context b")
    assert asked(namespace="x", kubeconfig=file) == ("https://a:6443", "x", f" --kubeconfig {file}")
    with pytest.raises(CliError, match="cannot be used: Invalid kube-config file"):
        asked(context="nope")


def test_of_two_files_the_first_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = [kubeconfig(tmp_path / name, name, current=name) for name in "ab"]
    monkeypatch.setenv("KUBECONFIG", ":".join(map(str, files)))
    assert asked()[:2] == ("https://a:6443", "team-a") and asked(context="b")[:2] == ("https://b:6443", "team-b")


def test_a_context_that_is_named_need_not_be_current(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECONFIG", str(kubeconfig(tmp_path / "config", "a")))
    assert asked(context="a")[:2] == ("https://a:6443", "team-a")
    with pytest.raises(CliError, match="there is no kubeconfig"):
        asked()


def test_what_is_no_yaml_is_said(tmp_path: Path) -> None:
    (tmp_path / "config").write_text("a: [")
    with pytest.raises(CliError, match="the kubeconfig cannot be used"):
        asked(kubeconfig=tmp_path / "config")
