"""Measure the operator with one large job and with many small jobs, and update docs/measurements/benchmarks.md.

Usage: `make bench NAME=large-job [ARGS=pods]` (default 1,000). The control plane and the operator are real. Nodes
are simulated by kwok, and agents by this process.
"""

import asyncio
import os
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import yaml
from kubernetes import client, config, watch
from rich.progress import Progress
from urllib3.exceptions import ProtocolError

from benchmarks.fault_matrix.__main__ import install
from benchmarks.recovery import kubectl
from ciuic_agent.operator_client import OperatorClient
from ciuic_api import names
from ciuic_api.wire import agent_config
from ciuic_api.wire.messages import Directive, Metrics, Report
from tests.support import benchmark_report, builders
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.cluster import jobs
from tests.support.cluster.faults import operator_pid
from tools.localcluster import binaries, go_build, locking
from tools.localcluster.layout import Layout

KWOK = go_build.Target("kwok", "0.8.0", ("sigs.k8s.io/kwok/cmd/kwok",))
STAGES = ("node/fast", "node/heartbeat-with-lease", "pod/fast")
"""These stage definitions from kwok's source control its nodes and pods."""
NODES = 50
FAKE_NODE_LABELS = {"kwok.x-k8s.io/node": "fake"}
LOST = 30
TRAINED_SECONDS = 60.0
"""The operator's CPU usage is measured for this long while the small jobs train."""
NAME = NAMESPACE = "large"
OPERATOR = "deepseekjob"
"""The name of the operator's service account and of the FlowSchema that counts its requests."""
SYSTEM = "deepseekjob-system"
AGENT_SERVER_HOST = f"{OPERATOR}-agent-server.{SYSTEM}.svc"
TIMEOUT_SECONDS = 1200.0


class FakeAgent:
    """A fake agent that follows directives immediately."""

    def __init__(self, pod: Any, token: Path) -> None:
        environment = {item.name: item.value for item in pod.spec.containers[0].env}
        self._config = agent_config.decode(environment[agent_config.ENV])
        self._pod = pod.metadata.name
        self._client = OperatorClient(self._config, token, self._report, self._on_directive)
        self._fails = False
        self._sequence = 0
        self.directive = Directive(attempt=0, run=False, slot=0)
        self.task = asyncio.create_task(self._client.run())

    def fail(self) -> None:
        """Report that the rank was killed."""
        self._fails = True
        self._client.request_report()

    def _report(self) -> Report:
        slot, attempt = self.directive.slot, self.directive.attempt
        self._sequence += 1
        fields = {"boot": self._pod, "sequence": self._sequence, "incarnation": self._config.incarnation, "run": None}
        if self._fails:
            return builders.exited_report(slot, -9, attempt, **fields)
        if not self.directive.run:
            return builders.quiesced_report(slot, attempt, **fields)
        step = int(time.monotonic())
        return builders.training_report(slot, attempt, step, metrics=Metrics(step=step, loss=1 / step), **fields)

    def _on_directive(self, directive: Directive) -> None:
        if (directive.attempt, directive.run) != (self.directive.attempt, self.directive.run):
            self._fails = False
            self._client.request_report()
        self.directive = directive


