"""Build the images, the Helm chart and the wheel under one version, and push them to an OCI registry.

The command also builds the krew plugin, and with SIGN, it adds SBOMs and signatures. Its steps can run on separate
machines: `images` builds for each architecture, `publish` joins these images and pushes everything else, and `sign`
builds nothing. docs/design/releasing.md lists the variables. The version comes from pyproject.toml. This module needs
no third-party packages.
"""

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools import host
from tools.localcluster import binaries, builds, conda_forge, registries
from tools.localcluster.archives import hash_file
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, print_message, report
from tools.python_environment import run_uv

ROOT = builds.ROOT
CHART = ROOT / "charts/deepseekjob"
DIST = ROOT / "dist"
IMAGES = {"operator": "deepseekjob-operator", "agent": "deepseekjob-agent", "trainer": "deepseek-train"}
"""The repository name of each image. The chart finds the other images next to the operator image."""
WHEEL_REPOSITORY = "deepseekjob-wheel"
CHART_REPOSITORY = f"charts/{CHART.name}"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Maps the name that Linux gives a machine to the one that registries use."""
STEPS = ("images", "publish", "sign")
DIGESTS_FILE = "digests.json"
"""This file of a release has the digest of each repository's artifact, so that signing never trusts a tag."""
BUILD_ARGUMENTS = ("BASE", "CUDA", "CUDA_OPS", "CONDA_CHANNEL", "TORCH_CUDA_ARCH_LIST")
"""These environment variables are passed to the image builds."""
ENGINES = ("docker", "nerdctl")
"""The container engines that build with BuildKit, which the Dockerfiles need."""
ORAS = conda_forge.Package(
    "oras-1.2.3-ha770c72_0.conda", "29a6081af527826232fa3c2cb7379279060c1ffd4088caba855cbc4961325ce1", ("oras",)
)
SYFT = conda_forge.Package(
    "syft-1.44.0-hfc2019e_0.conda", "52dd0df33a38f6c4d226431bba6da36e6af9a7ed85d1f30c6909bb307bca5f90", ("syft",)
)
COSIGN = conda_forge.Package(
    "cosign-3.0.4-ha1ccbab_0.conda", "047e710de2ebe65c847d811f9f9d8cc39fec1ecca160ef2d38522bd5e825793b", ("cosign",)
)
SYFT_SETTINGS = {
    "SYFT_CHECK_FOR_APP_UPDATE": "false",
    # The SBOM lists only packages. An entry for every file would make the attestations very large.
    "SYFT_FILE_METADATA_SELECTION": "none",
    "SYFT_RELATIONSHIPS_PACKAGE_FILE_OWNERSHIP": "false",
}
PLUGIN_REQUIREMENTS = ROOT / "requirements/cli.txt"
KREW_LAUNCHER = ROOT / "cli/krew-launcher.sh"
KREW_MANIFEST = """\
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: deepseek
spec:
  version: v{version}
  shortDescription: Submit, monitor and manage DeepSeekJobs
  description: Runs distributed training on a cluster that has the DeepSeekJob operator.
  caveats: |
    This plugin needs Python 3.11 or later with the venv module.
    Its first run downloads Python packages. Set PIP_INDEX_URL to use a mirror.
  platforms:
    - selector:
        matchExpressions:
          - {{key: os, operator: In, values: [linux, darwin]}}
      uri: "{uri}"
      sha256: "{sha256}"
      bin: kubectl-deepseek
"""
REGISTRY_PATTERN = r"(localhost|[\w-]+(\.[\w-]+)+|[\w-]+(?=:))(:\d+)?(/[a-z0-9]+([._-]+[a-z0-9]+)*)*"

Images = Mapping[str, Sequence[str]]
"""Maps keys of `IMAGES` to the architectures that a release has of them."""


