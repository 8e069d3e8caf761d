"""Test the demo's checks, commands and cleanup.

Stand-ins replace kubectl, Helm, the container engines, kind and minikube.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tools import demo
from tools.demo_clusters import LocalCluster, NamedCluster
from tools.localcluster import privileges, registries
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure

STAND_IN = """#!/bin/sh
name=${0##*/} directory=${0%/*}
echo "$name $*" >> "$directory/log"
case "$name $*" in
  "$BROKEN"*) [ -z "$BROKEN" ] || exit 1 ;;
esac
case "$name $*" in
  *get-contexts*) echo production mine ;;
  *"get nodes"*) echo "$NODES" ;;
  *"get deployments"*) echo "$OPERATORS" ;;
  *"get dsj"*)
    echo '{"status": {"state": "Complete", "progress": {"step": 1, "totalSteps": 1, "loss": 1, "evalLoss": 1}}}' ;;
  plugin*--history*) echo '{"failureHistory": [{"restored": {"step": 40}, "recoveredSeconds": 0}]}' ;;
  *tiny.yaml) echo '{"apiVersion": "v1", "spec": {"checkpoint": {"path": "", "secretName": "", "s3": {}}}}' ;;
  *"create -f -"*) echo pod/loader ;;
  helm*--pending*) echo [] ;;
  helm*list*) echo "$DEMO_RELEASE" ;;
  *" info --format"*) echo Docker-Desktop ;;
  *" save --output "*) echo "$4" > "$3" ;;
  *" save "*) echo "$2" ;;
  *"images import -") echo "received $(cat)" >> "$directory/log" ;;
  kind*|minikube*) echo "received $(cat "$4") $KIND_EXPERIMENTAL_PROVIDER" >> "$directory/log" ;;
