"""The commands from their words to their exit codes, against a cluster that is a dictionary."""

import copy
import io
import json
import threading
from concurrent.futures import FIRST_COMPLETED, wait
from pathlib import Path
from typing import Any

import pytest
import urllib3
from kubernetes import client, stream
from typer.testing import CliRunner

from ciuic_cli import __main__ as main
from ciuic_cli.client.kube import Cluster
from ciuic_cli.common.errors import CliError, NotFound, Refused, Unreachable
from tests.support import ROOT
from tests.unit.cli.recordings import load, update_status


class Api:
    """What Cluster needs of the Kubernetes client: answers by method and path."""

    class configuration:
        host = "https://api:6443"

    def __init__(self, answers: dict[str, tuple[int, Any]]) -> None:
        self.answers = answers
        self.requests: list[tuple[str, str, Any]] = []

    def param_serialize(self, method: str, path: str, **parts: Any) -> tuple[Any, ...]:
        return method, path, parts

    def call_api(self, method: str, path: str, parts: Any, _request_timeout: Any) -> Any:
        self.requests.append((method, path, parts))
        status, body = self.answers.get(f"{method} {path}", (404, {"message": f"{path} not found"}))
        if status == 0:
            raise urllib3.exceptions.ProtocolError("Connection aborted.", ConnectionRefusedError("refused"))

        class Answer:
            response = urllib3.HTTPResponse(
                body=io.BytesIO(body if isinstance(body, bytes) else json.dumps(body).encode()),
                status=status,
                headers={"Warning": '299 - "take care"'} if method == "PATCH" else {},
                preload_content=False,
            )

        return Answer


JOBS = "/apis/ciuic.io/v1alpha1"
TINY = f"{JOBS}/namespaces/x/deepseekjobs/tiny"
PODS = "/api/v1/namespaces/x/pods"


def answers(name: str, **status: Any) -> dict[str, tuple[int, Any]]:
    found = load(name)
    job = copy.deepcopy(found["job"])
    update_status(job, **status)
    return {
        f"GET {TINY}": (200, job),
        f"GET {JOBS}/namespaces/x/deepseekjobs": (200, {"items": [job]}),
        f"GET {PODS}": (200, {"items": found["pods"]}),
        f"GET {JOBS}": (200, {}),
    }


def run(monkeypatch: pytest.MonkeyPatch, api: Api, *words: str) -> Any:
    monkeypatch.setattr("ciuic_cli.client.kube.connect", lambda *_: Cluster(api, "x"))
    monkeypatch.setattr("ciuic_cli.commands.status.POLL_SECONDS", 0.0)
    return CliRunner().invoke(main.app, words)


def test_a_login_page_is_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    found = run(monkeypatch, Api({f"GET {TINY}": (200, b"<html>log in</html>")}), "status", "tiny")
    assert str(found.exception).startswith(
        "the server at https://api:6443 is not a Kubernetes API server or requires a login"
    )


def test_who_may_not_run_commands_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        told = (
            'Handshake status 403 Forbidden -+-+- {"audit-id": "x"} -+-+- {"message": "you can not create pods/exec"}'
        )
        raise client.ApiException(reason=told)

    monkeypatch.setattr(stream, "stream", refuse)
    with pytest.raises(Refused) as refusal:
        Cluster(client.ApiClient(client.Configuration()), "x").execute("tiny-0-0", ("true",), 1.0)
    assert str(refusal.value) == "the API server refused to run a command in pod tiny-0-0: you can not create pods/exec"


def test_status_of_one_and_of_all(monkeypatch: pytest.MonkeyPatch) -> None:
    one = run(monkeypatch, Api(answers("complete")), "status", "tiny")
    assert one.exit_code == 0 and "120 of 120" in one.stdout
    every = run(monkeypatch, Api(answers("complete")), "status")
    assert every.exit_code == 0 and every.stdout.startswith("JOB ")


@pytest.mark.parametrize(("state", "code"), [("Complete", 0), ("Failed", 1)])
def test_watch_ends_with_the_job(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], state: str, code: int
) -> None:
    """A look that gets no answer is not the end."""
    api = Api(answers("running"))
    looks = 0
    original = api.call_api

    def call(method: str, path: str, parts: Any, _request_timeout: Any) -> Any:
        nonlocal looks
        if path == TINY:
            looks += 1
            api.answers |= answers("running", state=state) if looks == 3 else {}
            if looks == 2:
                raise urllib3.exceptions.ProtocolError("refused")
        return original(method, path, parts, _request_timeout)

    api.call_api = call  # type: ignore[method-assign]
    result = run(monkeypatch, api, "status", "tiny", "--watch")
    assert result.exit_code == code
    assert looks == 3
    assert "Running" in result.stdout and state in result.stdout


