"""The test suites, which `make test SUITE=name` runs.

A test joins suites with `@pytest.mark.suite("name", ...)`. The mark closest to the test wins, so a function can leave
the suite of its module. A test without a mark is in the default suite.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

DEFAULT = "default"


@dataclass(frozen=True, kw_only=True)
class Suite:
    description: str
    needs: str
    paths: tuple[str, ...]
    """The suite's tests are below these paths. Other modules are not even imported."""
    uses_cluster: bool = False
    """Whether the local cluster is started, and the images are built, before the tests."""
    is_parallel: bool = False
    """Whether several pytest-xdist workers share the tests. Otherwise they run one by one and show their output."""
    timeout_seconds: int = 900
    """The limit for each test that has no `timeout` mark."""
    environment: Mapping[str, str] = field(default_factory=dict)
    options: tuple[str, ...] = ()
    """Additional arguments for pytest."""


BUILD_TIMEOUT_SECONDS = 3600

SUITES = {
    DEFAULT: Suite(
        description="Static checks, unit, simulation and component tests, and the main promises with real pods",
        needs="root",
        paths=("tests/e2e", "tests/component", "tests/sim", "tests/unit", "tests/contract"),
        uses_cluster=True,
        is_parallel=True,
        environment={"GUARD_SECONDS": "300"},  # This limits what a broken wait costs.
    ),
    "operator": Suite(
        description="Failovers, CA rotation, long pauses and more installations; run it after a change in operator/",
        needs="the local cluster's binaries",
        paths=("tests/component/operator",),
        is_parallel=True,
    ),
    "trainer": Suite(
        description="More configurations of the built-in trainer; run it after a change in trainer_image/",
        needs="the local cluster's binaries",
        paths=("tests/component",),
        is_parallel=True,
    ),
    "models": Suite(
        description="A tiny copy of each published model trains, resumes and exports; GOLDEN=write updates the support table",
        needs="nothing else",
        paths=("tests/component/train",),
    ),
    "scripts": Suite(
        description="More launchers, frameworks, hangs and pip errors; run it after a change in the hook or the agent",
        needs="the local cluster's binaries",
        paths=("tests/component",),
        is_parallel=True,
    ),
    "ray": Suite(
        description="Real Ray in two agents, and the trainer of verl with imitated workers",
        needs="the local cluster's binaries",
        paths=("tests/component",),
    ),
    "trackers": Suite(
        description="Restarted jobs with the real clients of Weights & Biases, MLflow and SwanLab",
        needs="1 GB of disk",
        paths=("tests/component/agent",),
    ),
    "gpus": Suite(
        description="The simulated GPUs, and the real loops of Megatron and torchtitan on them",
        needs="g++",
        paths=("tests/component/gpus", "tests/component/agent/test_fork_equivalence.py"),
    ),
    "gpu-pods": Suite(
        description="GPU and NCCL faults and the self-test, with real pods on simulated GPUs",
        needs="root and g++",
        paths=("tests/e2e",),
        uses_cluster=True,
    ),
    "gpu-image": Suite(
        description="The released trainer image for CUDA 13 and 12 on simulated GPUs; run it after a change in its Dockerfile",
        needs="root, conda-forge and 25 GB of disk",
        paths=("tests/e2e",),
        uses_cluster=True,
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
    ),
    "pods": Suite(
        description="Upgrades, outages, lost nodes, tenants, the plugin and more faults with real pods; run it before a release",
        needs="root",
        paths=("tests/e2e",),
        uses_cluster=True,
    ),
    "guides": Suite(
        description="The commands in the tutorial and the task guides that can run on CPUs",
        needs="root",
        paths=("tests/e2e",),
        uses_cluster=True,
    ),
    "localcluster": Suite(
        description="The local cluster itself, which is stopped and started several times",
        needs="root",
        paths=("tests/e2e",),
        uses_cluster=True,
    ),
    "vm": Suite(
        description="Soft-RoCE, huge pages, and a node with a real pod on cgroup v2, in a virtual machine",
        needs="root on x86-64 Debian",
        paths=("tests/vm",),
    ),
    "newest": Suite(
        description="The chart, the examples and native PodGroups on the newest Kubernetes",
        needs="a build from source",
        paths=("tests/component/operator", "tests/component/scheduling"),
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
        environment={"DEEPSEEKJOB_KUBERNETES": "newest"},
    ),
    "kueue": Suite(
        description="Queuing, preemption and topology with the real Kueue controller",
        needs="a build from source",
        paths=("tests/component/scheduling",),
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
    ),
    "volcano": Suite(
        description="Gangs, queues and topology with the real Volcano scheduler",
        needs="a build from source",
        paths=("tests/component/scheduling",),
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
    ),
    "elastic": Suite(
        description="The real trainer from 3 nodes to 2 and back, with each sample used once",
        needs="the local cluster's binaries",
        paths=("tests/component/operator",),
    ),
    "upgrade": Suite(
        description="An upgrade from the baseline commit and the rollback, with running jobs and old agents",
        needs="the local cluster's binaries and the Git history",
        paths=("tests/component/operator",),
    ),
    "node-health": Suite(
        description="A script leaves a node that is flagged in the format of each preset, and stays if all are flagged",
        needs="the local cluster's binaries",
        paths=("tests/component/operator",),
    ),
    "network": Suite(
        description="Interface selection and slow-node detection on throttled links",
        needs="root and an idle host",
        paths=("tests/component/agent",),
    ),
    "network-policies": Suite(
        description="The NetworkPolicies under kube-network-policies",
        needs="root and a build from source",
        paths=("tests/component/operator",),
    ),
    "monitoring": Suite(
        description="Alerting rules, Grafana queries and dynamic accumulation with a real Prometheus and Alertmanager",
        needs="root on Debian",
        paths=("tests/component/operator", "tests/component/train/test_dynamic_accumulation.py"),
    ),
    "dashboard": Suite(
        description="The dashboard in Chromium, with synthetic jobs and a real hang",
        needs="root on Debian",
        paths=("tests/dashboard",),
        uses_cluster=True,
    ),
    "finetune": Suite(
        description="The fine-tuning example with the published model, loaded with transformers 4.57 and 5",
        needs="root, the Hugging Face Hub and 12 GB of memory",
        paths=("tests/component/train", "tests/e2e"),
        uses_cluster=True,
    ),
    "trl": Suite(
        description="Chat preprocessing compared with TRL, and losses compared with a plain loop",
        needs="the Hugging Face Hub",
        paths=("tests/component/train",),
    ),
    "attacks": Suite(
        description="Hostile objects, reports and connections at once, while another tenant's job recovers",
        needs="the local cluster's binaries and an idle host",
        paths=("tests/component/operator",),
    ),
    "soak": Suite(
        description="20,000 simulated scenarios, long jobs and long outages; resumes if it is interrupted",
        needs="root, the Hugging Face Hub and several hours",
        paths=("tests/unit", "tests/sim", "tests/component", "tests/e2e"),
        uses_cluster=True,
        options=("-p", "tests.support.plugins.resumption"),
    ),
}


def describe_suites() -> str:
    """Return a table of all suites for the terminal."""
    return "\n".join(f"  {name:17} {suite.description}. Needs {suite.needs}." for name, suite in SUITES.items())
