"""The CLI selects the same cluster and namespace as kubectl."""

import ssl
from pathlib import Path
from typing import Any

import certifi
import pytest
import urllib3
import yaml

from deepseekjob.cluster.kube import connect
from deepseekjob.errors import ClientError


def kubeconfig(path: Path, *names: str, current: str | None = None) -> Path:
    """Write a kubeconfig with a cluster, user, context and namespace for each name."""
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


def resolve_target(**options: Any) -> tuple[str, str, str]:
    cluster = connect(options.get("kubeconfig"), options.get("context"), options.get("namespace"))
    return cluster._api.configuration.host, cluster.namespace, cluster.options


def test_options_override_the_current_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = kubeconfig(tmp_path / "config", "a", "b", current="a")
    monkeypatch.setenv("KUBECONFIG", str(file))
    assert resolve_target() == ("https://a:6443", "team-a", "")
    assert resolve_target(context="b") == ("https://b:6443", "team-b", " --context b")
    assert resolve_target(namespace="x", kubeconfig=file) == ("https://a:6443", "x", f" --kubeconfig {file}")
    with pytest.raises(ClientError, match="cannot be used: Invalid kube-config file"):
        resolve_target(context="nope")


def test_first_kubeconfig_file_takes_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = [kubeconfig(tmp_path / name, name, current=name) for name in "ab"]
    monkeypatch.setenv("KUBECONFIG", ":".join(map(str, files)))
    assert resolve_target()[:2] == ("https://a:6443", "team-a") and resolve_target(context="b")[:2] == (
        "https://b:6443",
        "team-b",
    )


def test_explicit_context_works_without_a_current_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECONFIG", str(kubeconfig(tmp_path / "config", "a")))
    assert resolve_target(context="a")[:2] == ("https://a:6443", "team-a")
    with pytest.raises(ClientError, match="there is no kubeconfig"):
        resolve_target()


def test_invalid_kubeconfig_is_reported(tmp_path: Path) -> None:
    (tmp_path / "config").write_text("a: [")
    with pytest.raises(ClientError, match="the kubeconfig cannot be used"):
        resolve_target(kubeconfig=tmp_path / "config")


def test_server_is_verified_without_strict_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = kubeconfig(tmp_path / "config", "a", current="a")
    content = yaml.safe_load(file.read_text())
    content["clusters"][0]["cluster"]["certificate-authority"] = certifi.where()
    file.write_text(yaml.safe_dump(content))
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # As in Python 3.13.
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)

    def refuse(connection: Any) -> None:
        assert connection.ssl_context is context
        assert (context.verify_mode, context.verify_flags & ssl.VERIFY_X509_STRICT) == (ssl.CERT_REQUIRED, 0)
        raise ssl.SSLError(1, "certificate verify failed: unknown issuer")

    monkeypatch.setattr(urllib3.connection.HTTPSConnection, "connect", refuse)
    with pytest.raises(ClientError, match=r"is unreachable \(unknown issuer\)"):
        connect(file, None, None).get_object("/version")