@dataclass(frozen=True)
class Registry:
    """A registry host with an optional project path, such as registry.example.com/ml."""

    prefix: str

    @classmethod
    def from_environment(cls) -> "Registry":
        """Read the variable REGISTRY. Raise Failure if it is missing or cannot start an image name."""
        prefix = os.environ.get("REGISTRY", "").removeprefix("https://").removeprefix("oci://").rstrip("/")
        if not re.fullmatch(REGISTRY_PATTERN, prefix):
            problem = f"is {prefix!r}" if prefix else "is not set"
            raise Failure(
                f"REGISTRY {problem}. Give a registry host and a lowercase project path that you can push to,"
                " for example REGISTRY=registry.example.com/ml."
            )
        return cls(prefix)

    @property
    def is_loopback(self) -> bool:
        return re.match(r"(localhost|127\.0\.0\.1)(:|/|$)", self.prefix) is not None

    @property
    def http_options(self) -> list[str]:
        """The Helm and ORAS options for a loopback registry, which container engines also reach without TLS."""
        return ["--plain-http"] if self.is_loopback else []

    def repository(self, image: str) -> str:
        """Return the repository of one of `IMAGES`."""
        return f"{self.prefix}/{IMAGES[image]}"


def run(
    *command: str | Path, cwd: Path = ROOT, variables: Mapping[str, str] | None = None, capture: bool = False
) -> str:
    """Run a command with additional environment variables. With `capture`, return its output instead of showing it."""
    environment = {**os.environ, **(variables or {})}
    stdout = subprocess.PIPE if capture else None
    result = subprocess.run(command, cwd=cwd, env=environment, stdout=stdout, text=True, check=False)
    if result.returncode:
        raise Failure(
            f"`{Path(command[0]).name} {' '.join(map(str, command[1:]))}` failed. See the output above."
            " If access was denied, run `docker login` for the registry."
        )
    return (result.stdout or "").strip()


def find_program(package: conda_forge.Package) -> Path:
    """Return a package's program from PATH, or else download the pinned package."""
    (name,) = package.executables
    return Path(shutil.which(name) or binaries.install(Layout.from_environment(), package) / name)


def require_programs(packages: Sequence[conda_forge.Package]) -> None:
    """Download the missing programs. Raise Failure with all their names if the pinned builds do not run here."""
    missing = [name for package in packages for name in package.executables if not shutil.which(name)]
    if missing and not host.has_prebuilt_programs():
        raise Failure(
            f"The release needs programs that are not in PATH: {', '.join(missing)}."
            f" Install them, for example with `brew install {' '.join(missing)}`."
        )
    for package in packages:
        find_program(package)


def read_version() -> str:
    """Return the project's version. Raise Failure if the chart has a different one."""
    version: str = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    for key, value in re.findall(r"^(version|appVersion): (.+)$", (CHART / "Chart.yaml").read_text(), re.MULTILINE):
        if value != version:
            raise Failure(f"Chart.yaml has {key} {value}, but pyproject.toml has version {version}. Make them equal.")
    return version


def check_tag(tag: str, version: str) -> None:
    """Raise Failure unless the Git tag is empty or names the version."""
    if tag and tag != f"v{version}":
        raise Failure(
            f"The tag is {tag}, but pyproject.toml has version {version}."
            f" Use the tag v{version}, or change the version."
        )


def read_architectures() -> list[str]:
    """Read the variable ARCHITECTURES. The default is that of most GPU nodes, whatever this machine has."""
    names = os.environ.get("ARCHITECTURES", "").replace(",", " ").split() or ["amd64"]
    names = list(dict.fromkeys(ARCHITECTURES.get(name, name) for name in names))
    if unknown := [name for name in names if name not in ARCHITECTURES.values()]:
        raise Failure(f'Images cannot be built for {unknown[0]}. Set ARCHITECTURES to amd64, arm64 or "amd64 arm64".')
    return names


def select_images(architectures: Sequence[str]) -> Images:
    """Return the images to release. The variable TRAINER skips the trainer image, or limits it to amd64."""
    choices = {"1": architectures, "0": [], "amd64": [name for name in architectures if name == "amd64"]}
    choice = os.environ.get("TRAINER") or "1"
    if choice not in choices:
        raise Failure(
            f"TRAINER is {choice!r}. Use 1 to build the trainer image, 0 to skip it, or amd64 to skip it on arm64."
        )
    images = {"operator": architectures, "agent": architectures}
    if choices[choice]:
        images["trainer"] = choices[choice]
    return images


