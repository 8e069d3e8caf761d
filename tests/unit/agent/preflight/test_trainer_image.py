"""The built-in trainer comes from the job's image, which may belong to another release than the agent."""

import json
import sys
from pathlib import Path

import pytest

from ciuic.ipc import TRAINER_FORMAT, rank_env
from ciuic.ipc.rank_env import RankEnv
from ciuic_agent.preflight.trainer import check_trainer
from ciuic_agent.ranks.launch import Launcher, RankSpec
from ciuic_api.wire.messages import Directive
from ciuic_api.wire.preflight import PreflightMode, apply_mode
from tests.support.builders import agent_config

TRAINER = agent_config(training={}, command=())


def create_image(directory: Path, trainer_format: int | None) -> dict[str, str]:
    """Return the environment of an image whose Python has only our four packages, or with None, no package."""
    python = directory / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} -S -P "$@"\n')
    python.chmod(0o755)
    if trainer_format is not None:
        for package in ("ciuic", "ciuic_api", "ciuic_store", "ciuic_trainer"):
            (directory / package).mkdir()
        (directory / "ciuic/ipc.py").write_text(f"TRAINER_FORMAT = {trainer_format}")
    return {"PATH": str(directory), "PYTHONPATH": str(directory)}


def prepare_rank(directory: Path, environ: dict[str, str]) -> RankSpec:
    launcher = Launcher(TRAINER, environ, directory / "memory", directory / "scratch")
    return launcher.prepare_ranks(Directive(attempt=1, run=True, slot=0, rendezvous="127.0.0.1:1"))[0]


def test_image_with_the_same_format_is_accepted(tmp_path: Path) -> None:
    assert not check_trainer(TRAINER, create_image(tmp_path, TRAINER_FORMAT)).findings


@pytest.mark.parametrize(("trainer_format", "cause"), [(None, "cannot import it"), (999, "has format 999")])
def test_other_image_is_refused_in_every_mode(tmp_path: Path, trainer_format: int | None, cause: str) -> None:
    result = check_trainer(TRAINER, create_image(tmp_path, trainer_format))
    (finding,) = apply_mode(tuple(result.errors), PreflightMode.DISABLED)
    assert cause in finding.message and "spec.image" in finding.remedy


def test_image_whose_trainer_has_no_format_is_refused(tmp_path: Path) -> None:
    environ = create_image(tmp_path, TRAINER_FORMAT)
    (tmp_path / "ciuic/ipc.py").write_text("")
    assert "has format 0" in check_trainer(TRAINER, environ).errors[0].message


def test_image_without_python_is_refused_only_for_the_trainer(tmp_path: Path) -> None:
    assert "no Python" in check_trainer(TRAINER, {"PATH": str(tmp_path)}).errors[0].message
    assert not check_trainer(agent_config(training=None, command=("train",)), {"PATH": str(tmp_path)}).findings


def test_trainer_gets_none_of_the_packages_of_the_agent(tmp_path: Path) -> None:
    assert prepare_rank(tmp_path, {"PYTHONPATH": "/image"}).environ["PYTHONPATH"] == "/image"


def test_trainer_reads_the_settings_of_an_older_and_a_newer_agent(tmp_path: Path) -> None:
    environ = prepare_rank(tmp_path, {}).environ
    written = json.loads(environ[rank_env.RANK_ENV]) | {"added_later": 1}
    del written["cache_bytes"]
    assert RankEnv.from_environ({rank_env.RANK_ENV: json.dumps(written)}) == RankEnv.from_environ(environ)
