"""Output and exit codes of the subcommands, tested against a fake API server."""

import copy
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import urllib3
from kubernetes import client, stream
from kubernetes.stream.ws_client import WSClient

from ciuic_cli import __main__ as main
from ciuic_cli.common.console import out
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import LEASE_PATH, OperatorMonitor
from deepseekjob.errors import ApiRejectedError, ApiUnreachableError, ClientError, NotFoundError
from tests.support import ROOT
from tests.support.fakes.sample_cluster import make_lease
from tests.support.kube_objects import job_class
from tests.unit.cli.fake_api import JOBS, PODS, SERVER_TIME, TINY, FakeApi, responses, run
from tests.unit.cli.recordings import load_recording


@pytest.mark.parametrize(
    ("command", "lease", "text"),
    [
        (
            "status tiny",
            (200, make_lease(SERVER_TIME - timedelta(seconds=16))),
            "not running (it was last seen at 2019-12-31 23:59:44 UTC)",
        ),
        ("status tiny -o json", (200, make_lease(SERVER_TIME, holder="")), "not running (it has shut down)"),
        ("list", (404, {}), "not running (it has never started"),
        ("status", (403, {"message": "forbidden"}), "cannot tell whether the operator is running"),
        ("doctor", (404, {}), "not running (it has never started"),
    ],
)
def test_stale_status_is_not_shown_as_live(
    monkeypatch: pytest.MonkeyPatch, command: str, lease: tuple[int, Any], text: str
) -> None:
    api = FakeApi(responses("running"))
    assert "stale" not in run(monkeypatch, api, *command.split()).output
    api.responses[f"GET {LEASE_PATH}"] = lease
    output = run(monkeypatch, api, *command.split()).output
    assert text in output and "stale" in output


def test_waiting_commands_report_each_change_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("deepseekjob.cluster.liveness.CHECK_INTERVAL_SECONDS", 0.0)
    api = FakeApi({})
    monitor = OperatorMonitor(Cluster(api, "x"))
    for holder in ("a", "", "", "b", "b"):
        api.responses[f"GET {LEASE_PATH}"] = (200, make_lease(SERVER_TIME, holder))
        monitor.report_change()
    stopped, started = capsys.readouterr().err.splitlines()
    assert "failures are not recovered" in stopped and "running again" in started


def test_login_page_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    data = run(monkeypatch, FakeApi({f"GET {TINY}": (200, b"<html>log in</html>")}), "status", "tiny")
    assert str(data.exception).startswith(
        "the server at https://api:6443 is not a Kubernetes API server or requires a login"
    )


def test_forbidden_exec_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        reason = (
            'Handshake status 403 Forbidden -+-+- {"audit-id": "x"} -+-+- {"message": "you cannot create pods/exec"}'
        )
        raise client.ApiException(reason=reason)

    monkeypatch.setattr(stream, "stream", refuse)
    with pytest.raises(ApiRejectedError) as refusal:
        Cluster(client.ApiClient(client.Configuration()), "x").execute("tiny-0-0", ("true",), 1.0)
    assert str(refusal.value) == "the API server refused to run a command in pod tiny-0-0: you cannot create pods/exec"


def test_status_shows_one_job_or_lists_all(monkeypatch: pytest.MonkeyPatch) -> None:
    single = run(monkeypatch, FakeApi(responses("complete")), "status", "tiny")
    assert single.exit_code == 0 and "120 of 120" in single.stdout
    listing = run(monkeypatch, FakeApi(responses("complete")), "status")
    assert listing.exit_code == 0 and listing.stdout.startswith("JOB ")


@pytest.mark.parametrize(("state", "code"), [("Complete", 0), ("Failed", 1)])
def test_watch_exits_when_the_job_finishes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], state: str, code: int
) -> None:
    """A failed poll does not end the watch."""
    api = FakeApi(responses("running"))
    polls = 0
    original = api.respond

    def call(method: str, path: str, parts: Any) -> Any:
        nonlocal polls
        if path == TINY:
            polls += 1
            api.responses |= responses("running", state=state) if polls == 3 else {}
            if polls == 2:
                raise urllib3.exceptions.ProtocolError("refused")
        return original(method, path, parts)

    api.respond = call  # type: ignore[method-assign]
    result = run(monkeypatch, api, "status", "tiny", "--watch")
    assert result.exit_code == code
    assert polls == 3
    assert "Running" in result.stdout and state in result.stdout