def select_signing_options(sign: str, registry: Registry) -> list[str]:
    """Return cosign's options for the value of SIGN, which is "keyless" or the path of a private key."""
    if sign == "keyless":
        if registry.is_loopback:
            raise Failure(
                f"SIGN=keyless needs the public transparency log, which is not used for the registry {registry.prefix}."
                " Set SIGN to a key file from `cosign generate-key-pair`."
            )
        return ["--yes"]
    if not Path(sign).is_file():
        raise Failure(
            f"SIGN is {sign!r}, which is not a file."
            " Set it to `keyless` or to a key file from `cosign generate-key-pair`."
        )
    without_log = ["--use-signing-config=false", "--tlog-upload=false"] if registry.is_loopback else []
    return ["--yes", f"--key={Path(sign).resolve()}", *without_log]


def find_engine(*engines: str) -> str | None:
    """Return the first of the given container engines, by default of all, that responds, or None.

    Raise Failure if it cannot build the images.
    """
    for engine in filter(shutil.which, engines or ENGINES):
        if subprocess.run([engine, "info"], capture_output=True, check=False).returncode == 0:
            if engine == "docker" and subprocess.run([engine, "buildx", "version"], capture_output=True).returncode:
                raise Failure(
                    "Docker has no buildx plugin, which the Dockerfiles need. Install the package docker-buildx."
                )
            return engine
    return None


def _add_build_arguments(defaults: Mapping[str, str]) -> dict[str, str]:
    return dict(defaults) | {key: os.environ[key] for key in BUILD_ARGUMENTS if os.environ.get(key)}


def build_image(engine: str, name: str, dockerfile: Path, defaults: Mapping[str, str], architecture: str) -> None:
    """Build an image of the repository with a container engine. The build uses the host's package index."""
    options = [f"--build-arg={key}={value}" for key, value in _add_build_arguments(defaults).items()]
    options += [f"--platform=linux/{architecture}"] if architecture else []
    with registries.prepare_build_options(Layout.from_environment(), is_engine=True) as index_options:
        run(engine, "build", "--file", dockerfile, "--tag", name, *options, *index_options, ROOT)


def push_image(name: str, dockerfile: Path, defaults: Mapping[str, str], architecture: str) -> None:
    """Build and push an image with a container engine, or else with the local cluster's BuildKit."""
    layout = Layout.from_environment()
    if engine := find_engine():
        build_image(engine, name, dockerfile, defaults, architecture)
        run(engine, "push", name)
    elif layout.buildkit_socket.exists():
        if architecture not in ("", ARCHITECTURES.get(platform.machine())):
            raise Failure(
                f"The local cluster's BuildKit cannot build for {architecture}. Start one of {', '.join(ENGINES)}."
            )
        builds.build(layout, name, dockerfile, ROOT, _add_build_arguments(defaults), push=True)
    else:
        raise Failure(
            f"No container engine is running ({', '.join(ENGINES)}). Start one, or start the local cluster's"
            " BuildKit with `python3 tools/localcluster up`."
        )


def push_images(registry: Registry, version: str, images: Images) -> None:
    """Build the images, and push them with the tags VERSION-ARCHITECTURE."""
    for name, architectures in images.items():
        dockerfile = ROOT / builds.IMAGES[name].dockerfile
        for architecture in architectures:
            # The stage that compiles FusedAdam needs x86-64.
            defaults = {"CUDA_OPS": "0"} if name == "trainer" and architecture == "arm64" else {}
            push_image(f"{registry.repository(name)}:{version}-{architecture}", dockerfile, defaults, architecture)


def push_index(oras: Path, registry: Registry, repository: str, version: str, architectures: Sequence[str]) -> str:
    """Join the images with the tags VERSION-ARCHITECTURE under the tag VERSION, and return the digest.

    ORAS checks the architecture of each.
    """
    manifests = []
    for architecture in architectures:
        options = ["--descriptor", f"--platform=linux/{architecture}", *registry.http_options]
        found = json.loads(
            run(oras, "manifest", "fetch", *options, f"{repository}:{version}-{architecture}", capture=True)
        )
        descriptor = {key: found[key] for key in ("mediaType", "digest", "size")}
        manifests.append(descriptor | {"platform": {"os": "linux", "architecture": architecture}})
    media_type = "application/vnd.oci.image.index.v1+json"
    if all("docker" in manifest["mediaType"] for manifest in manifests):
        media_type = "application/vnd.docker.distribution.manifest.list.v2+json"
    with tempfile.TemporaryDirectory() as directory:
        index = Path(directory, "index.json")
        index.write_text(json.dumps({"schemaVersion": 2, "mediaType": media_type, "manifests": manifests}))
        digest = hash_file(index)
        # A rebuild moves the tag VERSION. Registries may delete an image without a tag, although jobs still use it.
        for tag in (f"{version}-{digest[:12]}", version):
            run(oras, "manifest", "push", *registry.http_options, f"{repository}:{tag}", index)
    return f"sha256:{digest}"


