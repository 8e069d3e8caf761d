"""Each example is a valid job, and pods can be built from it."""

import ast
import re
from datetime import UTC, datetime
from typing import Any

import pytest
import yaml

from ciuic.protocol.accelerators import VENDORS
from ciuic_agent.ranks.launch import build_accelerator_variables
from ciuic_api import API_VERSION, KIND, names
from ciuic_api.launchers import expand_command
from ciuic_api.schema import quantity_bytes
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.pod.settings import HugePages, RdmaMode
from ciuic_api.status.job import JobStatus
from ciuic_api.training.memory_estimate import GIB, find_memory_warning
from ciuic_operator.model.world import Job
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from deepseekjob.manifests.validation import parse_submission
from tests.support import ROOT
from tools.localcluster.layout import BRIDGE_IP
from tools.recipes import EXAMPLES, RECIPES, Recipe

FILES = sorted((ROOT / "deploy/examples").rglob("*.yaml"))
DOCUMENTS: list[tuple[str, dict[str, Any]]] = [
    (file.name, document) for file in FILES for document in yaml.safe_load_all(file.read_text())
]
JOBS = [(name, document) for name, document in DOCUMENTS if document["kind"] == KIND]


def parse_spec(document: dict[str, Any]) -> JobSpec:
    """Parse a job's spec, copying the checkpoint path label into it as the webhook does."""
    path = document["metadata"].get("labels", {}).get(names.ANNOTATION_CHECKPOINT_PATH)
    spec = document["spec"]
    if path:
        spec = {**spec, "checkpoint": {**spec.get("checkpoint", {}), "path": path}}
    return JobSpec.model_validate(spec)


def example(file: str) -> JobSpec:
    (job,) = [document for name, document in JOBS if name == file]
    return parse_spec(job)


@pytest.mark.parametrize(("file", "document"), JOBS, ids=[name for name, _ in JOBS])
def test_an_example_is_a_valid_job(file: str, document: dict[str, Any]) -> None:
    """Parsing also catches misspelled fields, because the models reject unknown fields."""
    assert document["apiVersion"] == API_VERSION
    assert len(document["metadata"]["name"]) <= names.MAX_JOB_NAME
    spec = parse_spec(document)
    assert (spec.training is None) == (spec.command is not None)
    assert BRIDGE_IP not in str(document) or file == "tiny.yaml"  # The demo replaces the endpoint of this one.


def build_pod(document: dict[str, Any]) -> dict[str, Any]:
    job = Job(
        namespace="default",
        name=document["metadata"]["name"],
        uid="11111111-0000-0000-0000-000000000001",
        generation=1,
        created_at=datetime(2026, 11, 30, tzinfo=UTC),
        spec=parse_spec(document),
        status=JobStatus(),
        watchdog=True,
    )
    return build_rank_pod(
        job, 0, 0, Platform(server_url="wss://agent-server:8443/v1/agent", server_ca_pem="", cluster="c")
    )


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.file)
def test_recipe_fits_the_node_that_it_states(recipe: Recipe) -> None:
    text = (EXAMPLES / recipe.file).read_text()
    (training, ranks, budget) = recipe.plan()
    local_ranks = ranks // recipe.nodes
    assert re.search(f"{local_ranks} GPUs? of {recipe.gpu_gb} GB and {recipe.node_gib} GiB", text)
    assert parse_submission(text, recipe.file).warnings == ()
    assert recipe.read_job()["metadata"]["labels"].keys() == {names.LABEL_WATCHDOG, names.ANNOTATION_CHECKPOINT_PATH}
    needed = budget.estimate(training, ranks)
    assert find_memory_warning(training, ranks, budget) is None
    resources = build_pod(recipe.read_job())["spec"]["containers"][0]["resources"]
    requests = resources["limits"] | resources["requests"]
    assert (
        local_ranks * budget.sum_host_bytes(needed) <= quantity_bytes(requests["memory"]) <= 0.9 * recipe.node_gib * GIB
    )
    assert int(requests["nvidia.com/gpu"]) == local_ranks and int(requests["cpu"]) < 4 * local_ranks


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_readme_is_short_and_its_job_is_the_example(page: str) -> None:
    text = (ROOT / page).read_text()
    (job,) = re.findall(r"^apiVersion:.*?(?=^```)", text, re.MULTILINE | re.DOTALL)
    assert yaml.safe_load(job) == dict(JOBS)["first-job.yaml"] and len(text.splitlines()) <= 150