@pytest.mark.parametrize("is_terminal", [False, True])
def test_watch_prints_each_failure_and_restore_once(monkeypatch: pytest.MonkeyPatch, is_terminal: bool) -> None:
    """The first failure precedes the watch, the next two fall between two polls, and a poll sees the fourth."""
    failures = [
        {"attempt": number, "reason": "RankKilled", "cause": f"Cause {number}.", "at": "2026-11-30T12:00:00Z"}
        for number in range(1, 5)
    ]
    restored = [
        failure | {"restored": {"step": 10 * number, "attempt": 1}, "tier": "Memory"}
        for number, failure in enumerate(failures, 1)
    ]
    announced = {"state": "Restarting", "reason": "RankKilled", "message": "Cause 4. Restart 4 of 6."}
    polls = [
        responses("running", attempt=2, failureHistory=failures[:1]),
        responses("running", attempt=4, failureHistory=restored[:3]),
        responses("running", attempt=5, failureHistory=[*restored[:3], failures[3]], **announced),
        responses("running", attempt=5, failureHistory=restored, state="Complete"),
    ]
    api = FakeApi({})
    original = api.respond

    def call(method: str, path: str, parts: Any) -> Any:
        if path == TINY:
            api.responses |= polls.pop(0)
        return original(method, path, parts)

    api.respond = call  # type: ignore[method-assign]
    monkeypatch.setattr(type(out), "is_terminal", is_terminal)
    result = run(monkeypatch, api, "status", "tiny", "--watch")
    assert result.exit_code == 0
    assert re.findall(r"Restarting  RankKilled .*\(Cause (\d)\.", result.stdout) == ["1", "2", "3", "4"]
    events = re.findall(r"(?:\(Cause|Restarting  Restoring  attempt \d  \(Restored checkpoint) (\d+)", result.stdout)
    assert events == ["1", "10", "2", "20", "3", "30", "4", "40"]


@pytest.mark.parametrize(
    ("metadata", "status", "is_finished"),
    [
        ({}, {}, True),
        ({"generation": 2}, {}, False),
        ({"generation": 2}, {"observedGeneration": 2}, False),
        (
            {"generation": 2},
            {
                "observedGeneration": 2,
                "warnings": [{"reason": "SpecIgnored", "cause": "", "since": "", "findings": ["SpecNotApplied"]}],
            },
            True,
        ),
        ({"annotations": {"ciuic.io/restarted-at": "new"}}, {}, False),
        ({"annotations": {"ciuic.io/restarted-at": "old"}}, {}, True),
        (
            {"annotations": {"ciuic.io/restarted-at": "new"}},
            {"warnings": [{"reason": "SpecIgnored", "cause": "", "since": "", "findings": ["RetryNotRequested"]}]},
            False,
        ),
    ],
)
def test_failed_job_is_not_finished_while_its_retry_is_pending(
    metadata: dict[str, Any], status: dict[str, Any], is_finished: bool
) -> None:
    handled = {"revision": {"generation": 1}, "handledRestartRequest": "old"}
    job = {
        "metadata": {"namespace": "x", "name": "tiny", "generation": 1} | metadata,
        "spec": {},
        "status": {"state": "Failed", "observedGeneration": 1} | handled | status,
    }
    assert summarize_job(job, []).is_finished is is_finished


def test_logs_shows_rank_zero_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    log = b"[agent] slot 0 of 2\n[rank 0] step 1\n[rank 1] no\n[rank 0] end without a newline"
    api = FakeApi(responses("running") | {f"GET {PODS}/tiny-0-0/log": (200, log)})
    result = run(monkeypatch, api, "logs", "tiny")
    assert result.stdout == "[rank 0] step 1\n[rank 0] end without a newline\n"


