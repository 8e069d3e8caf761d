"""Test the release tool without a registry."""

import tarfile
from pathlib import Path

import pytest
import yaml

from localcluster import binaries, builds
from localcluster.layout import Layout
from localcluster.output import Failure
from tools import release

REGISTRY = release.Registry("registry.example.com/ml")


@pytest.mark.parametrize("value", ["", "ml", "registry.example.com/ML", "registry.example.com/ml:0.1.0"])
def test_invalid_registry_is_rejected(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REGISTRY", value)
    with pytest.raises(Failure, match="for example REGISTRY="):
        release.Registry.from_environment()


@pytest.mark.parametrize(
    ("value", "prefix", "uses_tls"),
    [
        ("https://registry.example.com/a/b/", "registry.example.com/a/b", True),
        ("localhost.example.com", "localhost.example.com", True),
        ("harbor:8443/ml", "harbor:8443/ml", True),
        ("localhost:5000", "localhost:5000", False),
    ],
)
def test_only_loopback_registries_use_plain_http(
    value: str, prefix: str, uses_tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REGISTRY", value)
    registry = release.Registry.from_environment()
    assert (registry.prefix, not registry.http_options) == (prefix, uses_tls)


def test_local_images_have_the_project_version() -> None:
    assert {builds.IMAGES[name].name.split(":")[1] for name in ("operator", "agent")} == {release.read_version()}


def test_packaged_chart_refers_to_the_pushed_images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, engine = tmp_path / "commands.log", tmp_path / "engine"
    engine.write_text(f'#!/bin/sh\necho "$@" >> {log}\n')
    engine.chmod(0o755)
    monkeypatch.setattr(release, "ENGINES", (str(engine),))
    version = release.read_version()
    release.push_images(REGISTRY, version)
    pushed = {line.removeprefix("push ") for line in log.read_text().splitlines() if line.startswith("push ")}

    helm = binaries.install(Layout.from_environment(), binaries.HELM) / "helm"
    with tarfile.open(release.package_chart(helm, REGISTRY, version, tmp_path)) as archive:
        values = yaml.safe_load(archive.extractfile("deepseekjob/values.yaml") or "")
    agent = f"{REGISTRY.prefix}/deepseekjob-agent:{version}"
    assert pushed == {f"{values['image']['repository']}:{version}", values["trainerImage"], agent}
