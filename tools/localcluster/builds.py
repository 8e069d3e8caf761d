"""Build Dockerfiles with BuildKit directly into the first node's image store."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tools.localcluster import background, conda_forge, registries
from tools.localcluster.images import copy, ctr, ensure_base, exists
from tools.localcluster.layout import HERE, Layout
from tools.localcluster.output import Failure, print_message, progress, run_logged

ROOT = HERE.parent.parent
# This limit applies to layers that no image uses. Layers in use are always kept, so rebuilds take seconds.
# One version of the PyTorch layer takes 6 GB.
CACHE_MEGABYTES = 8_000
NO_CUDA_OPS = {"CUDA_OPS": "0"}
"""The images of the demo and the tests run on CPUs, and the CUDA ops would take minutes to compile."""


@dataclass(frozen=True)
class Image:
    """The name and Dockerfile of one of the project's images."""

    name: str
    dockerfile: str  # The path is relative to the repository root, which is the build context.
    target: str = ""  # The default is the last stage.
    local_arguments: Mapping[str, str] = field(default_factory=dict)  # A release does not use these build arguments.


# The demo and the tests install the chart with these image names. The kubelet would try to pull the tag `latest`.
IMAGES = {
    "operator": Image("ciuic/deepseekjob-operator:0.1.0", "operator/Dockerfile"),
    "agent": Image("ciuic/deepseekjob-agent:0.1.0", "agent/Dockerfile"),
    "trainer": Image("ciuic/deepseek-train:dev", "trainer_image/Dockerfile", local_arguments=NO_CUDA_OPS),
    "cpu-trainer": Image(
        "ciuic/deepseek-train:cpu", "trainer_image/Dockerfile", local_arguments=NO_CUDA_OPS | {"CUDA": "none"}
    ),
    # This stands in for a user's image in tests. It shares the trainer's library layers but has no project code.
    "stock": Image(
        "ciuic/stock-pytorch:test", "trainer_image/Dockerfile", target="dependencies", local_arguments=NO_CUDA_OPS
    ),
}


def list_chart_values(trainer: str = "trainer") -> list[str]:
    """Return the chart values that select the images of the local cluster, as NAME=VALUE."""
    return [f"image.repository={IMAGES['operator'].name.partition(':')[0]}", f"trainerImage={IMAGES[trainer].name}"]


def qualify_name(name: str) -> str:
    """Return the fully qualified image reference that the kubelet uses, with the default registry and tag."""
    first, _, rest = name.partition("/")
    if not rest:
        name = f"docker.io/library/{name}"
    elif not ("." in first or ":" in first or first == "localhost"):
        name = f"docker.io/{name}"
    return name if ":" in name.rsplit("/", 1)[-1] else f"{name}:latest"


def build(
    layout: Layout,
    name: str,
    dockerfile: Path,
    context: Path,
    arguments: dict[str, str],
    target: str = "",
    *,
    push: bool = False,
) -> None:
    """Build a Dockerfile and unpack the image into the first node's store, or with `push`, upload it to its
    registry."""
    for path in (dockerfile, context):
        if not path.exists():
            raise Failure(f"{path} does not exist. Pass a Dockerfile with --file and a directory with --context.")
    arguments = {"BASE": ensure_base(layout)} | arguments
    log = layout.log / f"build-{name.replace('/', '_').replace(':', '_')}.log"
    export = "push=true,store=false" if push else "unpack=true"
    with registries.prepare_build_options(layout) as registry_options:
        command = [
            str(layout.bin / "buildctl"), "--addr", f"unix://{layout.buildkit_socket}", "build",
            "--progress=plain", "--frontend=dockerfile.v0",
            "--local", f"context={context}", "--local", f"dockerfile={dockerfile.parent}",
            "--opt", f"filename={dockerfile.name}", "--opt", "image-resolve-mode=local", "--opt", f"target={target}",
            *(part for key, value in arguments.items() for part in ("--opt", f"build-arg:{key}={value}")),
            *registry_options,
            "--output", f"type=image,name={qualify_name(name)},{export},compression=zstd,compression-level=1",
        ]  # fmt: skip
        with progress(f"Building image {name}") as step:
            status = run_logged(command, log, step)
            if status != 0:
                raise Failure(f"Cannot build {name} from {dockerfile}. Fix the error in the log and try again.", log)
    print_message(f"{qualify_name(name)} {'was pushed' if push else 'is in the image store of the node'}")


def build_project_image(layout: Layout, short_name: str, arguments: dict[str, str]) -> None:
    """Build one of `IMAGES` from the repository, then prune its previous versions."""
    image = IMAGES[short_name]
    if channel := os.environ.get(conda_forge.CHANNEL_VARIABLE):
        arguments = {"CONDA_CHANNEL": channel} | arguments
    build(layout, image.name, ROOT / image.dockerfile, ROOT, {**image.local_arguments, **arguments}, image.target)
    dangling = find_dangling_images(ctr(layout, "images", "ls"))
    if dangling:
        ctr(layout, "images", "rm", *dangling)
    buildctl(layout, "prune", "--keep-storage", str(CACHE_MEGABYTES))


def build_project_images(layout: Layout, trainer: str) -> None:
    """Build one of the trainer images, and the small images meanwhile."""
    ensure_base(layout)

    def build_small_images() -> None:
        for image in (IMAGES["operator"], IMAGES["agent"]):
            build(layout, image.name, ROOT / image.dockerfile, ROOT, {})

    with background.prefetch(build_small_images):
        build_project_image(layout, trainer, {})
    if trainer == "trainer":
        build_project_image(layout, "stock", {})
    build_project_image(layout, "operator", {})
    build_project_image(layout, "agent", {})


def distribute_agent_image(layout: Layout) -> None:
    """Copy the agent image, if it has been built, to all other nodes. Every training pod needs it."""
    name = qualify_name(IMAGES["agent"].name)
    if exists(layout, name):
        for node in layout.nodes()[1:]:
            copy(layout, name, node)


def find_dangling_images(listing: str) -> list[str]:
    """Return the image IDs in the output of `ctr images ls` that no tag refers to."""
    digests = {fields[0]: fields[2] for line in listing.splitlines()[1:] if len(fields := line.split()) > 2}
    named = {digest for name, digest in digests.items() if not name.startswith("sha256:")}
    return [name for name, digest in digests.items() if name.startswith("sha256:") and digest not in named]


def buildctl(layout: Layout, *arguments: str) -> None:
    """Run `buildctl` against the cluster's BuildKit daemon."""
    command = [str(layout.bin / "buildctl"), "--addr", f"unix://{layout.buildkit_socket}", *arguments]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(
            f"`buildctl {' '.join(arguments)}` failed: {result.stderr.strip()}. Run `start buildkitd` and try again."
        )