def test_followed_log_ends_with_the_result_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = responses("running", state="Failed", reason="CrashLoop", message="ValueError: bad")
    api = FakeApi(failed | {f"GET {PODS}/tiny-0-0/log": (200, b"[agent] slot 0 of 2\n[rank 0] step 1\n")})
    result = run(monkeypatch, api, "logs", "tiny", "--follow")
    assert (result.exit_code, result.stdout) == (0, "[rank 0] step 1\n")
    assert "Job tiny is Failed (CrashLoop): ValueError: bad" in result.stderr


def test_suspend_and_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    api = FakeApi(responses("running") | {f"PATCH {TINY}": (200, {})})
    result = run(monkeypatch, api, "stop", "tiny", "--timeout=0")
    assert result.exit_code == 0 and result.stdout == "Job tiny will stop gracefully and release its nodes.\n"
    _, _, parts = api.requests[-1]
    assert parts["body"]["spec"] == {"runPolicy": {"suspend": True}}
    assert parts["body"]["metadata"]["uid"] == load_recording("running")["job"]["metadata"]["uid"]
    requests = len(api.requests)
    assert run(monkeypatch, api, "resume", "tiny").stdout == "Job tiny is not suspended.\n"
    assert [method for method, _, _ in api.requests[requests:]] == ["GET"]


def test_finished_job_cannot_be_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, FakeApi(responses("complete")), "stop", "tiny")
    assert result.exit_code == 1
    assert str(result.exception) == "tiny has finished (Complete); there is nothing to stop"


def test_restart_sets_the_annotation(monkeypatch: pytest.MonkeyPatch) -> None:
    api = FakeApi(responses("running") | {f"PATCH {TINY}": (200, {})})
    result = run(monkeypatch, api, "restart", "tiny")
    assert result.exit_code == 0 and result.stdout == "Restarting the ranks of tiny. They save their last step first.\n"
    _, _, parts = api.requests[-1]
    assert "spec" not in parts["body"]
    assert parts["body"]["metadata"]["uid"] == load_recording("running")["job"]["metadata"]["uid"]
    assert list(parts["body"]["metadata"]["annotations"]) == ["ciuic.io/restarted-at"]


@pytest.mark.parametrize(
    ("after", "exit_code", "text"),
    [
        ({"resume": {"attempt": 9, "outcome": "Verified", "cause": "It matches."}}, 0, "Verified: It matches."),
        ({"resume": {"attempt": 9, "outcome": "Failed", "cause": "At step 0.", "remedy": "Load it."}}, 1, "Load it."),
        ({"resume": {"attempt": 1, "outcome": "Verified"}}, 1, "has not resumed within 1 s"),
        ({"failureHistory": [{"attempt": 9, "reason": "RankFailed", "cause": "KeyError.", "at": ""}]}, 1, "KeyError"),
    ],
)
def test_rehearsal_reports_only_the_next_resume(
    monkeypatch: pytest.MonkeyPatch, after: dict[str, Any], exit_code: int, text: str
) -> None:
    monkeypatch.setattr("ciuic_cli.commands.lifecycle.SETTLE_SECONDS", 0)
    result = run(
        monkeypatch,
        FakeApi(responses("running", **after) | {f"PATCH {TINY}": (200, {})}),
        "restart",
        "tiny",
        "--rehearse",
        "--timeout=1",
    )
    assert result.exit_code == exit_code and text in f"{result.stdout}{result.exception}"


RELEASED = {"state": "Pending", "ranksStarted": False, "release": {"count": 1, "generation": 1, "retryTime": "soon"}}


@pytest.mark.parametrize("status", [{"state": "Failed"}, RELEASED])
def test_restart_retries_a_failed_or_released_job(monkeypatch: pytest.MonkeyPatch, status: dict[str, Any]) -> None:
    api = FakeApi(responses("running", **status) | {f"PATCH {TINY}": (200, {})})
    assert run(monkeypatch, api, "restart", "tiny").stdout.startswith("Retrying job tiny")
    assert list(api.requests[-1][2]["body"]["metadata"]["annotations"]) == ["ciuic.io/restarted-at"]


