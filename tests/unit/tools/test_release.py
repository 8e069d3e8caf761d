"""Test the release tool without a registry."""

import hashlib
import json
import subprocess
import tarfile
import zipfile
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml

from tools import release
from tools.localcluster import binaries, builds, conda_forge
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure

REGISTRY = release.Registry("registry.example.com/ml")
LOOPBACK = release.Registry("127.0.0.1:5000/ml")
ACTIONLINT = conda_forge.Package(
    "actionlint-1.7.12-h8bc977c_0.conda",
    "1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209",
    ("actionlint",),
)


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


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("", "registry.example.com/ml/{name}:{version}@{digest}"),
        ("image.repository=corp:5000/deepseekjob-operator", "corp:5000/{name}:{version}@{digest}"),
        ("image.repository=corp:5000/deepseekjob-operator,image.tag=copy", "corp:5000/{name}:copy"),
    ],
)
@pytest.mark.parametrize("names", [[*release.IMAGES.values()], ["deepseekjob-operator", "deepseekjob-agent"]])
def test_packaged_chart_uses_digests_unless_a_tag_is_set(
    values: str, expected: str, names: list[str], tmp_path: Path
) -> None:
    helm = binaries.install(Layout.from_environment(), binaries.HELM) / "helm"
    version = release.read_version()
    digests = {name: f"sha256:{index:064}" for index, name in enumerate(names)}
    chart = release.package_chart(helm, REGISTRY, version, tmp_path, digests)
    text = release.run(
        helm, "template", chart, "--show-only=templates/deployment.yaml", f"--set={values}", capture=True
    )
    (container,) = yaml.safe_load(text)["spec"]["template"]["spec"]["containers"]
    env = {entry["name"]: entry.get("value") for entry in container["env"]}
    images = filter(None, [container["image"], env["CIUIC_AGENT_IMAGE"], env["CIUIC_TRAINER_IMAGE"]])
    assert list(images) == [expected.format(name=name, version=version, digest=digests[name]) for name in names]