class Pods:
    """Watches the namespace and runs a fake agent for each pod."""

    def __init__(self, tokens: Path) -> None:
        self._tokens = tokens
        self._core = client.CoreV1Api()
        self._starting: set[asyncio.Task[None]] = set()
        self.created: set[str] = set()
        """The UIDs of all pods seen so far."""
        self.agents: dict[str, FakeAgent] = {}
        """The running agents by pod UID."""

    async def follow(self) -> None:
        """Process pod events until canceled."""
        loop, arrived = asyncio.get_running_loop(), asyncio.Queue[tuple[str, Any]]()
        stream = watch.Watch()

        def read() -> None:
            while True:
                try:
                    for event in stream.stream(
                        self._core.list_namespaced_pod, NAMESPACE, resource_version=stream.resource_version
                    ):
                        if loop.is_closed():
                            return
                        loop.call_soon_threadsafe(arrived.put_nowait, (event["type"], event["object"]))
                    return
                except ProtocolError:  # The server closes watches that fall behind.
                    pass

        threading.Thread(target=read, daemon=True).start()  # Not joined, because the watch may block forever.
        try:
            while True:
                self._handle_event(*await arrived.get())
        finally:
            stream.stop()
            for agent in self.agents.values():
                agent.task.cancel()

    def _handle_event(self, kind: str, pod: Any) -> None:
        uid = pod.metadata.uid
        if kind == "DELETED":
            if uid in self.agents:
                self.agents.pop(uid).task.cancel()
            return
        self.created.add(uid)
        if pod.status.phase == "Running" and uid not in self.agents:
            starting = asyncio.create_task(self._start(pod))
            self._starting.add(starting)
            starting.add_done_callback(self._starting.discard)

    async def _start(self, pod: Any) -> None:
        """Request a pod-bound token, which kwok does not mount, and start the pod's agent."""
        metadata = pod.metadata
        owner = metadata.owner_references[0]
        body = client.AuthenticationV1TokenRequest(
            spec=client.V1TokenRequestSpec(
                audiences=[names.token_audience(NAMESPACE, owner.name, owner.uid)],
                bound_object_ref=client.V1BoundObjectReference(
                    api_version="v1", kind="Pod", name=metadata.name, uid=metadata.uid
                ),
            )
        )
        ask = self._core.create_namespaced_service_account_token
        answer = await asyncio.to_thread(ask, "default", NAMESPACE, body)
        file = self._tokens / metadata.uid
        file.write_text(answer.status.token)
        file.with_name(agent_config.CA_BUNDLE_FILE).write_text(metadata.annotations[names.ANNOTATION_AGENT_SERVER_CA])
        if metadata.uid not in self.agents:
            self.agents[metadata.uid] = FakeAgent(pod, file)


@dataclass(frozen=True)
class Stage:
    description: str
    seconds: float
    calls: int
    """The number of API requests that the operator made."""


async def measure(pods: int) -> list[Stage]:
    stages: list[Stage] = []
    with tempfile.TemporaryDirectory() as directory, Progress() as progress:
        task = progress.add_task("start", total=8)
        seen = Pods(Path(directory))
        following = asyncio.create_task(seen.follow())

        async def stage(description: str, is_done: Callable[[], bool]) -> None:
            progress.update(task, description=description)
            started_at, calls = time.monotonic(), requests()
            while not is_done():
                if time.monotonic() > started_at + TIMEOUT_SECONDS:
                    raise TimeoutError(f"{description}: not within {TIMEOUT_SECONDS:.0f} s; {len(seen.created)} pods")
                await asyncio.sleep(0.02)
            stages.append(Stage(description, time.monotonic() - started_at, requests() - calls))
            progress.advance(task)

        def run(attempt: int) -> bool:
            directives = [agent.directive for agent in seen.agents.values()]
            return len(directives) == pods and all(item.run and item.attempt == attempt for item in directives)

        selector = {"nodeSelector": FAKE_NODE_LABELS, "terminationGracePeriodSeconds": 1}
        body = jobs.script(NAME, "pass", nodes=pods, podTemplate={"spec": selector})
        kubectl("apply", "-n", NAMESPACE, "-f", "-", stdin=body)
        await stage(f"apply to {pods} pods created", lambda: len(seen.created) == pods)
        await stage("then until all ranks are started", lambda: run(1))
        next(iter(seen.agents.values())).fail()
        await stage("rank failure to all ranks restarted", lambda: run(2))
        lost, known = kubectl("get", "pods", "-n", NAMESPACE, "-o", "name").stdout.split()[:LOST], len(seen.created)
        by_force = ("delete", "-n", NAMESPACE, *lost, "--grace-period=0", "--force", "--wait=false")
        losing = asyncio.create_task(asyncio.to_thread(kubectl, *by_force))
        await stage(
            f"{LOST} pods are deleted by force: until all are recreated", lambda: len(seen.created) == known + LOST
        )
        await losing
        await stage("then until all ranks are restarted", lambda: run(3))

        await asyncio.to_thread(kubectl, "delete", "dsj", NAME, "-n", NAMESPACE)
        await stage("job deletion to all pods removed", lambda: not seen.agents)
        many = [
            jobs.script(f"{NAME}-{number}", "pass", nodes=1, podTemplate={"spec": selector}) for number in range(pods)
        ]
        creating = asyncio.create_task(
            asyncio.to_thread(kubectl, "create", "-n", NAMESPACE, "-f", "-", stdin=yaml.safe_dump_all(many))
        )
        await stage(f"{pods} single-pod jobs: creation to all running", lambda: run(1))
        await creating
        until, before = time.monotonic() + TRAINED_SECONDS, operator_seconds()
        await stage(f"{TRAINED_SECONDS:.0f} s of training in those jobs", lambda: time.monotonic() > until)
        share = (operator_seconds() - before) / TRAINED_SECONDS
        stages[-1] = replace(
            stages[-1], description=f"{stages[-1].description}, with the operator using {share:.0%} of a core"
        )
        following.cancel()
    return stages


