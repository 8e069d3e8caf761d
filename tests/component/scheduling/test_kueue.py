"""Jobs with the real Kueue controller, kube-scheduler, operator, agents and S3 server.

Run with `make test SUITE=integrations`.
"""

import asyncio
import json
import pydoc_data.topics
import uuid
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.schedulers.kueue import ANNOTATION_GATES, LABEL_PRIORITY_CLASS, LABEL_QUEUE
from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support import WORKLOADS
from tests.support.processes.agents import build_fake_trainer_environ
from tests.support.processes.live_job import LiveJob
from tests.support.processes.schedulers import KUEUE_API, RACK, add_node, create_objects, run_kube_scheduler, run_kueue
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("integrations")

GPU = "example.com/gpu"
NODES = ("a-1", "a-2", "b-1", "b-2", "b-3", "b-4")
"""The first letter is the rack. The quota is for three GPUs."""
STEPS = 120
TRAINING_SECONDS = 900.0


def build_object(kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": KUEUE_API, "kind": kind, "metadata": {"name": name}, **fields}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    directory = tmp_path_factory.mktemp("kueue")
    with api_server.running(directory) as api, run_kube_scheduler(api, directory), run_kueue(api, directory):
        for name in NODES:
            add_node(api, name, rack=name[0])
        quotas = [{"name": GPU, "nominalQuota": 3}, {"name": "memory", "nominalQuota": "100Gi"}]
        queue = {
            "namespaceSelector": {},
            "preemption": {"withinClusterQueue": "LowerPriority"},
            "resourceGroups": [
                {"coveredResources": [GPU, "memory"], "flavors": [{"name": "gpu", "resources": quotas}]}
            ],
        }
        flavor = {"nodeLabels": {"pool": "gpu"}, "topologyName": "racks"}
        levels = [{"nodeLabel": RACK}, {"nodeLabel": "kubernetes.io/hostname"}]
        create_objects(
            api,
            build_object("Topology", "racks", spec={"levels": levels}),
            build_object("ResourceFlavor", "gpu", spec=flavor),
            build_object("ClusterQueue", "shared", spec=queue),
            build_object("WorkloadPriorityClass", "urgent", value=1000),
        )
        yield api


@dataclass
class Team:
    """A namespace with a queue, and a kubelet stand-in for each of its jobs."""

    api: ApiServer
    directory: Path
    s3: S3Server
    namespace: str = field(default_factory=lambda: f"team-{uuid.uuid4().hex[:8]}")
    kubelets: dict[str, Pods] = field(default_factory=dict)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def submit(
        self,
        name: str,
        priority_class: str = "",
        gpus: int = 1,
        behavior: tuple[str, ...] = ("train-per-attempt", "13"),
        **spec: Any,
    ) -> LiveJob:
        """Apply a job. Without `training`, its ranks idle after step 13, and one step later in each further attempt."""
        job = LiveJob(self.api, self.namespace, name)
        job.labels |= {LABEL_QUEUE: "default"} | ({LABEL_PRIORITY_CLASS: priority_class} if priority_class else {})
        store = {"endpoint": self.s3.endpoint, "region": "us-east-1", "pathStyle": True}
        checkpoint: dict[str, Any] = {"path": f"s3://{self.s3.bucket}/runs", "s3": store}
        environment = {"OMP_NUM_THREADS": "1"}
        script = None
        if "training" in spec:
            script = WORKLOADS / "poisoned_rank.py"
        else:
            environment |= build_fake_trainer_environ(*behavior)
            spec["training"] = {"steps": 100}
        spec["training"] |= {"checkpointEverySteps": 1000, "snapshots": {"everySteps": 10}}
        containers = [{"name": "trainer", "resources": {"limits": {GPU: gpus}}}]
        job.apply(checkpoint=checkpoint, podTemplate={"spec": {"containers": containers}}, **spec)
        if name not in self.kubelets:
            self.kubelets[name] = Pods(job, self.directory, self.s3.environment() | environment, script)
            self.kubelets[name].has_scheduler = True
            self.tasks.append(asyncio.create_task(self.kubelets[name].run()))
        return job

    def get_workload(self, job: LiveJob) -> dict[str, Any]:
        (workload,) = self.api.get("workloads", "-n", self.namespace, "-l", f"ciuic.io/job={job.name}")["items"]
        return dict(workload)

    def get_condition(self, job: LiveJob, kind: str) -> dict[str, Any]:
        return next((c for c in self.get_workload(job)["status"]["conditions"] if c["type"] == kind), {})

    def read_losses(self, job: LiveJob) -> list[tuple[int, float]]:
        """Return the step and loss of every step that the job has run, including repeated ones."""
        logs = sorted(self.directory.glob(f"{job.name}-0-*/agent.log"))
        lines = [line for log in logs for line in log.read_text().split("\n")[:-1] if '"kind": "step"' in line]
        return [(record["step"], record["loss"]) for record in (json.loads(line[line.index("{") :]) for line in lines)]

    def read_final_tensors(self, job: LiveJob) -> list[bytes]:
        """Return the tensor data of each rank's final checkpoint shard, without the safetensors header."""
        run = self.s3.bucket_path / "runs" / self.namespace / job.name
        shards = [path.read_bytes() for path in sorted(run.glob(f"steps/*{STEPS}.a*/rank-*")) if path.suffix != ".json"]
        return [shard[8 + int.from_bytes(shard[:8], "little") :] for shard in shards]


@pytest.fixture
async def team(api: ApiServer, operator: OperatorProcess, tmp_path: Path) -> AsyncIterator[Team]:
    team = Team(api, tmp_path, S3Server(tmp_path / "s3"))
    api.create_namespace(team.namespace)
    # Kueue sends every pod without a managed owner to a queue with this name, which would admit it a second time.
    queue = build_object("LocalQueue", "default", spec={"clusterQueue": "shared"})
    api.kubectl("create", "-n", team.namespace, "-f", "-", stdin=queue)
    team.s3.start()
    await operator.start()
    yield team
    for task in team.tasks:
        task.cancel()
    for kubelet in team.kubelets.values():
        kubelet.stop()
        print(kubelet.log())
    team.s3.stop()
    api.kubectl("delete", "dsj,workloads,pods", "--all", "-n", team.namespace, "--grace-period=0", "--force")


def list_nodes(job: LiveJob) -> list[str]:
    """Return the nodes of a job's pods in rank order, with spares last."""
    pods = sorted(job.pods().values(), key=lambda pod: pod["metadata"]["labels"]["ciuic.io/slot"])
    return [pod["spec"].get("nodeName", "") for pod in pods]


async def wait_for_message(job: LiveJob, text: str) -> dict[str, Any]:
    await eventually(f"the status says {text!r}", lambda: text in job.status().get("message", ""), pause=0.2)
    print(f"{job.name}: {job.status()['message']}")
    return job.status()


async def test_queueing_placement_and_replacement(team: Team, operator: OperatorProcess) -> None:
    first = team.submit("first", scheduling={"topology": {"key": RACK}}, watchdog={"spares": 1})
    await first.wait_for_status("it runs with a spare", state="Running", highestStep=13, readySpares=1)
    assert list_nodes(first) == ["b-1", "b-2", "b-3"], "only rack b has room for the spare too"
    assert len(team.api.get("workloads", "-n", team.namespace)["items"]) == 1
    assert team.get_condition(first, "PodsReady")["status"] == "True"

    second = team.submit("second")
    status = await wait_for_message(second, f"insufficient unused quota for {GPU}")
    assert (status["state"], status["reason"], second.pods()) == ("Suspended", "Queued", {})

    admitted = team.get_condition(first, "Admitted")
    await operator.kill()
    await operator.start()
    first.kubectl("delete", "pod", "first-1-1", "--wait=false")

    def is_replaced() -> bool:
        assert len(first.pods()) <= 3, "the pods exceed the quota"
        return list_nodes(first) == ["b-1", "b-3", "b-2"]

    await eventually("the spare takes over and is replaced", is_replaced, pause=0.1)
    await first.wait_for_status("it runs again", state="Running", attempt=2, readySpares=1)
    assert team.get_condition(first, "Admitted") == admitted

    first.kubectl("patch", "dsj", "first", "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
    await second.wait_for_status("it gets the quota", state="Running", highestStep=13)
    nodes = list_nodes(second)
    admitted = team.get_condition(second, "Admitted")
    second.kubectl("delete", "pod", "second-0-0", "--wait=false")
    status = await second.wait_for_status("a new pod replaces it", state="Running", attempt=2)
    assert (list_nodes(second), team.get_condition(second, "Admitted")) == (nodes, admitted)
    assert status["checkpoints"]["restored"]["step"] == 13

    second.kubectl("annotate", "dsj", "second", f"ciuic.io/avoid-nodes={nodes[0]}")
    await second.wait_for_status("it is admitted on other nodes", state="Running", attempt=3)
    assert nodes[0] not in list_nodes(second)

    workload = team.get_workload(second)["metadata"]["name"]
    second.kubectl("patch", "workload", workload, "--type=merge", "-p", '{"spec": {"active": false}}')
    await wait_for_message(second, "set its spec.active to true")
    second.kubectl("patch", "workload", workload, "--type=merge", "-p", '{"spec": {"active": true}}')
    status = await second.wait_for_status("it is reactivated", state="Running", attempt=4)
    assert status["restarts"]["total"] == 1

    third = team.submit("third", priority_class="typo")
    await wait_for_message(third, "is typo, but no WorkloadPriorityClass has that name")
    team.submit("third")
    await wait_for_message(third, "insufficient unused quota")
    team.submit("third", priority_class="urgent")
    await third.wait_for_status("its new priority preempts the other job", state="Running")


async def test_default_priority_and_admission_gates(team: Team) -> None:
    def read_priority(job: LiveJob) -> int:
        return int(team.get_workload(job)["spec"]["priority"])

    running = team.submit("running")
    await running.wait_for_status("it runs", state="Running", highestStep=13)
    gated = team.submit("gated")
    await wait_for_message(gated, "insufficient unused quota")
    gated.kubectl("annotate", "dsj", "gated", f"{ANNOTATION_GATES}=example.com/budget,example.com/data")
    await wait_for_message(gated, "gated by: example.com/budget,example.com/data")

    create_objects(team.api, build_object("WorkloadPriorityClass", "default", value=100))
    try:
        await eventually("the waiting job gets the default class", lambda: read_priority(gated) == 100, pause=0.5)
        gated.kubectl("annotate", "--overwrite", "dsj", "gated", f"{ANNOTATION_GATES}=example.com/data")
        await eventually(
            "one gate is left",
            lambda: team.get_workload(gated)["metadata"]["annotations"][ANNOTATION_GATES] == "example.com/data",
            pause=0.5,
        )
        assert (read_priority(running), running.status()["state"], gated.pods()) == (0, "Running", {})
        assert "SpecIgnored" not in dict(running.events())

        gated.kubectl("annotate", "dsj", "gated", f"{ANNOTATION_GATES}-")
        await gated.wait_for_status("it preempts the other job", state="Running")
        await eventually("the preempted job gets the default class", lambda: read_priority(running) == 100, pause=0.5)
    finally:
        team.api.kubectl("delete", "workloadpriorityclass", "default")


@pytest.mark.time_scale(3)
async def test_waiting_job_lets_others_be_admitted_and_still_reaches_its_limit(team: Team) -> None:
    """With `blockAdmission`, a Workload without ready pods would stop all queues, even those with free quota."""
    faulty = team.submit("faulty", behavior=("crash", "1"), watchdog={"restarts": {"max": 4}})

    def waits_long() -> bool:
        status = faulty.status()
        return "Restart 4 of 4" in status.get("message", "") and not faulty.pods()

    await eventually("it waits without pods", waits_long, TRAINING_SECONDS, pause=0.2)
    other = team.submit("other")
    await other.wait_for_status("it gets the quota", state="Running")
    assert waits_long() and len(team.api.get("workloads", "-n", team.namespace)["items"]) == 1

    other.kubectl("patch", "dsj", "other", "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
    status = await faulty.wait_for_status("it fails", TRAINING_SECONDS, state="Failed", reason="RestartLimitExceeded")
    assert status["restarts"]["total"] == 4


async def test_unreadable_spec_does_not_prevent_preemption(team: Team) -> None:
    low = team.submit("low")
    await low.wait_for_status("it runs", state="Running", highestStep=13)
    patch = {"spec": {"env": [{"name": name, "value": "x" * 50_000} for name in "AB"]}}
    low.kubectl("patch", "dsj", "low", "--type=merge", "-p", json.dumps(patch))
    await eventually("it cannot be parsed", lambda: "SpecIgnored" in dict(low.events()), pause=0.2)
    high = team.submit("high", priority_class="urgent")
    await high.wait_for_status("it preempts the other job", state="Running")
    assert not low.pods()

    low.kubectl("patch", "dsj", "low", "--type=merge", "-p", '{"spec": {"env": null}}')
    high.kubectl("patch", "dsj", "high", "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
    status = await low.wait_for_status("it resumes", state="Running", attempt=2)
    assert (status["checkpoints"]["restored"]["step"], status["restarts"]["total"]) == (13, 0)


async def test_preempted_training_is_bit_identical(team: Team, tmp_path: Path) -> None:
    (tmp_path / "manual.txt").write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([tmp_path / "manual.txt"], tmp_path / "tokens", Options(held_out_every=10))
    training = {
        "trackers": ["JsonStdout"],
        "steps": STEPS,
        "data": {"path": str(tmp_path / "tokens")},
        "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
        "sequenceLength": 32,
        "accumulation": {"steps": 1},
    }
    low = team.submit("low", training=training)
    await eventually("it trains", lambda: len(team.read_losses(low)) >= 3, TRAINING_SECONDS, pause=0.2)
    high = team.submit("high", priority_class="urgent")
    await high.wait_for_status("it preempts the other job", state="Running")
    status = await wait_for_message(low, "insufficient unused quota")
    stopped_at = status["checkpoints"]["lastCommitted"]["step"]
    assert 0 < stopped_at < STEPS and not low.pods()
    assert "Requeuing" in dict(low.events())

    high.kubectl("patch", "dsj", "high", "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
    await low.wait_for_status("it is admitted again", attempt=2)
    reference = team.submit("reference", training=training)
    status = await low.wait_for_status("it completes", TRAINING_SECONDS, state="Complete")
    assert (status["checkpoints"]["restored"]["step"], status["restarts"]["total"]) == (stopped_at, 0)
    await reference.wait_for_status("it gets the quota and completes", TRAINING_SECONDS, state="Complete", attempt=1)
    assert team.get_condition(low, "Finished")["reason"] == "Succeeded"
    assert [step for step, _ in team.read_losses(low)] == list(range(1, STEPS + 1)), "no step is lost or repeated"
    assert team.read_losses(low) == team.read_losses(reference)
    tensors = team.read_final_tensors(low)
    assert len(tensors) == 2 and tensors == team.read_final_tensors(reference)
    print(f"Preempted after step {stopped_at} of {STEPS}.")


async def test_job_with_a_wrong_key_frees_its_quota_and_trains_once_it_is_corrected(team: Team) -> None:
    blocked = team.submit("blocked", scheduling={"releaseAfterSeconds": 10})
    keys = team.kubelets["blocked"].environment
    keys["AWS_SECRET_ACCESS_KEY"] = "expired"
    await blocked.wait_for_status("the key is refused", reason="StoreRefused")

    second = team.submit("second")
    await second.wait_for_status("it gets the quota", state="Running", highestStep=13)
    status = await wait_for_message(blocked, "insufficient unused quota")
    assert status["problem"]["reason"] == "StoreRefused" and blocked.pods() == {}

    keys |= team.s3.environment()
    second.kubectl("delete", "dsj", "second", "--wait=false")
    second.kubectl("delete", "workloads,pods", "-l", "ciuic.io/job=second", "--wait=false")  # There is no collector.
    await blocked.wait_for_status("it trains", state="Running", highestStep=13)
    assert blocked.status()["restarts"]["total"] == 0 and "problem" not in blocked.status()
