"""The GitHub workflows run only pinned actions, test before they release, and keep the signing identity away from
builds."""

import re
from typing import Any

import yaml

from tests.suites import ALL
from tests.support import ROOT
from tools.release import ARCHITECTURES

WORKFLOWS = {path.stem: yaml.safe_load(path.read_text()) for path in (ROOT / ".github/workflows").iterdir()}
JOBS: dict[str, dict[str, Any]] = WORKFLOWS["release"]["jobs"]


def list_earlier_jobs(name: str) -> list[str]:
    job = JOBS[name]
    assert "if" not in job and "continue-on-error" not in job, f"{name} could run or pass after a failure"
    return [job["needs"], *list_earlier_jobs(job["needs"])] if "needs" in job else []


def test_actions_are_pinned_by_commit() -> None:
    for job in (job for workflow in WORKFLOWS.values() for job in workflow["jobs"].values()):
        for item in (job, *job.get("steps", ())):
            assert "uses" not in item or re.fullmatch(r"\./\.github/\S+|[\w/-]+@[0-9a-f]{40}", item["uses"])


def test_all_suites_run_each_night() -> None:
    assert tuple(WORKFLOWS["nightly"]["jobs"]["suite"]["strategy"]["matrix"]["suite"]) == ALL


def test_publishing_depends_only_on_make_test_and_kind() -> None:
    assert list_earlier_jobs("images") == ["kind", "test"] and {"run": "make test docs"} in JOBS["test"]["steps"]
    assert JOBS["kind"]["uses"] == "./.github/workflows/kind.yaml" and WORKFLOWS["release"]["permissions"] == {}
    for name, job in JOBS.items():
        assert "write" not in job["permissions"].values() or "kind" in list_earlier_jobs(name)


def test_jobs_with_the_signing_identity_build_nothing() -> None:
    allowed = r'echo "\$TOKEN" \| docker login [\w ."$-]+|REGISTRY=\S+ python3 -m tools\.release sign'
    allowed += r"|mkdir dist && cp \S+ dist/"
    holders = [name for name, job in JOBS.items() if job["permissions"].get("id-token") == "write"]
    assert holders == ["sign", "pypi", "docs"]
    for step in (step for name in holders for step in JOBS[name]["steps"]):
        assert re.fullmatch(allowed, step["run"]) if "run" in step else step["uses"].startswith(("actions/", "pypa/"))


def test_release_has_every_architecture() -> None:
    built = [entry["architecture"] for entry in JOBS["images"]["strategy"]["matrix"]["include"]]
    (joined,) = (
        step["env"]["ARCHITECTURES"] for step in JOBS["publish"]["steps"] if "ARCHITECTURES" in step.get("env", {})
    )
    assert built == joined.split() == list(ARCHITECTURES.values())