def test_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    log = b"[agent] slot 0 of 2\n[rank 0] step 1\n[rank 1] no\n[rank 0] end without a newline"
    api = Api(answers("running") | {f"GET {PODS}/tiny-0-0/log": (200, log)})
    result = run(monkeypatch, api, "logs", "tiny")
    assert result.stdout == "[rank 0] step 1\n[rank 0] end without a newline\n"


def test_suspend_and_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    api = Api(answers("running") | {f"PATCH {TINY}": (200, {})})
    result = run(monkeypatch, api, "suspend", "tiny")
    assert result.exit_code == 0 and result.stdout == "Job tiny will stop gracefully and release its nodes.\n"
    _, _, parts = api.requests[-1]
    assert parts["body"]["spec"] == {"runPolicy": {"suspend": True}}
    assert parts["body"]["metadata"]["uid"] == load("running")["job"]["metadata"]["uid"]
    asked = len(api.requests)
    assert run(monkeypatch, api, "resume", "tiny").stdout == "Job tiny is not suspended.\n"
    assert [method for method, _, _ in api.requests[asked:]] == ["GET"]


def test_what_is_over_can_not_be_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, Api(answers("complete")), "suspend", "tiny")
    assert result.exit_code == 1
    assert str(result.exception) == "tiny has finished (Complete); there is nothing to suspend"


def test_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    api = Api(answers("running") | {f"PATCH {TINY}": (200, {})})
    result = run(monkeypatch, api, "restart", "tiny")
    assert result.exit_code == 0 and result.stdout == "Restarting the ranks of tiny.\n"
    _, _, parts = api.requests[-1]
    assert "spec" not in parts["body"]
    assert parts["body"]["metadata"]["uid"] == load("running")["job"]["metadata"]["uid"]
    assert list(parts["body"]["metadata"]["annotations"]) == ["ciuic.io/restarted-at"]


@pytest.mark.parametrize(
    ("status", "sentence"),
    [
        ({"state": "Complete"}, "tiny has finished (Complete); there is nothing to restart"),
        ({"state": "Suspended"}, "tiny is suspended; `kubectl deepseek resume tiny -n x` starts it"),
        (
            {"state": "Pending", "reason": "Unschedulable", "ranksStarted": False},
            "the ranks of tiny have not started yet (Pending: Unschedulable); there is nothing to restart",
        ),
    ],
)
def test_what_does_not_run_is_not_restarted(
    monkeypatch: pytest.MonkeyPatch, status: dict[str, Any], sentence: str
) -> None:
    result = run(monkeypatch, Api(answers("running", **status)), "restart", "tiny")
    assert result.exit_code == 1 and str(result.exception) == sentence


def test_avoid_node(monkeypatch: pytest.MonkeyPatch) -> None:
    found = answers("running") | {f"PATCH {TINY}": (200, {}), "GET /api/v1/nodes/node1": (200, {})}
    found["GET /api/v1/nodes/node2"] = (403, {"message": "may not read nodes"})
    job = found[f"GET {TINY}"][1]
    api = Api(found)

    def said(*arguments: str) -> str:
        asked = len(api.requests)
        text: str = run(monkeypatch, api, "avoid-node", "tiny", *arguments).output
        for method, _, parts in api.requests[asked:]:
            if method == "PATCH":
                job["metadata"].setdefault("annotations", {}).update(parts["body"]["metadata"]["annotations"])
        return text

    text = said("node1")
    assert text.startswith("New pods of tiny will not run on node1.\n"), text
    assert (
        "tiny-0-0, tiny-1-1 will stay on the node until the next restart. To restart now:  kubectl deepseek restart tiny -n x"
        in text
    )
    assert said("node2") == "New pods of tiny will not run on node2.\n"
    assert job["metadata"]["annotations"]["ciuic.io/avoid-nodes"] == "node1,node2"
    assert said("node2") == "Node node2 is already excluded for tiny.\n"
    assert said("node1", "--undo") == "Removed the manual exclusion of node1 for tiny.\n"
    assert said("node1", "--undo") == "Node node1 is not excluded for tiny.\n"
    assert str(run(monkeypatch, api, "avoid-node", "tiny", "Node 8").exception).startswith(
        "'Node 8' is not a valid node name"
    )
    assert str(run(monkeypatch, api, "avoid-node", "tiny", "node8").exception).startswith("there is no node node8; ")
    judged = {"node": "node2", "message": "a GPU was broken", "until": "2026-12-02T12:34:56Z"}
    job["status"]["excludedNodes"] = [judged]
    stays = "--undo does not remove the operator's automatic exclusion: node2 until 2026-12-02 12:34:56 UTC: a GPU was broken"
    assert said("node2", "--undo") == f"Removed the manual exclusion of node2 for tiny.\n{stays}\n"
    assert job["metadata"]["annotations"]["ciuic.io/avoid-nodes"] is None
    assert said("node2", "--undo") == f"{stays}\n"
    job["status"]["excludedNodes"] = [judged | {"required": False}]
    assert (
        said("node2", "--undo")
        == f"{stays}; no other node could run the pod, so this node is allowed as a last resort\n"
    )


