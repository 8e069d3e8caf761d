"""Start the unchanged source distributions of public projects with one `run` each, kill a rank, and check the resume.

The pods use the default image and a local index. It has only the packages that the image lacks, and no PyTorch.
"""

import json
import shlex
import subprocess
import sys
import tarfile
import tomllib
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks.compatibility import inputs
from benchmarks.compatibility.frameworks import litgpt, timm
from ciuic_api.requirements import normalize_name
from ciuic_api.status.resume import CONTINUED
from tests.e2e.conftest import Operator
from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob
from tests.support.kube_objects import job_class
from tests.support.projects import serve_index
from tools.python_environment import run_uv

pytestmark = pytest.mark.suite("projects")

IMAGE_LOCK = ROOT / "requirements/trainer.txt"
PIP_DOWNLOAD = (sys.executable, "-m", "pip", "download", "--quiet")
TRAINER = "max_steps=100000 save_steps=20 per_device_train_batch_size=2 report_to=none use_cpu=true bf16=false"


def prepare_trl(root: Path) -> str:
    inputs.write_inputs(root)
    options = f"model_name_or_path=model dataset_name=dataset use_peft=true output_dir=out {TRAINER}"
    return "--nodes 2 -- uv run --extra peft trl sft " + " ".join(f"--{option}" for option in options.split())


def prepare_llamafactory(root: Path) -> str:
    inputs.write_model(root / "model")
    settings = f"stage=sft do_train=true finetuning_type=lora template=qwen dataset=identity output_dir=out {TRAINER}"
    (root / "tiny.yaml").write_text(settings.replace(" ", "\n").replace("=", ": "))
    return "-- llamafactory-cli train tiny.yaml model_name_or_path=model"


def prepare_litgpt(root: Path) -> str:
    inputs.write_tokenizer(root / "tiny", tokenizer_class="Qwen2Tokenizer")
    records = [{"instruction": f"{number} + 1?", "output": str(number + 1)} for number in range(200)]
    (root / "sums.json").write_text(json.dumps(records))
    (root / "write_model.py").write_text(litgpt.WRITE_MODEL)
    (root / "train.sh").write_text(
        "set -e\nuv run write_model.py tiny\nuv run litgpt finetune_full tiny --precision=32-true --out_dir=out"
        " --resume=auto --data=JSON --data.json_path=sums.json --data.num_workers=0 --train.epochs=1000"
        " --train.save_interval=1000 --train.global_batch_size=2 --train.micro_batch_size=2 --eval.interval=100000\n"
    )
    return "--checkpoint-directory out -- sh train.sh"


def prepare_timme(root: Path) -> str:
    timm.write_images(root / "images/train", 40)
    timm.write_images(root / "images/validation", 4)
    (root / "tiny.yaml").write_text(timm.CONFIG)
    return (
        f"--checkpoint-directory out --checkpoint-pattern {timm.PATTERN}"
        " -- python -m timme.apps.train_cls --config=tiny.yaml --data.path=images"
        " --device.device=cpu --loader.batch_size=2 --loader.workers=1 --scheduler.epochs=1000 --misc.output=out"
        " --model.resume=$(CIUIC_RESUME_FROM)"
    )


PROJECTS: dict[str, Callable[[Path], str]] = {
    "trl==1.20.0": prepare_trl,  # It has a flat layout and an extra, and the image has another copy of it.
    # It has src/ and hatchling, and needs older packages than the image's.
    "llamafactory==0.9.5": prepare_llamafactory,
    "litgpt==0.5.13": prepare_litgpt,  # It has a flat layout, and runs with `uv run` in a shell script.
    "timme==0.0.5": prepare_timme,  # It has src/ and pdm-backend, and needs the torchvision that fits the image.
}
"""Each function adds tiny inputs to the project, and returns the arguments of `run`."""


@dataclass
class Namespace:
    """A namespace whose class has a store and a local index."""

    name: str
    index_dir: Path
    deepseek: Command
    kubectl: Command

    def publish(self, pins: Sequence[str]) -> None:
        """Add the versions that the image does not have to the index."""
        in_image = set(IMAGE_LOCK.read_text().split())
        if missing := [pin for pin in pins if pin not in in_image]:
            subprocess.run([*PIP_DOWNLOAD, "--no-deps", f"--dest={self.index_dir}", *missing], check=True)
        for file in [*self.index_dir.glob("*.whl"), *self.index_dir.glob("*.tar.gz")]:
            directory = self.index_dir / normalize_name(file.name.partition("-")[0])
            directory.mkdir(exist_ok=True)
            file.rename(directory / file.name)

    def publish_dependencies(self, root: Path) -> None:
        build_requirements = tomllib.loads((root / "pyproject.toml").read_text())["build-system"]["requires"]
        wanted = self.index_dir / "wanted.txt"
        resolved = self.index_dir / "resolved.txt"
        torch = next(word for word in IMAGE_LOCK.read_text().split() if word.startswith("torch=="))
        wanted.write_text(torch)
        resolved.write_text(IMAGE_LOCK.read_text())  # uv prefers the versions that its output already has.
        sources = (str(root / "pyproject.toml"), str(wanted), "--python-version=3.11", "--no-annotate", "--no-header")
        run_uv("resolve the project", "pip", "compile", *sources, f"--output-file={resolved}")
        # A build does not see the image's packages, so it needs all of its own.
        subprocess.run([*PIP_DOWNLOAD, f"--dest={self.index_dir}", *build_requirements, "editables"], check=True)
        self.publish(resolved.read_text().split())

    def train_and_resume(self, arguments: str) -> None:
        options = ("--detach", "--gpus", "0", "--name", "public", *shlex.split(arguments))
        print(self.deepseek("-n", self.name, "run", *options).stderr)
        job = TrainingJob(self.kubectl, self.name, "public", {})
        job.wait_committed(1)
        job.reach(0, signal="SIGKILL")  # This kills only the worker, and not its launcher.
        status = job.wait(
            "it has resumed", lambda status: status.get("resume", {}).get("outcome", "Pending") != "Pending"
        )
        print(status["resume"])
        assert status["attempt"] == 2 and status["resume"]["outcome"] in CONTINUED, job.describe()


@pytest.fixture
def space(
    operator: Operator, deepseek: Command, kubectl: Command, namespace: str, tmp_path: Path
) -> Iterator[Namespace]:
    host = str(urllib.parse.urlsplit(jobs.S3_ENDPOINT).hostname)
    index_dir = tmp_path / "index"
    index_dir.mkdir()
    with serve_index(index_dir, host) as url:
        kubectl("apply", "-n", namespace, "-f", "-", stdin=jobs.SECRET)
        index = {"url": url, "trustedHosts": [host]}
        kubectl("apply", "-f", "-", stdin=job_class(namespace, checkpoint=jobs.STORE, packageIndex=index))
        yield Namespace(namespace, index_dir, deepseek, kubectl)


@pytest.mark.parametrize("release", PROJECTS)
def test_project_trains_and_resumes(
    release: str, space: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = release.partition("==")[0]
    subprocess.run([*PIP_DOWNLOAD, "--no-deps", f"--no-binary={name}", f"--dest={tmp_path}", release], check=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path, filter="data")
    root = tmp_path / release.replace("==", "-")
    space.publish_dependencies(root)
    monkeypatch.chdir(root)
    space.train_and_resume(PROJECTS[release](root))
