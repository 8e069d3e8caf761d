"""Builds the trainer image as a release does, for each CUDA version, and runs it on CPUs and on simulated GPUs."""

import json
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT, simulated_gpus
from tests.support.simulated_gpus.frameworks import SCRIPTS
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout

pytestmark = pytest.mark.suite("host")
OPTIMIZERS = ("python", "/scripts/deepspeed_optimizers.py")
CPU_ADAM_RESULT = json.dumps({"CPUAdam": [0.5, 1.5, 0.5, 1.0]})


@contextmanager
def build_image(tag: str, arguments: dict[str, str]) -> Iterator[str]:
    """Build the trainer image, yield its name, and remove it."""
    layout = Layout.from_environment()
    name = f"ciuic/deepseek-train:{tag}"
    builds.build(layout, name, ROOT / builds.IMAGES["trainer"].dockerfile, ROOT, arguments)
    try:
        yield name
    finally:
        images.ctr(layout, "images", "rm", builds.qualify_name(name))


@pytest.fixture(scope="module", params=["13", "12"])
def image(request: pytest.FixtureRequest) -> Iterator[str]:
    # One architecture keeps the build short.
    with build_image(f"test-cuda{request.param}", {"CUDA": request.param, "TORCH_CUDA_ARCH_LIST": "9.0"}) as name:
        yield name


def run_in_image(image: str, directory: Path, *command: str, has_gpu: bool) -> subprocess.CompletedProcess[str]:
    """Run a command as the image's user, with `directory` mounted at /work."""
    directory.chmod(0o777)
    variables = {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    mounts = {directory: "/work", SCRIPTS: "/scripts"}
    if has_gpu:
        variables = simulated_gpus.build_variables(directory, count=1) | {
            "LD_PRELOAD": "/simulator/libsimgpu.so",
            "LD_LIBRARY_PATH": "/simulator",
            "PYTHONPATH": "/site",
            "SIMGPU_DIR": "/work",
        }
        mounts |= {simulated_gpus.build_library().parent: "/simulator", simulated_gpus.SITE_DIR: "/site"}
    options = [f"--env={name}={value}" for name, value in variables.items()]
    options += [f"--mount=type=bind,src={source},dst={target},options=rbind" for source, target in mounts.items()]
    arguments = [
        "run",
        "--rm",
        "--cgroup=",
        "--net-host",
        *options,
        builds.qualify_name(image),
        uuid.uuid4().hex,
        *command,
    ]
    command_line = [*images.build_ctr_command(Layout.from_environment()), *arguments]
    return subprocess.run(command_line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize("has_gpu", [False, True], ids=["cpu", "gpu"])
def test_deepspeed_optimizers_need_no_compiler(image: str, tmp_path: Path, has_gpu: bool) -> None:
    result = run_in_image(image, tmp_path, *OPTIMIZERS, has_gpu=has_gpu)
    assert result.returncode == 0, result.stdout
    assert CPU_ADAM_RESULT in result.stdout
    assert ("FusedAdam is loaded" in result.stdout) == has_gpu
    assert ("launched but not computed" in result.stdout) == (has_gpu and "cuda13" in image)


def test_an_image_without_cuda_ops_says_what_to_do(tmp_path: Path) -> None:
    result = run_in_image(builds.IMAGES["trainer"].name, tmp_path, *OPTIMIZERS, has_gpu=True)
    assert CPU_ADAM_RESULT in result.stdout
    assert result.returncode != 0 and "built with CUDA_OPS=0" in result.stdout


def test_the_trainer_completes_its_steps(image: str, tmp_path: Path) -> None:
    (tmp_path / "training.json").write_text(json.dumps({"steps": 3, "trackers": ["JsonStdout"]}))
    command = ("torchrun", "--standalone", "--local-addr=127.0.0.1", "-m", "ciuic_trainer", "/work/training.json")
    result = run_in_image(image, tmp_path, *command, has_gpu=False)
    assert result.returncode == 0, result.stdout
    assert '"step": 3' in result.stdout
