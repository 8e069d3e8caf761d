"""The test suites, which `make test SUITE=name` runs. Tests are grouped by what they need.

A test joins suites with `@pytest.mark.suite("name", ...)`. The mark closest to the test wins, so a function can leave
the suite of its module. A test without a mark is in the quick suite if that suite's paths include it, and otherwise in
the slow suite. A new test that starts a server, an agent or a rank therefore joins `make test` only through `STORIES`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

QUICK = "quick"
SLOW = "slow"
GPU = "gpu"
STORIES = tuple(
    f"tests/component/operator/test_stories.py::test_{name}"
    for name in (
        "kill",
        "hang",
        "lost_pod",
        "drain",
        "damaged_save",
        "operator_restart",
        "zero3_resume",
        "trainer_resume",
    )
)
STORIES += ("tests/component/local/test_command.py::test_run_survives_a_kill_and_continues_after_ctrl_c",)
"""Only these tests of the quick suite may start a server, an agent or a rank."""
QUICK_COMPONENT_MODULES = (
    "tests/component/agent/test_store_conformance.py",
    "tests/component/agent/test_uploader.py",
    "tests/component/operator/test_certificates.py",
    "tests/component/train/test_chat_encoding.py",
    "tests/component/train/test_export.py",
    "tests/component/train/test_mfu.py",
    "tests/component/train/test_moe_balance.py",
    "tests/component/train/test_pretrained.py",
    "tests/component/train/test_storage.py",
    "tests/component/train/test_transformers_config.py",
)
"""The tests without a mark in these modules start no process, but share fixtures with tests that do."""


@dataclass(frozen=True, kw_only=True)
class Suite:
    description: str
    needs: str
    paths: tuple[str, ...]
    """The suite's tests are below these paths or have these IDs. Other modules are not even imported."""
    needs_root: bool = False
    """Whether the suite refuses to start on a host that cannot run pods. Other suites skip single tests."""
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
    QUICK: Suite(
        description="Static checks, the tests that start no server, agent or rank, and the stories with real processes",
        needs="x86-64 Linux, and neither root nor a compiler",
        paths=(*STORIES, *QUICK_COMPONENT_MODULES, "tests/sim", "tests/unit", "tests/contract"),
        is_parallel=True,
        environment={"GUARD_SECONDS": "300"},  # This limits what a broken wait costs.
    ),
    SLOW: Suite(
        description="Component tests with real processes, and the main promises with real pods",
        needs="Linux. It skips the tests that need root or g++ if it lacks them",
        paths=(
            "tests/e2e",
            "tests/component",
            "tests/unit/agent/preflight/test_preflight.py",
            "tests/unit/tools/test_host.py",
        ),
        uses_cluster=True,
        is_parallel=True,
        environment={"GUARD_SECONDS": "300"},
    ),
    "components": Suite(
        description="More cases for the operator, the agent and the trainer, elastic jobs and upgrades",
        needs="the same as the slow suite",
        paths=("tests/component",),
        is_parallel=True,
    ),
    "frameworks": Suite(
        description="Real Lightning, TRL, Ray, verl and trackers, and Megatron and torchtitan on simulated GPUs",
        needs="g++, the Hugging Face Hub and 12 GB of memory",
        paths=("tests/component",),
    ),
    "stacks": Suite(
        description="The Trainer, Accelerate and Lightning with PyTorch 2.1 and 2.6 and the libraries of their time",
        needs="x86-64 and conda-forge",
        paths=("tests/component",),
    ),
    "package": Suite(
        description="The wheel without lock files, at the newest and the lowest versions, and the README's fine-tune",
        needs="PyPI, the Hugging Face Hub and 15 GB of disk",
        paths=("tests/component/local/test_package.py",),
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
    ),
    "pods": Suite(
        description=(
            "Outages, lost nodes, GPU faults, tenants, the plugin, the dashboard and the guides, with real pods"
        ),
        needs="root on Debian, g++, the Hugging Face Hub and 12 GB of memory",
        needs_root=True,
        paths=("tests/e2e", "tests/dashboard"),
        uses_cluster=True,
    ),
    "projects": Suite(
        description="Public training projects, each started with one `run` and resumed after a killed rank",
        needs="root on Debian and PyPI",
        needs_root=True,
        paths=("tests/e2e",),
        uses_cluster=True,
    ),
    "integrations": Suite(
        description=(
            "The newest Kubernetes with real Kueue, Volcano, NetworkPolicies and Prometheus, and the agent on arm64"
        ),
        needs="root on Debian and builds from source",
        needs_root=True,
        paths=("tests/component",),
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
        environment={"DEEPSEEKJOB_KUBERNETES": "newest"},
    ),
    "storage": Suite(
        description="Checkpoints on NFS, on s3fs, on a mount without rename and links, and in Ceph RGW",
        needs="root on x86-64 Debian and FUSE",
        needs_root=True,
        paths=("tests/component", "tests/vm"),
    ),
    "host": Suite(
        description="Attacks, throttled links, a virtual machine, the GPU images and restarts of the local cluster",
        needs="root on an idle x86-64 Debian host, conda-forge and 25 GB of disk",
        needs_root=True,
        paths=("tests/component", "tests/vm", "tests/e2e"),
        uses_cluster=True,
        timeout_seconds=BUILD_TIMEOUT_SECONDS,
    ),
    GPU: Suite(
        description="The trainer, its kernels and its memory estimate, and scripts under `deepseekjob run`, on a GPU",
        needs="one NVIDIA GPU, or g++ and SIMULATED_GPU=1",
        paths=("tests/component/gpus",),
        is_parallel=True,
        environment={"SIMULATED_GPU": "0", "HF_HUB_OFFLINE": "1"},
    ),
    "soak": Suite(
        description="20,000 simulated scenarios, long jobs and long outages; resumes if it is interrupted",
        needs="root, the Hugging Face Hub and several hours",
        needs_root=True,
        paths=("tests/unit", "tests/sim", "tests/component", "tests/e2e"),
        uses_cluster=True,
        options=("-p", "tests.support.plugins.resumption"),
    ),
}
ALL = tuple(name for name in SUITES if name not in (GPU, "soak"))
"""`make test SUITE=all` runs these suites. The nightly workflow runs them too."""


def describe_suites() -> str:
    """Return a table of all suites for the terminal."""
    rows = [f"  {name:13} {suite.description}.\n{'':15} Needs {suite.needs}." for name, suite in SUITES.items()]
    return "\n".join([*rows, f"  {'all':13} Every suite except gpu and soak."])