@pytest.fixture
def hurt() -> Api:
    """A job whose pods may be hurt, and in whose slot 1 an older pod still ends."""
    found = answers("running") | {f"DELETE {PODS}/tiny-1-1": (200, {}), f"POST {PODS}/tiny-0-0/eviction": (201, {})}
    pods = found[f"GET {PODS}"][1]["items"]
    for pod in pods:
        pod["metadata"].setdefault("annotations", {})["ciuic.io/chaos"] = "allowed"
    old = copy.deepcopy(pods[1])
    old["metadata"] |= {"name": "tiny-1-9", "deletionTimestamp": "2026-12-01T00:00:00Z"}
    pods.append(old)
    return Api(found)


def test_chaos_hurts_the_pod_of_the_rank(monkeypatch: pytest.MonkeyPatch, hurt: Api) -> None:
    said: list[tuple[str, tuple[str, ...]]] = []

    def execute(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        said.append((pod, command))
        return (0, "process 42") if command[-2] == "gil" else (1, "it is not running in this pod")

    monkeypatch.setattr(Cluster, "execute", execute)
    result = run(monkeypatch, hurt, "chaos", "gil", "tiny", "--rank", "1")
    assert result.stdout == "Injected a fault into rank 1 (pod tiny-1-1, node node1): gil\n"
    assert said == [("tiny-1-1", ("python", "-m", "ciuic_trainer.chaos", "gil", "1"))]
    failed = run(monkeypatch, hurt, "chaos", "kill", "tiny", "--rank", "1")
    assert str(failed.exception) == "it is not running in this pod (rank 1 (pod tiny-1-1, node node1))"
    assert run(monkeypatch, hurt, "chaos", "delete-pod", "tiny", "--rank", "1").exit_code == 0
    assert hurt.requests[-1][:2] == ("DELETE", f"{PODS}/tiny-1-1")
    assert run(monkeypatch, hurt, "chaos", "evict-pod", "tiny").exit_code == 0
    assert hurt.requests[-1][2]["body"]["kind"] == "Eviction"


def test_chaos_is_refused(monkeypatch: pytest.MonkeyPatch, hurt: Api) -> None:
    def error(api: Api, *words: str) -> str:
        return str(run(monkeypatch, api, "chaos", "kill", "tiny", *words).exception)

    assert error(hurt, "--rank", "2") == "tiny has no rank 2; its ranks are 0 to 1"
    assert error(Api(answers("running"))).startswith("pod tiny-0-0 was created with fault injection disabled")
    assert error(Api(answers("complete"))) == "tiny has finished (Complete); cannot inject a fault"
    hurt.answers[f"GET {PODS}"][1]["items"].clear()
    assert error(hurt).startswith("rank 0 of tiny has no active pod (Running: ")


def test_evidence_out_of_the_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where S3 has none. All are asked at once, and one that does not answer is not waited for."""
    both, end = threading.Barrier(2), threading.Event()

    def execute(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        both.wait(10.0)
        if pod == "tiny-1-1":
            end.wait(60.0)
        return 0, json.dumps({"number": 0, "slot": 0, "ranks": [{"rank": 0, "exit_code": 3, "last_lines": ["boom"]}]})

    monkeypatch.setattr(Cluster, "execute", execute)
    monkeypatch.setattr("ciuic_cli.client.kube.wait", lambda asked, _: wait(asked, return_when=FIRST_COMPLETED))
    try:
        result = run(monkeypatch, Api(answers("restarting")), "diagnostics", "tiny")
    finally:
        end.set()
    assert result.exit_code == 0, result.exception
    assert "Diagnostics of 1 rank from 1 pod: " in result.stdout and "boom" in result.stdout
    assert result.stderr == "warning: 1 of 2 pods did not respond\n"


def test_evidence_for_who_may_not_read_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or does not reach it, as one inside the cluster: the pods have the same files."""
    text = json.dumps({"number": 0, "slot": 0, "ranks": [{"rank": 0, "exit_code": 3, "last_lines": ["boom"]}]})
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, text))
    found = answers("restarting")
    job = found[f"GET {TINY}"][1]
    job["status"]["lastFailure"]["diagnosticsURI"] = "s3://ckpt/x/tiny/evidence/a1.json"
    job["spec"]["checkpoint"]["secretName"] = "keys"
    result = run(monkeypatch, Api(found), "diagnostics", "tiny")
    assert result.exit_code == 0 and "boom" in result.stdout, result.exception
    assert (
        result.stderr
        == "warning: /api/v1/namespaces/x/secrets/keys not found; reading the diagnostics from the pods instead\n"
    )