def operator_seconds() -> float:
    """Return the operator's total CPU time in seconds."""
    fields = Path(f"/proc/{operator_pid()}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def requests() -> int:
    """Return the operator's total number of API requests."""
    text = kubectl("get", "--raw", "/metrics").stdout
    counted = re.findall(
        rf'^apiserver_flowcontrol_dispatched_requests_total{{flow_schema="{OPERATOR}".*}} (\S+)$', text, re.MULTILINE
    )
    return int(sum(map(float, counted)))


FLOW = {
    "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
    "kind": "FlowSchema",
    "metadata": {"name": OPERATOR},
    "spec": {
        "priorityLevelConfiguration": {"name": "workload-high"},
        "matchingPrecedence": 500,
        "rules": [
            {
                "subjects": [{"kind": "ServiceAccount", "serviceAccount": {"name": OPERATOR, "namespace": SYSTEM}}],
                "resourceRules": [
                    {
                        "verbs": ["*"],
                        "apiGroups": ["*"],
                        "resources": ["*"],
                        "clusterScope": True,
                        "namespaces": ["*"],
                    }
                ],
            }
        ],
    },
}


@contextmanager
def fake_nodes() -> Iterator[None]:
    layout = Layout.from_environment()
    with locking.exclusive(layout):
        binaries.ensure(layout, [KWOK])
    nodes = [
        {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": f"fake-{number}", "labels": FAKE_NODE_LABELS, "annotations": FAKE_NODE_LABELS},
        }
        for number in range(NODES)
    ]
    with tempfile.TemporaryDirectory() as directory:
        files = go_build.download_source(("sigs.k8s.io/kwok", KWOK.version), Path(directory)) / "kustomize/stage"
        stages = [file for stage in STAGES for file in sorted((files / stage).glob("*.yaml"))]
        wanted = [file.read_text() for file in stages if file.name != "kustomization.yaml"]
        (Path(directory) / "stages.yaml").write_text("\n---\n".join(wanted))
        command = [
            str(layout.store / KWOK.key / "kwok"),
            f"--kubeconfig={layout.kubeconfig}",
            f"--config={directory}/stages.yaml",
            "--manage-nodes-with-annotation-selector=" + ",".join("=".join(pair) for pair in FAKE_NODE_LABELS.items()),
        ]
        with (layout.log / "kwok.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as kwok:
            try:
                kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(nodes))
                kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=120s")
                yield
            finally:
                kubectl("delete", "namespace", NAMESPACE, "--timeout=300s", check=False)
                kubectl("delete", "node", "-l", ",".join("=".join(pair) for pair in FAKE_NODE_LABELS.items()))
                kwok.terminate()


def section(pods: int, stages: list[Stage]) -> str:
    rows = "\n".join(
        f"| {item.description} | {item.seconds:.1f} s | {item.calls} | {item.calls / pods:.2f} |" for item in stages
    )
    return f"""## One large job

Measured with `make bench NAME=large-job ARGS={pods}` on {datetime.now(UTC):%Y-%m-%d},
commit {get_commit()}, on {describe_machine()}.
The job has {pods} pods on {NODES} nodes simulated by kwok. The API server, scheduler, controllers and operator are real
and run on the same machine. Fake agents connect with their pods' tokens.

| measurement | time | operator API requests | requests per pod |
| --- | --- | --- | --- |
{rows}
"""


def main() -> None:
    pods = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
    settings = client.Configuration()
    config.load_kube_config(str(jobs.kubeconfig()), client_configuration=settings)
    settings.proxy = None
    client.Configuration.set_default(settings)
    install()
    kubectl("apply", "-f", "-", stdin=FLOW)
    address = kubectl(
        "get", "service", f"{OPERATOR}-agent-server", "-n", SYSTEM, "-o", "jsonpath={.spec.clusterIP}"
    ).stdout
    resolve = socket.getaddrinfo
    # The agent server's certificate is for its Service name, which the host cannot resolve.
    socket.getaddrinfo = lambda host, *rest, **more: resolve(
        address if host == AGENT_SERVER_HOST else host, *rest, **more
    )
    with fake_nodes():
        kubectl("create", "namespace", NAMESPACE)
        stages = asyncio.run(measure(pods))
    markdown = section(pods, stages)
    benchmark_report.write(markdown)
    print(markdown)