def test_recipes_are_estimated_with_the_published_parameter_counts() -> None:
    counts = {recipe.plan()[0].model.dimensions().parameters for recipe in RECIPES}
    assert counts == {1_777_088_000, 7_615_616_512, 14_770_033_664, 32_763_876_352, 15_706_484_224}


@pytest.mark.parametrize(("file", "document"), JOBS, ids=[name for name, _ in JOBS])
def test_pods_can_be_built_from_an_example(file: str, document: dict[str, Any]) -> None:
    pod = build_pod(document)
    (trainer,) = pod["spec"]["containers"]
    volumes = {volume["name"] for volume in pod["spec"]["volumes"]}
    assert {mount["name"] for mount in trainer["volumeMounts"]} == volumes


FIXED_DEVICE = re.compile(
    r"""gloo|nccl|cuda|nvidia|--cpu\b|cpu=true|use_cpu: true|(value|device|accelerator)(=|: )["']?cpu|\.to\(["']cpu""",
    re.IGNORECASE,
)


@pytest.mark.parametrize("file", [name for name, document in JOBS if document["spec"].get("accelerator") == "cpu"])
def test_only_the_accelerator_field_selects_the_device(file: str) -> None:
    (spec,) = [document["spec"] for name, document in JOBS if name == file]
    scripts = [text for name, document in DOCUMENTS if name == file for text in document.get("data", {}).values()]
    on_gpus = {key: value for key, value in spec.items() if key != "accelerator"}
    assert not FIXED_DEVICE.search("\n".join([*scripts, yaml.safe_dump(on_gpus)]))
    assert JobSpec.model_validate(on_gpus | {"accelerator": "nvidia"}).vendor.device == "cuda"


@pytest.mark.parametrize(
    ("accelerator", "expected"),
    [
        ("cpu", ("--use_cpu=true", "--bf16=false", "--ddp_backend=gloo")),
        ("nvidia", ("--use_cpu=false", "--bf16=true", "--ddp_backend=nccl")),
    ],
)
def test_arguments_follow_the_accelerator(accelerator: str, expected: tuple[str, ...]) -> None:
    variables = build_accelerator_variables(VENDORS[accelerator])
    assert set(expected) <= set(expand_command(example("ms-swift.yaml").full_command, variables))
    referenced = {name for file in FILES for name in re.findall(r"\$\((CIUIC_\w+)\)", file.read_text())}
    assert referenced <= {*variables, "CIUIC_RESUME_FROM"}


def test_label_example_uses_the_articles_labels() -> None:
    (job,) = [document for name, document in JOBS if name == "checkpoint-label.yaml"]
    assert job["metadata"]["labels"] == {
        "ciuic.io/watchdog": "true",
        "ciuic.io/checkpoint-path": "s3://my-bucket/deepseek-ckpts",
    }


def test_pretraining_example_matches_the_article_configuration() -> None:
    spec = example("pretrain.yaml")
    assert (spec.nodes, spec.ranks_per_node, spec.image) == (8, 8, None)
    assert spec.network.interface == "ib0" and spec.network.rdma.mode is RdmaMode.HOST_NETWORK
    assert spec.memory.transparent_huge_pages is HugePages.DISABLED
    assert spec.training is not None
    assert 15.5e9 < spec.training.model.dimensions().parameters < 16.5e9


def test_tiny_example_references_the_example_secret() -> None:
    (secret,) = [document for name, document in DOCUMENTS if name == "tiny-secret.yaml"]
    checkpoint = example("tiny.yaml").checkpoint
    assert checkpoint is not None and checkpoint.secret_name == secret["metadata"]["name"]
    assert {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} <= set(secret["stringData"])


def test_custom_script_does_not_import_project_packages() -> None:
    (config,) = [d for name, d in DOCUMENTS if name == "custom-script.yaml" and d["kind"] == "ConfigMap"]
    imported = {
        (node.module or "") if isinstance(node, ast.ImportFrom) else node.names[0].name
        for node in ast.walk(ast.parse(config["data"]["train.py"]))
        if isinstance(node, ast.Import | ast.ImportFrom)
    }
    assert not [name for name in imported if name.startswith("ciuic")]
    assert "torch.distributed" in imported
