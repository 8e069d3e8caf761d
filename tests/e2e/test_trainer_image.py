"""Test that the built-in trainer runs the code of the job's image, and that scripts find DeepSpeed's ops in ours."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ciuic.ipc import TRAINER_FORMAT
from tests.e2e.conftest import Apply
from tests.support import ROOT, WORKLOADS
from tests.support.cluster.jobs import script, tiny
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout

pytestmark = pytest.mark.suite("pods")

EDITED_IMAGE = "ciuic/deepseek-train:edited"
BuildEdited = Callable[[str, str, str], str]


@pytest.fixture
def build_edited(tmp_path: Path) -> Iterator[BuildEdited]:
    """Return a function that replaces a text in a copy of the source, and builds only the trainer image from it."""
    layout = Layout.from_environment()
    trainer = builds.IMAGES["trainer"]

    def build(path: str, old: str, new: str) -> str:
        for directory in ("api", "rank", "requirements", "store", "trainer_image"):
            shutil.copytree(ROOT / directory, tmp_path / directory)
        source = (tmp_path / path).read_text()
        assert old in source
        (tmp_path / path).write_text(source.replace(old, new))
        builds.build(layout, EDITED_IMAGE, tmp_path / trainer.dockerfile, tmp_path, dict(trainer.local_arguments))
        return EDITED_IMAGE

    yield build
    images.ctr(layout, "images", "rm", builds.qualify_name(EDITED_IMAGE))


def test_edit_of_the_trainer_runs_after_only_its_image_is_rebuilt(
    apply: Apply, build_edited: BuildEdited, run_name: str
) -> None:
    line = "        self._warm_up()\n"
    image = build_edited("trainer_image/ciuic_trainer/trainer.py", line, f"{line}        print('my own line')\n")
    variables = [{"name": "PYTHONPATH", "value": "/elsewhere"}]
    job = apply(tiny("edited", run_name, steps=2, nodes=1, image=image, env=variables))
    job.wait_state("Complete")
    assert "my own line" in job.log()


def test_image_of_another_format_or_without_the_trainer_is_refused(
    apply: Apply, build_edited: BuildEdited, run_name: str
) -> None:
    line = f"TRAINER_FORMAT = {TRAINER_FORMAT}"
    causes = {
        build_edited("rank/ciuic/ipc/__init__.py", line, "TRAINER_FORMAT = 999"): "has format 999",
        builds.IMAGES["stock"].name: "cannot import it",
    }
    for index, (image, cause) in enumerate(causes.items()):
        job = apply(
            tiny(f"refused-{index}", f"{run_name}-{index}", nodes=1, image=image, preflight={"mode": "Disabled"})
        )
        status = job.wait_reason("PreflightFailed")
        assert cause in status["message"] and "spec.image" in str(status), status


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("short_name", ["trainer", "cpu-trainer"])
def test_deepspeed_script_compiles_no_op(apply: Apply, short_name: str) -> None:
    image = builds.IMAGES[short_name].name
    if short_name == "cpu-trainer":  # The suite has built the other one.
        builds.build_project_image(Layout.from_environment(), short_name, {})
    job = apply(script("ops", (WORKLOADS / "usual_deepspeed.py").read_text(), nodes=1, image=image))
    job.wait_state("Complete")
    # The first step of AdamW moves each of the four weights from 1 to 0.5.
    assert "FusedAdam gives 2.0" in job.log() and "DeepSpeedCPUAdam gives 2.0" in job.log()