esac
"""


def describe_node(name: str = "node", provider: str = "", labels: Any = None, **system: str) -> dict[str, Any]:
    defaults = {"kubeletVersion": "v1.34.0", "containerRuntimeVersion": "containerd://2.1", "architecture": "arm64"}
    metadata = {"name": name, "labels": labels or {}}
    return {"metadata": metadata, "spec": {"providerID": provider}, "status": {"nodeInfo": defaults | system}}


KIND = describe_node(provider="kind://docker/lab/lab-control-plane")


class Programs:
    """The stand-ins, which record their arguments and the images that they receive."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self._monkeypatch = monkeypatch
        (directory / "log").touch()
        for name in ("kubectl", "helm", "docker", "nerdctl", "kind", "minikube", "plugin"):
            (directory / name).write_text(STAND_IN)
            (directory / name).chmod(0o755)

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def run_demo(self, *nodes: dict[str, Any], context: str = "mine", **variables: str) -> None:
        for name, value in (variables | {"NODES": json.dumps({"items": nodes})}).items():
            self._monkeypatch.setenv(name, value)
        demo.run_demo(NamedCluster(context))


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Programs:
    """Imitate an ordinary user of a Mac."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("DEEPSEEKJOB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(privileges, "can_run_pods", lambda: False)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(registries, "_pip_config", lambda _: "")

    def install_plugin() -> Path:
        (tmp_path / "cache").mkdir(exist_ok=True)
        return tmp_path / "plugin"

    monkeypatch.setattr(demo, "install_plugin", install_plugin)
    return Programs(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("nodes", "variables", "command", "deliveries"),
    [
        ([KIND, KIND], {}, "kind load image-archive --name=lab", 3),
        ([describe_node(provider="kind://nerdctl/lab/node")], {}, "nerdctl save --output", 3),
        (
            [describe_node(labels={"minikube.k8s.io/name": "lab"})],
            {"BROKEN": "docker"},
            "minikube --profile=lab image load",
            3,
        ),
        (
            [describe_node(f"desktop-{role}", "kind://docker/desktop/x") for role in ("control-plane", "worker")],
            {},
            "docker exec -i desktop-worker ctr --namespace=k8s.io images import -",
            6,
        ),
        ([describe_node("docker-desktop", containerRuntimeVersion="docker://28.1")], {}, "docker build", 0),
        ([describe_node(kubeletVersion="v1.33.4+k3s1")], {}, "kube-system delete pod/loader", 3),
        ([describe_node()], {"REGISTRY": "example.com/ml"}, "docker push example.com/ml/deepseek-train:", 0),
    ],
    ids=["kind", "kind on nerdctl", "minikube", "Docker Desktop with kind", "Docker Desktop", "k3s", "registry"],
)
def test_named_cluster_gets_the_images_that_the_chart_uses(
    programs: Programs, nodes: list[dict[str, Any]], variables: dict[str, str], command: str, deliveries: int
) -> None:
    programs.run_demo(*nodes, **variables)
    lines = programs.log.splitlines()
    builds = [line.split() for line in lines if " build " in line]
    operator, agent, trainer = (words[words.index("--tag") + 1] for words in builds)
    assert all("--platform=linux/arm64" in words for words in builds) and "--build-arg=CUDA_OPS=0" in builds[-1]
    received = [line.split()[1] for line in lines if line.startswith("received")]
    assert (
        command in programs.log and len(received) == deliveries and set(received) in (set(), {operator, agent, trainer})
    )
    repository, tag = operator.split(":")
    assert f"image.repository={repository},image.tag={tag},trainerImage={trainer}," in programs.log
    assert ("chaos.allowed=true" in programs.log) == (" push " not in programs.log) == ("REGISTRY" not in variables)
    for line in lines:
        if line.startswith(("kubectl", "helm", "plugin")) and "get-contexts" not in line:
            assert "context=mine" in line, "the current context must never be used"


@pytest.mark.parametrize(
    ("node", "variables", "message"),
    [
        (KIND, {"context": "typo"}, "no such context. Its contexts: production, mine"),
        (KIND, {"OPERATORS": "deployment.apps/deepseekjob"}, "already has a DeepSeekJob operator"),
        (KIND, {"BROKEN": "docker info"}, r"No container engine responds \(docker\)"),
        (KIND, {"BROKEN": "docker buildx"}, "no buildx plugin"),
        (KIND, {"PULL_CREDENTIALS": "/missing"}, "not a file"),
        (describe_node(kubeletVersion="v1.30.9"), {}, "has Kubernetes v1.30.9"),
        (describe_node(provider="aws:///zone/i-1"), {}, "need a registry"),
        (describe_node("other", containerRuntimeVersion="docker://28.1"), {}, "uses the one on other"),
    ],
)
def test_unsuitable_context_is_refused_before_anything_is_built(
    programs: Programs, node: dict[str, Any], variables: dict[str, str], message: str
) -> None:
    with pytest.raises(Failure, match=message):
        programs.run_demo(node, **variables)
    assert not {"build", "apply", "create", "upgrade", "delete"} & set(programs.log.split())


def test_failed_import_stops_the_demo_and_removes_the_privileged_pod(programs: Programs) -> None:
    with pytest.raises(Failure, match="docker save"):
        programs.run_demo(describe_node(kubeletVersion="v1.33.4+k3s1"), BROKEN="docker save")
    assert "delete pod/loader" in programs.log.splitlines()[-1]


@pytest.mark.parametrize(("system", "cause"), [("darwin", "needs Linux"), ("linux", "needs root")])
def test_unsuitable_host_is_told_what_it_needs_and_no_context_is_used(
    programs: Programs, monkeypatch: pytest.MonkeyPatch, system: str, cause: str
) -> None:
    monkeypatch.setattr(sys, "platform", system)
    with pytest.raises(Failure, match=f"(?s){cause}.*make demo CONTEXT=NAME.*Your contexts: production, mine"):
        demo.run_demo(LocalCluster())
    assert programs.log == "kubectl config get-contexts -o name\n" and not (programs.directory / "cache").exists()


@pytest.mark.parametrize("demo_release", ["deepseekjob", ""])
def test_demo_down_removes_only_the_demo_from_a_named_cluster(
    programs: Programs, monkeypatch: pytest.MonkeyPatch, demo_release: str
) -> None:
    monkeypatch.setenv("DEMO_RELEASE", demo_release)
    subprocess.run(["make", "demo-down", "CONTEXT=mine"], cwd=ROOT, check=True)
    assert "kubectl --context=mine delete namespace deepseekjob-demo" in programs.log
    assert ("uninstall deepseekjob" in programs.log) == bool(demo_release)


def test_summary_names_the_restored_step_and_switches_to_the_context(
    programs: Programs, capsys: pytest.CaptureFixture[str]
) -> None:
    demo.print_summary(NamedCluster("mine"), programs.directory / "plugin")
    output = capsys.readouterr().out
    assert "resumed from the checkpoint of step 40.\n  The recovery took less than 1 s." in output
    assert output.index("use-context mine") < output.index("set-context --current --namespace deepseekjob-demo")


def test_plugin_runs_outside_the_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The plugin uses its real environment, so a dependency that is missing from the lock files fails this test."""
    monkeypatch.setattr(Layout, "bin", tmp_path)
    assert "dashboard" in subprocess.check_output([demo.install_plugin(), "--help"], cwd=tmp_path, text=True)


@pytest.mark.parametrize(("is_terminal", "answer", "opens"), [(True, "", True), (True, "n", False), (False, "", False)])
def test_dashboard_is_offered_only_at_a_terminal(
    programs: Programs, monkeypatch: pytest.MonkeyPatch, is_terminal: bool, answer: str, opens: bool
) -> None:
    for stream in ("stdin", "stdout"):
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: is_terminal)
    monkeypatch.setattr("builtins.input", lambda prompt: answer)
    demo.offer_dashboard(NamedCluster("mine"), programs.directory / "helm")
    assert ("dashboard tiny -n deepseekjob-demo --context=mine" in programs.log) == opens
