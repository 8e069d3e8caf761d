"""Test the local cluster's parsers, cache keys, request signing, image archives and configuration templates."""

import hashlib
import io
import json
import shutil
import tarfile
import tomllib
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tools.localcluster import (
    archives,
    binaries,
    cgroups,
    configs,
    go_build,
    images,
    mounts,
    output,
    packages,
    registries,
    s3,
)
from tools.localcluster.layout import HERE, Layout

MOUNTINFO = r"""21 26 0:20 / /proc rw - proc proc rw
30 26 0:27 / /sys/fs/cgroup/pids rw,relatime shared:9 - cgroup cgroup rw,pids
31 26 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup rw
40 26 0:40 / /cache/run\040directory/pods/vol rw - tmpfs tmpfs rw
"""


def test_mount_points_with_spaces_are_parsed() -> None:
    assert mounts.parse_mount_points(MOUNTINFO)[-1] == "/cache/run directory/pods/vol"


def test_all_cgroup_hierarchies_are_found() -> None:
    assert cgroups.parse_hierarchies(MOUNTINFO) == [Path("/sys/fs/cgroup/pids"), Path("/sys/fs/cgroup/unified")]


def test_cgroup_members_include_descendants(tmp_path: Path) -> None:
    (tmp_path / "pod").mkdir()
    (tmp_path / "cgroup.procs").write_text("")
    (tmp_path / "pod" / "cgroup.procs").write_text("7\n8\n0\n")  # 0 is a process outside our process namespace
    assert list(cgroups.list_processes(tmp_path)) == [7, 8]


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("go version go1.26.8 linux/amd64", (1, 26, 8)),
        ("go version devel go1.27-abc", (1, 27, 0)),
        ("gccgo 12", (0, 0, 0)),
    ],
)
def test_go_version_is_parsed(text: str, version: tuple[int, int, int]) -> None:
    assert go_build.parse_go_version(text) == version


def test_cache_key_changes_with_version_and_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(go_build, "HERE", tmp_path)
    (tmp_path / "it").mkdir()
    source = tmp_path / "it" / "main.go"
    source.write_text("1")
    target = go_build.Target("it", "1.0", (".",), local="it")
    keys = {target.key, go_build.Target("it", "1.1", (".",), local="it").key}
    source.write_text("2")
    assert len(keys | {target.key}) == 3


def test_go_mod_pins_the_target_version() -> None:
    for target in binaries.TARGETS:
        if target.local and target.name != "pause":
            assert f"v{target.version}" in (HERE / target.local / "go.mod").read_text()


def test_request_signature_matches_botocore() -> None:
    botocore_auth = pytest.importorskip("botocore.auth")
    request_class = pytest.importorskip("botocore.awsrequest").AWSRequest
    credentials = pytest.importorskip("botocore.credentials").Credentials("key", "secret")
    moment = datetime.now(UTC)
    request = request_class("PUT", "http://127.0.0.1:7070/ckpt", headers={"X-Amz-Content-SHA256": s3.EMPTY_SHA256})
    signer = botocore_auth.S3SigV4Auth(credentials, "s3", s3.REGION)
    signer.add_auth(request)
    signed_at = datetime.strptime(request.headers["X-Amz-Date"], "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
    assert abs((signed_at - moment).total_seconds()) < 60
    headers = s3.sign_request("PUT", "/ckpt", "127.0.0.1:7070", signed_at, "key", "secret")
    assert headers["authorization"] == request.headers["Authorization"]


def test_archive_is_a_complete_oci_image(tmp_path: Path) -> None:
    layer = tmp_path / "layer.tar"
    layer.write_bytes(b"content")
    out = io.BytesIO()
    archives.write(out, "localhost/it:1", layer, {"Entrypoint": ["/it"]})
    out.seek(0)
    with tarfile.open(fileobj=out) as archive:
        blobs = {member.name: archive.extractfile(member).read() for member in archive}  # type: ignore[union-attr]
    descriptor = json.loads(blobs["index.json"])["manifests"][0]
    assert descriptor["annotations"] == {"io.containerd.image.name": "localhost/it:1"}
    manifest = json.loads(blobs[_path(descriptor["digest"])])
    assert blobs[_path(manifest["layers"][0]["digest"])] == b"content"
    config = json.loads(blobs[_path(manifest["config"]["digest"])])
    assert config["config"] == {"Entrypoint": ["/it"]}
    assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(b'content').hexdigest()}"]


