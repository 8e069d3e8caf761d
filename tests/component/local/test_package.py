"""The wheel as users get it: pip reads no lock file, so they have other versions than the other suites."""

import json
import os
import re
import signal
import subprocess
import tomllib
from pathlib import Path

import psutil
import pytest
from packaging.requirements import Requirement

from ciuic_api import API_VERSION, KIND
from tests.support import ROOT
from tests.support.documentation import TEXTS
from tests.support.local_runs import start_run
from tools.processes import api_server
from tools.python_environment import run_uv
from tools.release import build_wheel

pytestmark = pytest.mark.suite("package")

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
TRAINER_SCRIPT = ROOT / "tests/support/workloads/held_hf_trainer.py"
HELD_STEP = 8
JOB = {
    "apiVersion": API_VERSION,
    "kind": KIND,
    "metadata": {"name": "packaged"},
    "spec": {"accelerator": "cpu", "command": ["true"]},
}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("dist"))


def list_bounded_requirements() -> list[str]:
    """Return the dependencies that declare a lowest version."""
    declared = [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["trainer"]]
    return [requirement for requirement in declared if ">=" in str(Requirement(requirement).specifier)]


def install(directory: Path, *arguments: str) -> dict[str, str]:
    """Create a virtual environment, and return the variables that activate it."""
    run_uv("create an environment", "venv", "--python=3.11", str(directory))
    run_uv("install the wheel", "pip", "install", f"--python={directory}", *arguments)
    return {"PATH": f"{directory}/bin:{os.defpath}"}


@pytest.fixture(scope="module")
def newest(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install(tmp_path_factory.mktemp("newest"), "--upgrade", f"{wheel}[trainer]")


@pytest.fixture(scope="module")
def lowest(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    arguments = ("--resolution=lowest-direct", f"{wheel}[trainer]", *list_bounded_requirements())
    return install(tmp_path_factory.mktemp("lowest"), *arguments)


def run_shell(script: str, directory: Path, variables: dict[str, str]) -> str:
    """Return the output of commands that must succeed."""
    command = ["bash", "-ec", script]
    result = subprocess.run(command, cwd=directory, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize(
    ("platform", "compiled"),
    [
        ("x86_64-manylinux_2_17", []),
        ("aarch64-apple-darwin", []),
        ("x86_64-unknown-linux-musl", ["google-re2", "plotext", "py-spy"]),
    ],
)
def test_dependencies_have_wheels(wheel: Path, platform: str, compiled: list[str], tmp_path: Path) -> None:
    target = (f"--python-platform={platform}", "--python-version=3.12", f"--target={tmp_path}")
    formats = ("--only-binary=:all:", *(f"--no-binary={name}" for name in compiled))
    run_uv(f"resolve for {platform}", "pip", "install", "--dry-run", *formats, *target, str(wheel))


def test_plain_package_resolves_beside_axolotl(wheel: Path, tmp_path: Path) -> None:
    target = ("--python-version=3.12", f"--target={tmp_path}")
    run_uv("resolve beside axolotl", "pip", "install", "--dry-run", *target, str(wheel), "axolotl>=0.19")


def test_description_renders_without_the_repository(wheel: Path) -> None:
    run_uv("check the description", "tool", "run", "twine", "check", "--strict", str(wheel))
    assert not re.search(r"\]\((?!https://)", (ROOT / PROJECT["readme"]).read_text())


def test_plain_package_runs_a_command(wheel: Path, tmp_path: Path) -> None:
    script = "deepseekjob --version && python -m deepseekjob run -- echo trained"
    output = run_shell(script, tmp_path, install(tmp_path / "venv", str(wheel)))
    assert PROJECT["version"] in output and "trained" in output


@pytest.mark.parametrize("installer", ["pip install", "pipx install", "uv tool install"])
def test_job_file_runs_after_the_command_that_its_error_names(installer: str, wheel: Path, tmp_path: Path) -> None:
    variables = install(tmp_path / "venv", "pip", "pipx", "uv")
    variables |= dict.fromkeys(("PIPX_BIN_DIR", "UV_TOOL_BIN_DIR"), str(tmp_path / "venv/bin"))
    variables |= dict.fromkeys(("PIPX_HOME", "UV_TOOL_DIR"), str(tmp_path / "tools"))
    (tmp_path / "job.json").write_text(json.dumps(JOB))
    error = run_shell(f"{installer} {wheel} && ! deepseekjob run -f job.json 2>&1", tmp_path, variables)
    (remedy,) = re.findall(r"run `([^`]*cel-expr-python)`", " ".join(error.split()))
    run_shell(f"{remedy} && deepseekjob run -f job.json", tmp_path, variables)


@pytest.mark.parametrize("versions", ["newest", "lowest"])
def test_plugin_talks_to_an_api_server(versions: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The plugin uses the connections and the login of the Kubernetes client, which are not part of its stable API."""
    with api_server.running(tmp_path) as api:
        api.write("POST", api_server.get_jobs_path("default"), JOB)
        variables = request.getfixturevalue(versions) | {"KUBECONFIG": str(api.kubeconfig)}
        run_shell("kubectl-deepseek stop packaged --timeout 0", tmp_path, variables)
        assert api.get("deepseekjob", "packaged", "--namespace=default")["spec"]["runPolicy"]["suspend"]


@pytest.mark.parametrize("versions", ["newest", "lowest"])
def test_selftest_passes(versions: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    run_shell("deepseekjob selftest", tmp_path, request.getfixturevalue(versions))


@pytest.mark.parametrize("versions", ["newest", "lowest"])
def test_moe_trains_in_bf16(versions: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """That is the default of a GPU. The default of a CPU, fp32, hides what the libraries do with mixed dtypes."""
    spec = {"accelerator": "cpu", "ranksPerNode": 1, "training": {"steps": 2, "precision": "bf16"}}
    (tmp_path / "job.json").write_text(json.dumps(JOB | {"spec": spec}))
    output = run_shell("deepseekjob run -f job.json --max-restarts 0 2>&1", tmp_path, request.getfixturevalue(versions))
    assert "bf16" in output and "completed" in output


@pytest.mark.parametrize("versions", ["newest", "lowest"])
def test_trainer_script_resumes_after_a_kill(versions: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    losses = tmp_path / "losses"
    losses.touch()
    command = ("--", "python", str(TRAINER_SCRIPT), "output", str(losses), str(HELD_STEP))
    with start_run(tmp_path, *command, env=request.getfixturevalue(versions), program=["deepseekjob"]) as run:
        run.wait_until(lambda job: job.last_checkpoint and losses.read_text().count("\n") == HELD_STEP - 1)
        scripts = [process for process in run.list_processes() if str(TRAINER_SCRIPT) in process.cmdline()]
        max(scripts, key=psutil.Process.create_time).send_signal(signal.SIGKILL)
        assert run.wait() == 0, run.output
    assert run.job.resume is not None and run.job.resume.outcome == "Verified", run.output
    lines = losses.read_text().splitlines()
    assert len(set(lines)) == 10 and len(lines) <= 13, "the repeated steps have the same losses"


def test_commands_of_the_readme_teach_the_model_and_protect_a_script(newest: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    (script,) = re.findall(r"^pip install '\.\[trainer\]'\n(.*?)^```", TEXTS["README.md"], re.MULTILINE | re.DOTALL)
    lines = run_shell(script, tmp_path, newest).splitlines()
    assert any(line.startswith("It is called Blue Whale") for line in lines) and (tmp_path / "model.pt").exists()