@pytest.mark.parametrize(("value", "built"), [("", ["amd64", "arm64"]), ("amd64", ["amd64"]), ("0", None)])
def test_trainer_image_is_optional(value: str, built: list[str] | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRAINER", value)
    images = release.select_images(["amd64", "arm64"])
    assert (images.get("trainer"), images["agent"]) == (built, ["amd64", "arm64"])


def test_mac_selects_amd64_and_names_missing_programs_before_building(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: "arm64")
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("SIGN", "keyless")
    monkeypatch.delattr(release, "push_image")
    assert release.read_architectures() == ["amd64"]
    with pytest.raises(Failure, match="brew install helm oras syft cosign"):
        release.release(REGISTRY)


def test_release_has_both_architectures_and_signs_only_digests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands: list[str] = []
    indexes: list[dict[str, Any]] = []

    def run(*command: str | Path, **_options: object) -> str:
        commands.append(line := " ".join(map(str, command)))
        if line.startswith("oras manifest push") and str(command[-2]).endswith(f":{release.read_version()}"):
            indexes.append(json.loads(Path(command[-1]).read_text()))
        if line.startswith("syft"):
            Path(line.rpartition("spdx-json=")[2]).touch()
        return json.dumps({"mediaType": "oci", "digest": command[-1], "size": 1}) if "fetch" in command else "sha256:1"

    def build_wheel(destination: Path) -> Path:
        destination.mkdir()
        zipfile.ZipFile(destination / "plugin.whl", "w").close()
        return destination / "plugin.whl"

    replacements = {"run": run, "build_wheel": build_wheel, "DIST": tmp_path, "find_engine": lambda: "docker"}
    for name, value in (replacements | {"find_program": lambda package: package.executables[0]}).items():
        monkeypatch.setattr(release, name, value)
    monkeypatch.setattr("tools.host.has_prebuilt_programs", lambda: True)
    monkeypatch.setenv("ARCHITECTURES", "amd64 arm64")
    monkeypatch.setenv("SIGN", "keyless")
    release.release(REGISTRY, ["images", "publish"])
    images = [(item["digest"], item["platform"]["architecture"]) for index in indexes for item in index["manifests"]]
    assert len(images) == 6 and not any(line.startswith("cosign") for line in commands)
    for image, architecture in images:
        (build,) = (line for line in commands if f"--tag {image} " in line)
        assert f"--platform=linux/{architecture}" in build
        assert ("CUDA_OPS=0" in build) == ("deepseek-train" in image and architecture == "arm64")

    commands.clear()
    release.release(REGISTRY, ["sign"])
    assert Counter(" ".join(line.split()[:2]) for line in commands) == {
        "cosign sign": 5,
        "cosign attest": 8,
        "cosign sign-blob": 1,
    }
    assert all("@sha256:" in line.split()[-1] for line in commands[:-1])


@pytest.mark.parametrize("tag", ["v0.1.1", "0.1.0", "v0.1.0-rc1"])
def test_tag_must_name_the_version(tag: str) -> None:
    release.check_tag("v0.1.0", "0.1.0")
    with pytest.raises(Failure, match=r"Use the tag v0\.1\.0,"):
        release.check_tag(tag, "0.1.0")


@pytest.mark.parametrize(
    ("variable", "message"),
    [
        ("RELEASE_TAG", "The tag is wrong"),
        ("SIGN", "not a file"),
        ("ARCHITECTURES", "built for wrong"),
        ("TRAINER", "0 to skip"),
    ],
)
def test_invalid_settings_fail_before_any_work(variable: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, "wrong")
    monkeypatch.delattr(release, "find_program")
    with pytest.raises(Failure, match=message):
        release.release(REGISTRY)


def test_only_loopback_registries_skip_the_transparency_log(tmp_path: Path) -> None:
    key = tmp_path / "cosign.key"
    key.touch()
    assert release.select_signing_options("keyless", REGISTRY) == ["--yes"]
    assert release.select_signing_options(str(key), REGISTRY) == ["--yes", f"--key={key}"]
    assert {f"--key={key}", "--tlog-upload=false"} <= {*release.select_signing_options(str(key), LOOPBACK)}
    with pytest.raises(Failure, match="Set SIGN to a key file"):
        release.select_signing_options("keyless", LOOPBACK)


@pytest.fixture
def manifest(tmp_path: Path) -> Path:
    wheel = tmp_path / "deepseekjob-1.2.3-py3-none-any.whl"
    wheel.touch()
    return release.package_krew_plugin(wheel, "1.2.3", "https://example.com/v1.2.3/")


def test_krew_manifest_describes_its_archive(manifest: Path) -> None:
    plugin = yaml.safe_load(manifest.read_text())
    archive = manifest.with_name("kubectl-deepseek-1.2.3.tar.gz")
    (platform,) = plugin["spec"]["platforms"]
    assert (plugin["metadata"]["name"], plugin["spec"]["version"]) == (manifest.stem, "v1.2.3")
    assert platform["uri"] == f"https://example.com/v1.2.3/{archive.name}"
    assert platform["sha256"] == hashlib.sha256(archive.read_bytes()).hexdigest()
    with tarfile.open(archive) as contents:
        assert contents.getmember(platform["bin"]).mode & 0o100
        assert {"requirements.txt", "LICENSE", "deepseekjob-1.2.3-py3-none-any.whl"} <= {*contents.getnames()}


def test_checksums_cover_only_published_files(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").touch()
    (tmp_path / "chart.tgz").write_bytes(b"chart")
    assert release.write_checksums(tmp_path).read_text() == f"{hashlib.sha256(b'chart').hexdigest()}  chart.tgz\n"


def test_workflows_pass_actionlint() -> None:
    workflows = sorted(release.ROOT.glob(".github/workflows/*.yaml"))
    command: list[str | Path] = [release.find_program(ACTIONLINT), *workflows]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stdout + result.stderr