def _path(digest: str) -> str:
    return "blobs/" + digest.replace(":", "/")


def test_pip_settings_are_exported_with_environment_precedence() -> None:
    listing = "global.cert='/c.pem'\nglobal.index-url='http://one.invalid'\n:env:.index-url='http://two.invalid/a b'\n"
    pip = registries.parse_pip_settings(listing)
    assert pip == {"cert": "/c.pem", "index-url": "http://two.invalid/a b"}
    assert registries.format_exports(pip, {"HTTPS_PROXY": "p", "SECRET": "s"}).splitlines() == [
        "export PIP_INDEX_URL='http://two.invalid/a b'",
        "export UV_DEFAULT_INDEX='http://two.invalid/a b'",
        "export HTTPS_PROXY=p",
    ]


@pytest.mark.parametrize(
    ("sources", "mirror"),
    [
        ("Types: deb\nURIs: http://mirror.invalid/debian\nSuites: bookworm\n", "http://mirror.invalid/debian"),
        ("deb [signed-by=/k] https://mirror.invalid/debian bookworm main\n", "https://mirror.invalid/debian"),
        ("deb http://mirror.invalid/debian-security bookworm-security main\n", ""),
        ("deb https://packages.invalid/node nodistro main\n", ""),
    ],
)
def test_debian_mirror_is_parsed_from_apt_sources(sources: str, mirror: str) -> None:
    assert registries.parse_mirror(sources) == mirror


def test_missing_ca_bundle_is_ignored(tmp_path: Path) -> None:
    bundle = tmp_path / "ca.pem"
    bundle.write_text("x")
    assert registries.find_ca_bundle({"cert": "/nowhere"}, {"SSL_CERT_FILE": str(bundle)}) == bundle
    assert registries.find_ca_bundle({}, {}) is None


@pytest.mark.parametrize(("containerd_v1", "config_version"), [(True, 2), (False, 3)])
def test_templates_are_fully_rendered(
    containerd_v1: bool, config_version: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: "/usr/sbin/runc")
    monkeypatch.setattr(packages, "find_cni_directory", lambda: Path("/usr/lib/cni"))
    layout = Layout(tmp_path)
    configs.write(layout, containerd_v1)
    assert tomllib.loads((layout.config / "containerd.toml").read_text())["version"] == config_version
    written = [path for path in layout.config.rglob("*") if path.is_file()]
    assert len(written) == len(list((HERE / "config").iterdir())) - 1  # Only one containerd template is used.
    assert not [path for path in written if "$" in path.read_text()]
    conflist = json.loads((layout.config / "cni" / "bridge.conflist").read_text())
    assert conflist["plugins"][0]["ipam"]["dataDir"] == f"{layout.run}/ipam"


def test_failure_shows_the_end_of_the_log(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = tmp_path / "it.log"
    log.write_text("\n".join(f"line {number}" for number in range(100)))
    output.report(output.Failure("it did not start; start it again", log))
    printed = capsys.readouterr().err
    assert printed.startswith("error: it did not start; start it again\n")
    assert printed.rstrip().endswith("line 99") and "line 80" not in printed


def test_base_image_tag_changes_with_the_package_list(monkeypatch: pytest.MonkeyPatch) -> None:
    before = images.base_name()
    monkeypatch.setattr(images, "BASE_PACKAGES", ("python3",))
    assert images.base_name() != before