def test_evidence_of_a_standstill_that_is_not_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is newer than the last failure, and lies in the pods under the attempt that runs."""
    kept = ""

    def execute(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        assert "/evidence/a7-*.json" in command[-1]
        return (0, kept) if kept else (1, "cat: '': No such file or directory")

    monkeypatch.setattr(Cluster, "execute", execute)
    message = "no rank has moved for 700 s; the watchdog's mode for hangs is Notify, nothing is restarted"
    failed = load("restarting")["job"]["status"]["lastFailure"]
    stands = Api(answers("running", reason="Stalled", message=message, attempt=7, lastFailure=failed))
    early = run(monkeypatch, stands, "diagnostics", "tiny")
    assert str(early.exception).startswith("the pods have not collected diagnostics for the stall yet")
    kept = json.dumps({"number": 1, "slot": 0, "ranks": [{"rank": 0, "stacks": [[{"frames": ["reader.py:7 read"]}]]}]})
    result = run(monkeypatch, stands, "diagnostics", "tiny")
    assert f"Stalled, attempt 7: {message}" in " ".join(result.stdout.split()) and "reader.py:7 read" in result.stdout


def test_there_is_no_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    def execute(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        return 1, "cat: '': No such file or directory"

    monkeypatch.setattr(Cluster, "execute", execute)
    for recording, name in (("restarting", "tiny"), ("crash-loop", "crashing")):
        error = str(run(monkeypatch, Api(answers(recording)), "diagnostics", "tiny").exception)
        assert error.startswith("no diagnostics exist for the failure at ")
        assert error.endswith(f"; `kubectl deepseek logs {name} -n x --rank all` shows the ranks' output")

    def refuse(_: Cluster, pod: str, command: tuple[str, ...], seconds: float) -> tuple[int, str]:
        raise Refused(f"the API server refused to run a command in pod {pod}: Forbidden")

    monkeypatch.setattr(Cluster, "execute", refuse)
    refused = run(monkeypatch, Api(answers("restarting")), "diagnostics", "tiny")
    assert str(refused.exception).endswith("Forbidden")


def test_submit_applies_by_the_server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    api = Api({f"PATCH {TINY}": (201, {})})
    result = run(monkeypatch, api, "submit", str(file))
    assert result.exit_code == 0 and "deepseekjob tiny created in namespace x" in result.stdout
    ((_, _, parts),) = api.requests
    assert dict(parts["query_params"]) == {
        "fieldManager": "kubectl-deepseek", "fieldValidation": "Strict", "force": "false",
    }  # fmt: skip
    assert parts["header_params"]["Content-Type"] == "application/apply-patch+yaml"


def test_a_job_that_is_over_is_not_changed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    cause = {"field": "spec", "message": "Invalid value: nodes may change only while the job is suspended"}
    refusal = {"kind": "Status", "code": 422, "reason": "Invalid", "message": "no", "details": {"causes": [cause]}}
    for state, words in (
        ("Complete", "tiny has finished (Complete) and cannot be changed"),
        ("Running", "may change only"),
    ):
        api = Api({f"PATCH {TINY}": (422, refusal), f"GET {TINY}": (200, {"status": {"state": state}})})
        assert words in str(run(monkeypatch, api, "submit", str(file)).exception)


def test_each_document_goes_to_its_own_namespace(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "two.yaml"
    file.write_text(
        "apiVersion: v1\nkind: Secret\nmetadata: {name: s3, namespace: y}\n---\n"
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny}\nspec: {nodes: 1, command: [a]}\n"
    )
    api = Api({"PATCH /api/v1/namespaces/y/secrets/s3": (201, {}), f"PATCH {TINY}": (201, {})})
    result = run(monkeypatch, api, "submit", str(file))
    assert result.exit_code == 0, result.exception
    assert "secret s3 created in namespace y" in result.stdout and "tiny created in namespace x" in result.stdout
    assert "status tiny -n x --watch" in result.stderr


def test_submit_into_another_namespace_than_the_file_says(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text(
        "apiVersion: ciuic.io/v1alpha1\nkind: DeepSeekJob\nmetadata: {name: tiny, namespace: y}\nspec: {nodes: 1, command: [a]}\n"
    )
    result = run(monkeypatch, Api({}), "submit", str(file), "-n", "x")
    assert isinstance(result.exception, CliError)
    assert "the file sets namespace y, but --namespace is x; they must match" in str(result.exception)


@pytest.mark.parametrize(
    ("given", "error", "sentence"),
    [
        ({f"GET {JOBS}": (200, {})}, NotFound, "there is no DeepSeekJob tiny in namespace x"),
        ({}, NotFound, "the DeepSeekJob CRD is not installed in this cluster; install the chart first: helm install"),
        ({f"GET {TINY}": (0, None)}, Unreachable, "the API server at https://api:6443 is unreachable"),
        ({f"GET {TINY}": (503, {"message": "etcd is away"})}, Unreachable, "the API server failed: etcd is away"),
        ({f"GET {TINY}": (429, {"message": "slow down"})}, Unreachable, "the API server failed: slow down"),
        ({f"GET {TINY}": (401, {"message": "Unauthorized"})}, Refused, "does not accept your credentials; log in again"),
        ({f"GET {TINY}": (403, {"message": "you cannot get"})}, Refused, "you cannot get"),
    ],
)  # fmt: skip
def test_errors_are_sentences(given: dict[str, tuple[int, Any]], error: type[Exception], sentence: str) -> None:
    with pytest.raises(error, match=sentence):
        Cluster(Api(given), "x").job("tiny")


def test_an_unknown_field_comes_as_a_500_and_is_told_as_a_mistake() -> None:
    """As Kubernetes 1.37 answers a server-side apply."""
    message = (
        "failed to create typed patch object (/tiny; ciuic.io/v1alpha1, Kind=DeepSeekJob):"
        " .spec.training.model.hidenSize: field not declared in schema"
    )
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}}
    with pytest.raises(
        Refused, match=r"^spec\.training\.model\.hidenSize: field not declared in schema; correct or remove it$"
    ):
        Cluster(Api({f"PATCH {TINY}": (500, {"message": message})}), "x").apply(body)


def test_submit_explains_an_unreachable_webhook(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    example = ROOT / "deploy/examples/checkpoint-label.yaml"
    file.write_text(example.read_text().replace("name: checkpoint-label", "name: tiny"))
    api = Api({f"PATCH {TINY}": (500, {"message": "failed calling webhook"})})
    error = str(run(monkeypatch, api, "submit", str(file), "-n", "x").exception)
    assert "failed calling webhook" in error and "needs a running operator" in error
    assert "path: s3://my-bucket/deepseek-ckpts" in error


def test_the_servers_warnings_are_shown() -> None:
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}}
    assert Cluster(Api({f"PATCH {TINY}": (200, {})}), "x").apply(body) == (False, ("take care",))


def test_main_prints_an_error_and_exits_with_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def connect(*_: Any) -> Cluster:
        raise CliError("there is no kubeconfig; set KUBECONFIG")

    monkeypatch.setattr("ciuic_cli.client.kube.connect", connect)
    monkeypatch.setattr("sys.argv", ["kubectl-deepseek", "status", "tiny"])
    with pytest.raises(SystemExit) as end:
        main.main()
    assert end.value.code == 1


def test_history(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, Api(answers("complete")), "history", "tiny")
    assert result.exit_code == 0 and "RankKilled" in result.stdout and "restarts 1 (" in result.stdout


@pytest.mark.parametrize(
    "labels", [{"ciuic.io/job-uid": "earlier-job"}, {"ciuic.io/incarnation": "900"}, {"ciuic.io/incarnation": "x"}]
)
def test_pods_that_only_share_the_job_label_are_ignored(
    labels: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    found = load("running")
    genuine, foreign = found["pods"]
    foreign["metadata"]["labels"] |= labels
    monkeypatch.setattr(Cluster, "_json", lambda *_: {"items": [genuine, foreign]})
    assert Cluster(client.ApiClient(client.Configuration()), "x").pods(found["job"]) == [genuine]