@pytest.mark.parametrize(
    ("status", "message"),
    [
        ({"state": "Complete"}, "tiny has finished (Complete); there is nothing to restart"),
        (
            {"state": "Suspended", "reason": "Queued"},
            "tiny is waiting for its scheduler (Queued); its ranks start when it is admitted",
        ),
        ({"state": "Suspended"}, "tiny is suspended; `kubectl deepseek resume tiny -n x` starts it"),
        (
            {"state": "Pending", "reason": "Unschedulable", "ranksStarted": False},
            "the ranks of tiny have not started yet (Pending: Unschedulable); there is nothing to restart",
        ),
    ],
)
def test_restart_requires_started_ranks(monkeypatch: pytest.MonkeyPatch, status: dict[str, Any], message: str) -> None:
    result = run(monkeypatch, FakeApi(responses("running", **status)), "restart", "tiny")
    assert result.exit_code == 1 and str(result.exception) == message


def test_restart_ends_the_wait_for_another_job(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = responses("running", state="Pending", reason="EarlierJobBlocked", ranksStarted=False)
    api = FakeApi(waiting | {f"PATCH {TINY}": (200, {})})
    assert "from an earlier run" in " ".join(run(monkeypatch, api, "restart", "tiny").stdout.split())
    assert list(api.requests[-1][2]["body"]["metadata"]["annotations"]) == ["ciuic.io/restarted-at"]


def test_restart_ends_a_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = responses(
        "running", state="Restarting", reason="BackOff", ranksStarted=False, nextStartTime="2026-11-30T12:00:00Z"
    )
    api = FakeApi(waiting | {f"PATCH {TINY}": (200, {})})
    assert run(monkeypatch, api, "restart", "tiny").exit_code == 0
    assert list(api.requests[-1][2]["body"]["metadata"]["annotations"]) == ["ciuic.io/restarted-at"]


def test_avoid_node_adds_and_removes_exclusions(monkeypatch: pytest.MonkeyPatch) -> None:
    data = responses("running") | {f"PATCH {TINY}": (200, {}), "GET /api/v1/nodes/node1": (200, {})}
    data["GET /api/v1/nodes/node2"] = (403, {"message": "may not read nodes"})
    job = data[f"GET {TINY}"][1]
    api = FakeApi(data)

    def avoid(*arguments: str) -> str:
        requests = len(api.requests)
        text: str = run(monkeypatch, api, "avoid-node", "tiny", *arguments).output
        for method, _, parts in api.requests[requests:]:
            if method == "PATCH":
                job["metadata"].setdefault("annotations", {}).update(parts["body"]["metadata"]["annotations"])
        return text

    text = avoid("node1")
    assert text.startswith("New pods of tiny will not run on node1.\n"), text
    assert (
        "tiny-0-0, tiny-1-1 will stay on the node until the next restart. To restart now:"
        "  kubectl deepseek restart tiny -n x" in text
    )
    assert avoid("node2") == "New pods of tiny will not run on node2.\n"
    assert job["metadata"]["annotations"]["ciuic.io/avoid-nodes"] == "node1,node2"
    assert avoid("node2") == "Node node2 is already excluded for tiny.\n"
    assert avoid("node1", "--undo") == "Removed the manual exclusion of node1 for tiny.\n"
    assert avoid("node1", "--undo") == "Node node1 is not excluded for tiny.\n"
    assert str(run(monkeypatch, api, "avoid-node", "tiny", "Node 8").exception).startswith(
        "'Node 8' is not a valid node name"
    )
    assert str(run(monkeypatch, api, "avoid-node", "tiny", "node8").exception).startswith("there is no node node8; ")
    exclusion = {"node": "node2", "reason": "GpuFault", "message": "a GPU failed", "until": "2026-12-02T12:34:56Z"}
    job["status"]["excludedNodes"] = [exclusion]
    notice = (
        "--undo does not remove the operator's automatic exclusion: node2 until 2026-12-02 12:34:56 UTC: a GPU failed"
    )
    assert avoid("node2", "--undo") == f"Removed the manual exclusion of node2 for tiny.\n{notice}\n"
    assert job["metadata"]["annotations"]["ciuic.io/avoid-nodes"] is None
    assert avoid("node2", "--undo") == f"{notice}\n"
    job["status"]["excludedNodes"] = [exclusion | {"required": False}]
    assert avoid("node2", "--undo") == f"{notice}; no other node could run the pod, so this node is a last resort\n"


@pytest.fixture
def chaos_api() -> FakeApi:
    """Serve a job that allows fault injection and has an extra, terminating pod in slot 1."""
    data = responses("running") | {f"DELETE {PODS}/tiny-1-1": (200, {}), f"POST {PODS}/tiny-0-0/eviction": (201, {})}
    pods = data[f"GET {PODS}"][1]["items"]
    for pod in pods:
        pod["metadata"].setdefault("annotations", {})["ciuic.io/chaos"] = "allowed"
    old = copy.deepcopy(pods[1])
    old["metadata"] |= {"name": "tiny-1-9", "deletionTimestamp": "2026-12-01T00:00:00Z"}
    pods.append(old)
    return FakeApi(data)


def test_chaos_targets_the_active_pod_of_the_rank(monkeypatch: pytest.MonkeyPatch, chaos_api: FakeApi) -> None:
    executed: list[tuple[str, tuple[str, ...]]] = []

    def execute(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        executed.append((pod, command))
        return (0, "process 42") if command[-2] == "gil" else (1, "it is not running in this pod")

    monkeypatch.setattr(Cluster, "execute", execute)
    result = run(monkeypatch, chaos_api, "chaos", "gil", "tiny", "--rank", "1")
    assert result.stdout == "Injected a fault into rank 1 (pod tiny-1-1, node node1): gil\n"
    assert executed == [("tiny-1-1", ("/ciuic/bin/python", "-m", "ciuic_agent.chaos", "gil", "1"))]
    failed = run(monkeypatch, chaos_api, "chaos", "kill", "tiny", "--rank", "1")
    assert str(failed.exception) == "it is not running in this pod (rank 1 (pod tiny-1-1, node node1))"
    assert run(monkeypatch, chaos_api, "chaos", "delete-pod", "tiny", "--rank", "1").exit_code == 0
    assert chaos_api.requests[-1][:2] == ("DELETE", f"{PODS}/tiny-1-1")
    assert run(monkeypatch, chaos_api, "chaos", "evict-pod", "tiny").exit_code == 0
    assert chaos_api.requests[-1][2]["body"]["kind"] == "Eviction"


def test_chaos_rejects_invalid_targets(monkeypatch: pytest.MonkeyPatch, chaos_api: FakeApi) -> None:
    def error(api: FakeApi, *arguments: str) -> str:
        return str(run(monkeypatch, api, "chaos", "kill", "tiny", *arguments).exception)

    assert error(chaos_api, "--rank", "2") == "tiny has no rank 2; its ranks are 0 to 1"
    assert error(FakeApi(responses("running"))).startswith("pod tiny-0-0 was created with fault injection disabled")
    assert error(FakeApi(responses("complete"))) == "tiny has finished (Complete); cannot inject a fault"
    chaos_api.responses[f"GET {PODS}"][1]["items"].clear()
    assert error(chaos_api).startswith("rank 0 of tiny has no active pod (Running: ")


def test_list_says_that_a_namespace_does_not_exist(monkeypatch: pytest.MonkeyPatch) -> None:
    empty = responses("running") | {f"GET {JOBS}/namespaces/x/deepseekjobs": (200, {"items": []})}
    missing = run(monkeypatch, FakeApi(empty | {"GET /api/v1/namespaces/x": (404, {})}), "list")
    assert str(missing.exception).startswith("there is no namespace x; ")
    assert run(monkeypatch, FakeApi(empty | {"GET /api/v1/namespaces/x": (403, {})}), "list").exit_code == 0


def test_submit_uses_server_side_apply(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    api = FakeApi({f"PATCH {TINY}": (201, {})})
    result = run(monkeypatch, api, "run", "-d", "-f", str(file))
    assert result.exit_code == 0 and "deepseekjob tiny created in namespace x" in result.stderr
    (parts,) = [parts for method, _, parts in api.requests if method == "PATCH"]
    assert dict(parts["query_params"]) == {
        "fieldManager": "kubectl-deepseek", "fieldValidation": "Strict", "force": "false",
    }  # fmt: skip
    assert parts["header_params"]["Content-Type"] == "application/apply-patch+yaml"


@pytest.mark.parametrize(
    ("existing", "review_status", "owner"),
    [(None, 201, "mei"), (None, 403, None), ({"ciuic.io/owner": "li"}, 201, "li"), ({}, 201, None)],
)
def test_owner_is_the_user_who_created_the_job(
    existing: dict[str, str] | None, review_status: int, owner: str | None
) -> None:
    review = (review_status, {"status": {"userInfo": {"username": "mei"}}})
    api = FakeApi({f"PATCH {TINY}": (200, {}), "POST /apis/authentication.k8s.io/v1/selfsubjectreviews": review})
    if existing is not None:
        api.responses[f"GET {TINY}"] = (200, {"metadata": {"annotations": existing}})
    Cluster(api, "x").apply({"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}})
    assert api.requests[-1][2]["body"]["metadata"].get("annotations", {}).get("ciuic.io/owner") == owner


def test_submit_needs_a_store_or_a_default_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, training: {steps:"
        " 1}}\n"
    )
    api = FakeApi({f"PATCH {TINY}": (201, {})})
    assert "spec.checkpoint.path is missing" in str(run(monkeypatch, api, "run", "-d", "-f", str(file)).exception)
    store = {"path": "s3://shared"}
    api.responses[f"GET {JOBS}/deepseekjobclasses"] = (200, {"items": [job_class("x", checkpoint=store)]})
    assert run(monkeypatch, api, "run", "-d", "-f", str(file)).exit_code == 0
    (parts,) = [parts for method, _, parts in api.requests if method == "PATCH"]
    assert "checkpoint" not in parts["body"]["spec"]


def test_finished_job_cannot_be_changed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    cause = {"field": "spec", "message": "Invalid value: nodes cannot be changed"}
    refusal = {"kind": "Status", "code": 422, "reason": "Invalid", "message": "no", "details": {"causes": [cause]}}
    for state, expected in (
        ("Complete", "tiny has finished (Complete) and cannot be changed"),
        ("Running", "nodes cannot be changed"),
    ):
        api = FakeApi(
            {
                f"PATCH {TINY}": (422, refusal),
                f"GET {TINY}": (200, {"metadata": {}, "spec": {}, "status": {"state": state}}),
            }
        )
        assert expected in str(run(monkeypatch, api, "run", "-d", "-f", str(file)).exception)


@pytest.mark.parametrize(("state", "is_retried"), [("Running", False), ("Complete", False), ("Failed", True)])
def test_submitting_an_unchanged_job_restarts_only_a_failed_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, state: str, is_retried: bool
) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    job = {"metadata": {"name": "tiny", "uid": "u", "generation": 1}, "spec": {}, "status": {"state": state}}
    api = FakeApi({f"GET {TINY}": (200, job), f"PATCH {TINY}": (200, {})})
    assert run(monkeypatch, api, "run", "-d", "-f", str(file)).exit_code == 0
    assert ("ciuic.io/restarted-at" in str(api.requests)) == is_retried


def test_each_document_goes_to_its_own_namespace(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "two.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
        "---\napiVersion: v1\nkind: Secret\nmetadata: {name: s3, namespace: y}\n"
    )
    api = FakeApi({"PATCH /api/v1/namespaces/y/secrets/s3": (201, {}), f"PATCH {TINY}": (201, {})})
    result = run(monkeypatch, api, "run", "-d", "-f", str(file))
    assert result.exit_code == 0, result.exception
    assert "secret s3 created in namespace y" in result.stderr and "tiny created in namespace x" in result.stderr
    assert result.stderr.index("secret s3 created") < result.stderr.index("tiny created")
    assert "logs --follow tiny -n x" in result.stderr


def test_submit_rejects_conflicting_namespaces(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny, namespace: y}\nspec: {nodes:"
        " 1, command: [a]}\n"
    )
    result = run(monkeypatch, FakeApi({}), "run", "-d", "-f", str(file), "-n", "x")
    assert isinstance(result.exception, ClientError)
    assert "the file sets namespace y, but --namespace is x; they must match" in str(result.exception)


@pytest.mark.parametrize(
    ("routes", "error", "message"),
    [
        ({f"GET {JOBS}": (200, {})}, NotFoundError, "there is no DeepSeekJob tiny in namespace x"),
        ({}, NotFoundError, (
            "the DeepSeekJob CRD is not installed in this cluster; install the chart first: helm install"
        )),
        ({f"GET {TINY}": (0, None)}, ApiUnreachableError, "the API server at https://api:6443 is unreachable"),
        ({f"GET {TINY}": (503, {"message": "etcd is down"})},
         ApiUnreachableError, "the API server failed: etcd is down"),
        ({f"GET {TINY}": (429, {"message": "slow down"})}, ApiUnreachableError, "the API server failed: slow down"),
        ({f"GET {TINY}": (401, {"message": "Unauthorized"})},
         ApiRejectedError, "does not accept your credentials; log in again"),
        ({f"GET {TINY}": (403, {"message": "you cannot get"})}, ApiRejectedError, "you cannot get"),
    ],
)  # fmt: skip
def test_api_errors_are_translated(routes: dict[str, tuple[int, Any]], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        Cluster(FakeApi(routes), "x").get_job("tiny")


def test_unknown_field_with_status_500_is_a_user_error() -> None:
    """Kubernetes 1.37 responds with status 500 to a server-side apply with an unknown field."""
    message = (
        "failed to create typed patch object (/tiny; ciuic.io/v1alpha1, Kind=DeepSeekJob):"
        " .spec.training.model.hidenSize: field not declared in schema"
    )
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}}
    with pytest.raises(
        ApiRejectedError,
        match=r"^spec\.training\.model\.hidenSize: field not declared in schema; correct or remove it$",
    ):
        Cluster(FakeApi({f"PATCH {TINY}": (500, {"message": message})}), "x").apply(body)


def test_submit_explains_an_unreachable_webhook(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    example = ROOT / "deploy/examples/checkpoint-label.yaml"
    file.write_text(example.read_text().replace("name: checkpoint-label", "name: tiny"))
    api = FakeApi({f"PATCH {TINY}": (500, {"message": "failed calling webhook"})})
    error = str(run(monkeypatch, api, "run", "-d", "-f", str(file), "-n", "x").exception)
    assert "failed calling webhook" in error and "needs a running operator" in error
    assert "path: s3://my-bucket/deepseek-ckpts" in error


def test_server_warnings_are_returned() -> None:
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}}
    assert Cluster(FakeApi({f"PATCH {TINY}": (200, {})}), "x").apply(body) == (False, ("take care",))


def test_main_prints_an_error_and_exits_with_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def connect(*_: Any) -> Cluster:
        raise ClientError("there is no kubeconfig; set KUBECONFIG")

    monkeypatch.setattr("deepseekjob.cluster.kube.connect", connect)
    monkeypatch.setattr("sys.argv", ["kubectl-deepseek", "status", "tiny"])
    with pytest.raises(SystemExit) as end:
        main.run_in_cluster()
    assert end.value.code == 1


def test_history_shows_failures_and_totals(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, FakeApi(responses("complete")), "status", "tiny", "--history")
    assert result.exit_code == 0 and "RankKilled" in result.stdout and "restarts 1 (" in result.stdout


@pytest.mark.parametrize(
    "labels", [{"ciuic.io/job-uid": "earlier-job"}, {"ciuic.io/incarnation": "900"}, {"ciuic.io/incarnation": "x"}]
)
def test_pods_that_only_share_the_job_label_are_ignored(
    labels: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = load_recording("running")
    genuine, foreign = data["pods"]
    foreign["metadata"]["labels"] |= labels
    monkeypatch.setattr(Cluster, "get_object", lambda *_: {"items": [genuine, foreign]})
    assert Cluster(client.ApiClient(client.Configuration()), "x").list_pods(data["job"]) == [genuine]


def test_command_in_an_ended_container_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    status = '{"status": "Failure", "details": {"causes": [{"message": "container not found"}]}}'
    channel = WSClient.__new__(WSClient)
    vars(channel).update(_connected=False, _returncode=None, read_channel=lambda _: status)
    monkeypatch.setattr(Cluster, "_start_command", lambda *_: channel)
    with pytest.raises(ApiRejectedError, match="its container may have ended"):
        Cluster(client.ApiClient(client.Configuration()), "x").execute("tiny-0-0", ("true",), 1.0)
