"""Tests a whole job on cgroup v2, with the kubelet's default of killing a container whose process runs out of memory.

Emulation is slow, so only containerd, the kubelet and the pod run in the guest. The API server, the scheduler, the
operator and S3 run on the host.
"""

import re
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support import WORKLOADS
from tests.support.cluster import jobs
from tests.support.cluster.commands import bind_command
from tests.support.processes import schedulers
from tests.vm import machine
from tests.vm.guest import worker
from tests.vm.node_cache import VERSION, prepare_cache
from tools.localcluster import archives, builds, images, packages
from tools.localcluster.layout import Layout
from tools.processes import api_server, operator_process
from tools.processes.api_server import ApiServer
from tools.processes.s3_server import S3Server

pytestmark = machine.MARKS
IMAGE = "localhost/host-programs:1"
LIMIT_BYTES = 512 * 2**20
WAIT_SECONDS = 1200


def write_images(directory: Path) -> None:
    """Write the agent's image, and one that has only links into /usr, because unpacking a Python would take minutes."""
    host = Layout.from_environment()
    packages.ensure(host, {"python3": "/usr/bin/python3"})
    images.ctr(
        host, "images", "export", str(directory / "agent.image"), builds.qualify_name(builds.IMAGES["agent"].name)
    )
    with tarfile.open(directory / "layer.tar", "w") as layer:
        for name in ("/bin", "/lib", "/lib64", "/tmp"):
            layer.add(name, recursive=False)
    with (directory / "programs.image").open("wb") as archive:
        archives.write(archive, IMAGE, directory / "layer.tar", {"Env": ["PATH=/usr/bin"]})


def start_node(stack: ExitStack, api: ApiServer, prepared: Layout, directory: Path) -> None:
    write_images(prepared.cache)
    (prepared.cache / "kubeconfig").write_text(api.kubeconfig.read_text().replace("127.0.0.1", machine.HOST_ADDRESS))
    (port,) = api_server.free_ports(1)
    devices = [*machine.create_disk(prepared.cache, directory / "disk"), *machine.build_network_options(port)]
    command = machine.build_command(worker.__name__, directory, VERSION, str(port), memory_mib=2048)
    stack.callback((directory / "disk").unlink)
    qemu = stack.enter_context(schedulers.run_process([*command, *devices], directory / "qemu.log"))

    def is_ready() -> bool:
        assert qemu.poll() is None, machine.describe_console(directory)
        return " Ready " in api.run("get", "node", worker.NODE_NAME).stdout

    jobs.wait_until("the node is ready", is_ready, lambda: machine.describe_console(directory), WAIT_SECONDS)
    # No controller is running to remove the not-ready taint, or to publish the certificate that pods mount.
    api.kubectl("patch", "node", worker.NODE_NAME, "--type=merge", "-p", '{"spec": {"taints": null}}')
    api.kubectl("create", "configmap", "kube-root-ca.crt", "--from-literal=ca.crt=")


def build_job(s3: S3Server) -> dict[str, Any]:
    endpoint = {"endpoint": f"http://{machine.HOST_ADDRESS}:{s3.port}", "region": "us-east-1", "pathStyle": True}
    container = {"name": "trainer", "volumeMounts": [{"name": "programs", "mountPath": "/usr", "readOnly": True}]}
    return jobs.script(
        "counter",
        "",
        nodes=1,
        ranksPerNode=2,
        image=IMAGE,
        command=["python3", "-c", (WORKLOADS / "commanded_counter.py").read_text()],
        resources={"requests": {"cpu": "100m"}, "limits": {"cpu": "900m", "memory": str(LIMIT_BYTES)}},
        checkpoint={"path": f"s3://{s3.bucket}/vm", "secretName": "s3", "s3": endpoint, "directory": "/output"},
        podTemplate={
            "spec": {"containers": [container], "volumes": [{"name": "programs", "hostPath": {"path": "/usr"}}]}
        },
    )


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[jobs.TrainingJob]:
    prepared = Layout(tmp_path / "cache")
    prepare_cache(prepared)
    client = prepared.pki / "kubelet-client"
    flags = (f"--kubelet-client-certificate={client}.crt", f"--kubelet-client-key={client}.key")
    with ExitStack() as stack:
        api = stack.enter_context(api_server.running(tmp_path, VERSION, flags=flags))
        monkeypatch.setenv("KUBECONFIG", str(api.kubeconfig))
        start_node(stack, api, prepared, tmp_path)
        stack.enter_context(schedulers.run_kube_scheduler(api, tmp_path))
        operator = stack.enter_context(operator_process.operator_process(operator_process.grant(api), tmp_path))
        operator.launch(CIUIC_AGENT_SERVER_HOST=machine.HOST_ADDRESS, CIUIC_CHAOS_ALLOWED="true")
        s3 = S3Server(tmp_path / "s3")
        s3.start()
        stack.callback(s3.stop)
        schedulers.create_objects(api, jobs.SECRET | {"stringData": s3.environment()}, build_job(s3))
        yield jobs.TrainingJob(bind_command(api.kubectl_path, api.kubeconfig), "default", "counter", {})


def wait_for_checkpoint(job: jobs.TrainingJob, attempt: int) -> dict[str, Any]:
    """Wait until an attempt has a checkpoint of its own in S3, and return the status."""

    def has_saved(status: dict[str, Any]) -> bool:
        assert status.get("attempt", 0) <= attempt, job.describe()
        return bool((status.get("checkpoints", {}).get("lastCommitted") or {}).get("attempt") == attempt)

    return job.wait(f"attempt {attempt} has saved", has_saved, WAIT_SECONDS)


def test_job_resumes_after_a_killed_rank_and_after_running_out_of_memory(job: jobs.TrainingJob) -> None:
    wait_for_checkpoint(job, attempt=1)
    pods = job.uids()
    assert job.execute(0, "cat", "/proc/self/cgroup", "/sys/fs/cgroup/memory.oom.group").split() == ["0::/", "1"]
    assert f"rank 0 starts at step 0 with a limit of {LIMIT_BYTES} bytes" in job.log()

    job.execute(0, "/ciuic/bin/python", "-m", "ciuic_agent.chaos", "kill", "1")
    killed = wait_for_checkpoint(job, attempt=2)["failureHistory"][-1]
    assert "SIGKILL" in killed["cause"] and "memory" not in killed["cause"], killed

    job.execute(0, "touch", "/dev/shm/exhaust")
    exhausted = wait_for_checkpoint(job, attempt=3)["failureHistory"][-1]
    assert (exhausted["reason"], exhausted.get("signature")) == ("AgentRestarted", "OutOfMemory"), exhausted
    assert re.search(r"rank 1 starts at step [1-9]", job.log())

    job.execute(0, "touch", "/dev/shm/finish")
    status = job.wait("it is complete", lambda status: status["state"] == "Complete", WAIT_SECONDS)
    assert status["restarts"]["total"] == 2 and job.uids() == pods
