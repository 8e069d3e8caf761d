"""Tests of `exec`, `stop` and `delete` against a fake API server."""

import copy
import re
import shlex
from typing import Any

import pytest

from ciuic_api.spec.job_class import JobClass
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ClientError
from tests.unit.cli.fake_api import TINY, FakeApi, responses, run
from tests.unit.cli.recordings import update_status


def test_exec_passes_the_command_to_the_pod_of_the_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def call(arguments: list[str]) -> int:
        calls.append(shlex.join(arguments))
        return 3

    monkeypatch.setattr("subprocess.call", call)
    api = FakeApi(responses("running"))
    assert run(monkeypatch, api, "exec", "tiny", "--context=c", "-r", "1", "--", "ls", "-n", "a b").exit_code == 3
    assert calls == [
        "kubectl exec tiny-1-1 --namespace=x --container=trainer --stdin --context=c --"
        " /ciuic/bin/python -m ciuic_agent.ranks.shell 1 ls -n 'a b'"
    ]
    assert "its ranks are 0 to 1" in str(run(monkeypatch, api, "exec", "tiny", "-r", "2").exception)


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (
            {
                "state": "Suspended",
                "step": 1200,
                "lastCommitted": {"step": 1000, "attempt": 1, "tier": "Store", "at": "2020-01-01T00:00:00Z"},
            },
            "Stopped tiny at step 1,200. Its newest known checkpoint in the store is from step 1,000.\nTo continue:",
        ),
        ({"state": "Suspended", "lastCommitted": None}, "No checkpoint of it is known to be in the store."),
        ({"state": "Complete"}, "finished before it was stopped"),
    ],
)
def test_stop_waits_and_reports_what_was_saved(
    monkeypatch: pytest.MonkeyPatch, status: dict[str, Any], text: str
) -> None:
    api = FakeApi(responses("running") | {f"PATCH {TINY}": (200, {})})
    versions = [api.responses[f"GET {TINY}"][1]]
    for fields in ({}, {"state": "Suspending"}, status):
        versions.append(copy.deepcopy(versions[-1]))
        versions[-1]["spec"]["runPolicy"]["suspend"] = True
        update_status(versions[-1], **fields)
    monkeypatch.setattr(Cluster, "get_job", lambda *_: versions.pop(0))
    monkeypatch.setattr("deepseekjob.job.POLL_SECONDS", 0)
    result = run(monkeypatch, api, "stop", "tiny")
    assert result.exit_code == 0 and text in result.output and not versions


@pytest.mark.parametrize(
    ("checkpoint", "texts"),
    [
        ({"path": "s3://default/"}, ("stay in s3://default/x/tiny", "download tiny -n x\n", "still running")),
        (
            {"path": "s3://own", "secretName": "keys", "run": "a/b"},
            ("stay in s3://own/a/b", "download tiny -n x --run a/b --store s3://own --store-secret keys\n"),
        ),
        ({}, ("It had no store",)),
    ],
)
def test_delete_says_what_stays(
    monkeypatch: pytest.MonkeyPatch, checkpoint: dict[str, str], texts: tuple[str, ...]
) -> None:
    api = FakeApi(responses("running") | {f"DELETE {TINY}": (200, {})})
    job = api.responses[f"GET {TINY}"][1]
    job["metadata"]["namespace"] = "x"
    job["spec"]["checkpoint"] = checkpoint
    job["metadata"]["annotations"] = {}
    monkeypatch.setattr(Cluster, "find_class", lambda _: JobClass("c", {"checkpoint": {"path": "s3://default"}}))
    output = run(monkeypatch, api, "delete", "tiny").output
    assert api.requests[-1][:2] == ("DELETE", TINY)
    assert all(text in output for text in texts), output

    del api.responses[f"GET {TINY}"]
    monkeypatch.setattr("ciuic_cli.commands.delete.read_published", lambda *_: "cluster")
    opened = []

    def open_store(_cluster: Cluster, location: RunLocation) -> None:
        opened.append(location)
        raise ClientError("stop")

    for command in re.findall(r"kubectl deepseek (.*)", output):
        monkeypatch.setattr("deepseekjob.cluster.store._open_directly", open_store)
        run(monkeypatch, api, *command.split())
    assert len(opened) == (4 if checkpoint else 0)
    for location in opened:
        assert f"stay in {location.uri}\n" in output and location.secret_name == checkpoint.get("secretName")


@pytest.mark.parametrize(
    ("status", "is_suggested"),
    [
        ({"state": "Complete"}, True),
        ({"state": "Complete", "hasOutputs": False}, False),
        ({"state": "Pending", "attempt": 0}, False),
    ],
)
def test_delete_suggests_download_only_if_there_may_be_outputs(
    monkeypatch: pytest.MonkeyPatch, status: dict[str, Any], is_suggested: bool
) -> None:
    api = FakeApi(responses("running", **status) | {f"DELETE {TINY}": (200, {})})
    monkeypatch.setattr(RunLocation, "from_job", lambda _: RunLocation(namespace="x", path="s3://bucket", run="x/tiny"))
    output = run(monkeypatch, api, "delete", "tiny").output
    assert "deepseek logs" in output and ("deepseek download" in output) == is_suggested


@pytest.mark.parametrize("age", ["", "30", "99999999d"])  # An unset variable gives the empty text.
def test_invalid_age_purges_nothing(monkeypatch: pytest.MonkeyPatch, age: str) -> None:
    api = FakeApi({})
    result = run(monkeypatch, api, "delete", "--purge", "--yes", "--older-than", age)
    assert f"--older-than is '{age}'" in str(result.exception) and not api.requests


@pytest.mark.parametrize(("option", "suffix"), [("--new-run", r"-\d{8}-\d{6}"), ("--same-run", "")])
def test_choice_after_other_settings_names_the_run(monkeypatch: pytest.MonkeyPatch, option: str, suffix: str) -> None:
    api = FakeApi(responses("running"))
    runs = []
    update_status(api.responses[f"GET {TINY}"][1], state="Failed", reason="RunHasOtherSettings")
    monkeypatch.setattr("deepseekjob.cluster.kube.Cluster.set_run", lambda _cluster, _job, name: runs.append(name))
    assert run(monkeypatch, api, "restart", "tiny", option).exit_code == 0
    assert re.fullmatch(f"[^/]+/tiny{suffix}", runs[0])


@pytest.mark.parametrize(
    ("reason", "run_name", "step", "is_own"),
    [
        ("RunOwned", "x/tiny", 0, False),
        ("Queued", "shared", 0, False),
        ("Queued", "shared", 5, True),
        ("Queued", "x/tiny", 0, True),
    ],
)
def test_delete_claims_nothing_about_a_run_that_may_be_foreign(
    monkeypatch: pytest.MonkeyPatch, reason: str, run_name: str, step: int, is_own: bool
) -> None:
    api = FakeApi(responses("running", state="Pending", reason=reason, step=step, lastCommitted=None))
    api.responses[f"DELETE {TINY}"] = (200, {})
    location = RunLocation(namespace="x", path="s3://bucket", run=run_name)
    monkeypatch.setattr(RunLocation, "from_job", lambda _: location)
    output = run(monkeypatch, api, "delete", "tiny").output
    assert "Deleted job" in output and "No checkpoint" not in output and ("--purge" in output) == is_own
