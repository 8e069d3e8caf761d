"""Test the creation of the project's virtual environments."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tools import python_environment
from tools.localcluster.output import Failure


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace uv, and return the list of lock files that it is asked to install."""
    lock_files = []

    def run_uv(_purpose: str, *arguments: str) -> None:
        if arguments[0] == "venv":
            Path(arguments[-1]).mkdir(exist_ok=True)
        if arguments[1] == "sync":
            lock_files.append(Path(arguments[-1]).name)
            if lock_files[-1] == "dev.txt":
                (tmp_path / ".venv/lib/python3/site-packages/torch").mkdir(parents=True, exist_ok=True)

    monkeypatch.setenv("DEEPSEEKJOB_CACHE", str(tmp_path))
    monkeypatch.setattr(python_environment, "DEVELOPMENT_ENVIRONMENT", tmp_path / ".venv")
    monkeypatch.setattr(python_environment, "run_uv", run_uv)
    return lock_files


def test_concurrent_calls_install_once(installed: list[str]) -> None:
    with ThreadPoolExecutor() as threads:
        assert len(set(threads.map(python_environment.ensure_environment, ["cli"] * 4))) == 1
    assert installed == ["cli.txt"]


def test_torch_is_installed_on_demand_and_then_kept(installed: list[str]) -> None:
    for needs_torch in (False, False, True, False):
        python_environment.ensure_development_environment(needs_torch=needs_torch)
    assert installed == ["check.txt", "dev.txt"]


def test_a_failed_installation_runs_again(installed: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(purpose: str, *_arguments: str) -> None:
        raise Failure(purpose)

    python_environment.ensure_development_environment(needs_torch=False)
    with monkeypatch.context() as patch, pytest.raises(Failure):
        patch.setattr(python_environment, "run_uv", fail)
        python_environment.ensure_development_environment(needs_torch=True)
    python_environment.ensure_development_environment(needs_torch=False)
    assert installed == ["check.txt", "check.txt"]


def test_micromamba_reads_the_settings_of_the_home_but_cannot_write_there(tmp_path: Path) -> None:
    home = tmp_path / "home"
    settings = (".condarc", ".netrc", ".config/conda/condarc", ".conda/condarc", ".mamba/auth/authentication.json")
    written = (".conda/environments.txt", ".mamba/pkgs/urls.txt")
    for name in (*settings, *written):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()
    python_environment.link_home_settings(home, tmp_path / "copy")
    assert tuple(name for name in (*settings, *written) if (tmp_path / "copy" / name).exists()) == settings