def package_chart(
    helm: str | Path, registry: Registry, version: str, destination: Path, digests: Mapping[str, str]
) -> Path:
    """Package the chart with the registry's images as its defaults, and return the archive."""
    with tempfile.TemporaryDirectory() as staging:
        chart = Path(shutil.copytree(CHART, Path(staging, CHART.name)))
        # The digests are not values, because `helm upgrade --reuse-values` would keep the old ones.
        (chart / "files" / DIGESTS_FILE).write_text(json.dumps(digests))
        # A YAML library would drop the comments that `helm show values` prints.
        values = chart / "values.yaml"
        line = f"  repository: {registry.repository('operator')}"
        values.write_text(re.sub(r"(?m)^  repository: .*$", line, values.read_text(), count=1))
        run(helm, "package", chart, "--destination", destination)
    return destination / f"{CHART.name}-{version}.tgz"


def build_wheel(destination: Path) -> Path:
    """Build the wheel into `destination`, which must not contain another wheel, and return its path."""
    run_uv("build the wheel", "build", "--wheel", f"--out-dir={destination}")
    (wheel,) = destination.glob("*.whl")
    return wheel


def package_krew_plugin(wheel: Path, version: str, download_url: str) -> Path:
    """Write the krew archive and its manifest next to the wheel, and return the manifest.

    Without `download_url`, the manifest works only with krew's --archive option.
    """
    archive = wheel.with_name(f"kubectl-deepseek-{version}.tar.gz")
    with tarfile.open(archive, "w:gz") as contents:
        contents.add(KREW_LAUNCHER, "kubectl-deepseek")
        contents.add(PLUGIN_REQUIREMENTS, "requirements.txt")
        contents.add(ROOT / "LICENSE", "LICENSE")
        contents.add(wheel, wheel.name)
    uri = f"{download_url.rstrip('/')}/{archive.name}" if download_url else archive.name
    manifest = wheel.with_name("deepseek.yaml")
    manifest.write_text(KREW_MANIFEST.format(version=version, uri=uri, sha256=hash_file(archive)))
    return manifest


def write_checksums(directory: Path) -> Path:
    """List all files of a directory in the format of sha256sum, and return the list's path."""
    files = sorted(directory.glob("[!.]*"))  # uv leaves a .gitignore, which is not published.
    lines = [f"{hash_file(path)}  {path.name}\n" for path in files]
    checksums = directory / "SHA256SUMS"
    checksums.write_text("".join(lines))
    return checksums


def write_sboms(registry: Registry, digests: Mapping[str, str], images: Images, chart: Path, wheel: Path) -> None:
    """Write an SBOM next to the wheel for the chart, the wheel and each architecture of each image."""
    syft = find_program(SYFT)
    version = read_version()

    def scan(name: str, suffix: str, *source: str) -> None:
        sbom = wheel.with_name(f"{name.replace('/', '-')}{suffix}.spdx.json")
        naming = [f"--source-name={registry.prefix}/{name}", f"--source-version={version}"]
        run(syft, "scan", *source, *naming, f"--output=spdx-json={sbom}", variables=SYFT_SETTINGS)

    for image, architectures in images.items():
        name = IMAGES[image]
        for architecture in architectures:
            source = f"registry:{registry.prefix}/{name}@{digests[name]}"
            scan(name, f".{architecture}", source, f"--platform=linux/{architecture}")
    scan(CHART_REPOSITORY, "", f"file:{chart}")
    with tempfile.TemporaryDirectory() as plugin:
        # syft does not look inside a wheel, and a wheel does not pin its dependencies.
        with zipfile.ZipFile(wheel) as contents:
            contents.extractall(plugin)
        shutil.copy(PLUGIN_REQUIREMENTS, Path(plugin, "requirements.txt"))
        scan(WHEEL_REPOSITORY, "", f"dir:{plugin}")


def publish(registry: Registry, version: str, images: Images, *, with_sboms: bool) -> None:
    """Build the chart and the plugin into dist/VERSION, and push them with the indexes of the pushed images."""
    helm = find_program(binaries.HELM)
    oras = find_program(ORAS)
    destination = DIST / version
    shutil.rmtree(destination, ignore_errors=True)
    wheel = build_wheel(destination)
    package_krew_plugin(wheel, version, os.environ.get("DOWNLOAD_URL", ""))
    wheel_reference = f"{registry.prefix}/{WHEEL_REPOSITORY}:{version}"
    run(oras, "push", *registry.http_options, wheel_reference, wheel.name, cwd=destination)
    digests = {
        IMAGES[name]: push_index(oras, registry, registry.repository(name), version, architectures)
        for name, architectures in images.items()
    }
    chart = package_chart(helm, registry, version, destination, digests)
    run(helm, "push", *registry.http_options, chart, f"oci://{registry.prefix}/charts")
    for name in (WHEEL_REPOSITORY, CHART_REPOSITORY):
        digests[name] = run(
            oras, "resolve", *registry.http_options, f"{registry.prefix}/{name}:{version}", capture=True
        )
    (destination / DIGESTS_FILE).write_text(json.dumps(digests, indent=2) + "\n")
    if with_sboms:
        write_sboms(registry, digests, images, chart, wheel)
    write_checksums(destination)
    options = " ".join([*registry.http_options, "-n deepseekjob-system --create-namespace"])
    print_message(f"Published version {version} for {' and '.join(images['agent'])}. Its files are in dist/{version}.")
    if "trainer" not in images:
        print_message("This release has no trainer image, so each job must name its own image.")
    print(f"  helm install deepseekjob oci://{registry.prefix}/charts/deepseekjob --version {version} {options}")
    print(f"  oras pull {' '.join([*registry.http_options, wheel_reference])} && pipx install ./{wheel.name}")


def sign(registry: Registry, directory: Path, options: Sequence[str]) -> None:
    """Sign the digests and the checksums that `publish` has written, and attach the SBOMs. Only cosign is run."""
    cosign = find_program(COSIGN)
    digests = json.loads((directory / DIGESTS_FILE).read_text())
    for name in (*IMAGES.values(), WHEEL_REPOSITORY, CHART_REPOSITORY):
        if name == IMAGES["trainer"] and name not in digests:
            continue
        reference = f"{registry.prefix}/{name}@{digests[name]}"
        sboms = sorted(directory.glob(f"{name.replace('/', '-')}.*spdx.json"))
        if not sboms:
            raise Failure(f"{directory} has no SBOM for {name}. Run the step publish with SIGN set.")
        print_message(f"Signing {reference}")
        run(cosign, "sign", *options, reference)
        for sbom in sboms:
            run(cosign, "attest", *options, "--type=spdxjson", f"--predicate={sbom}", reference)
    checksums = directory / "SHA256SUMS"
    run(cosign, "sign-blob", *options, f"--bundle={checksums}.sigstore.json", checksums)


def release(registry: Registry, steps: Sequence[str] = STEPS) -> None:
    """Check all settings and programs, and then run the given steps of a release."""
    version = read_version()
    images = select_images(read_architectures())
    check_tag(os.environ.get("RELEASE_TAG", ""), version)
    key = os.environ.get("SIGN")
    signing_options = select_signing_options(key, registry) if key else None
    if signing_options is None and list(steps) == ["sign"]:
        raise Failure("SIGN is not set. Set it to `keyless` or to a key file from `cosign generate-key-pair`.")
    programs = {"images": [], "publish": [binaries.HELM, ORAS], "sign": []}
    if key:
        programs["publish"].append(SYFT)
        programs["sign"].append(COSIGN)
    require_programs([package for step in steps for package in programs[step]])
    if "images" in steps:
        push_images(registry, version, images)
    if "publish" in steps:
        publish(registry, version, images, with_sboms=signing_options is not None)
    if "sign" in steps and signing_options is not None:
        sign(registry, DIST / version, signing_options)


def main() -> None:
    parser = argparse.ArgumentParser(description="Build, push and sign a release. See docs/design/releasing.md.")
    parser.add_argument("step", nargs="?", choices=STEPS, help="run only this step")
    step = parser.parse_args().step
    try:
        release(Registry.from_environment(), [step] if step else STEPS)
    except Failure as error:
        report(error)
        sys.exit(1)


if __name__ == "__main__":
    main()
