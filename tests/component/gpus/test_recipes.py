"""Trains and resumes each recipe under a real agent, with a shrunken model on at most two simulated GPUs."""

import json
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.model import MODELSCOPE_SCHEME
from ciuic_api.training.spec import Training
from ciuic_store.repository import CheckpointRepository
from tests.component.agent.conftest import NewAgent, agent_server, credentials, new_agent, run, s3
from tests.component.agent.snapshot_job import Job
from tests.component.agent.trainer_runs import prefork, train_to_the_end
from tests.component.train.published_configs import SUPPORTED, write_model
from tests.support import simulated_gpus
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.fakes.hub import serve_mirror
from tests.support.fakes.modelscope import serve_modelscope
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.s3_server import S3Server
from tools.recipes import CONFIGS, RECIPES, Recipe

__all__ = ["agent_server", "credentials", "new_agent", "prefork", "run", "s3"]
pytestmark = pytest.mark.suite("frameworks")

SHRUNKEN = {"qwen2": "DeepSeek-R1-Distill-Qwen", "deepseek_v2": "DeepSeek-V2-Lite, Coder-V2-Lite"}
CARD = "---\nconfigs:\n- {config_name: en, data_files: en.json}\n- {config_name: zh, data_files: zh.json}\n---\n"


def write_dataset(directory: Path, count: int) -> Path:
    records = [{"Question": f"{n}+1?", "Complex_CoT": "Add.", "Response": str(n + 1)} for n in range(count)]
    directory.mkdir()
    for name, text in (("README.md", CARD), ("en.json", json.dumps(records, indent=2)), ("zh.json", "[]")):
        (directory / name).write_text(text)
    return directory


@pytest.mark.parametrize(
    "recipe", [*RECIPES, Recipe("article-tricks.yaml", 80, 512)], ids=lambda recipe: Path(recipe.file).stem
)
async def test_recipe_trains_resumes_exactly_and_exports(
    agent_server: FakeAgentServer,
    new_agent: NewAgent,
    s3: S3Server,
    run: CheckpointRepository,
    tmp_path: Path,
    recipe: Recipe,
) -> None:
    """The model comes from an imitation of one hub, and the data from the other. An epoch is one step."""
    from tests.support.chat_models import get_template, write_tokenizer

    spec = recipe.read_job()["spec"]
    fields = spec["training"]
    ranks = min(2, spec["ranksPerNode"])
    model_id = fields["model"]["pretrained"]
    dataset_id = fields["data"]["path"]
    fields |= {"sequenceLength": 64, "expertParallel": min(ranks, fields.get("expertParallel", 1))}
    if "zero_hpz_partition_size" in (zero := fields.get("deepspeed", {}).get("zero_optimization", {})):
        zero["zero_hpz_partition_size"] = ranks
    if "steps" in fields:
        fields["steps"] = 3
    else:
        fields["accumulation"] = {"steps": 4}
    fields["data"]["path"] = MODELSCOPE_SCHEME + dataset_id
    has_room = "7b.yaml" not in recipe.file  # One recipe uploads from the device, without snapshots.
    write_model(tmp_path / "model", SUPPORTED[SHRUNKEN[CONFIGS[model_id]["model_type"]]])
    with serve_mirror(model_id) as hub, serve_modelscope(dataset_id) as modelscope:
        hub.publish(write_tokenizer(tmp_path / "model", get_template("deepseek")))
        modelscope.publish(write_dataset(tmp_path / "data", 4 * ranks))
        variables = {
            "HF_ENDPOINT": hub.url,
            "MODELSCOPE_ENDPOINT": modelscope.url,
            "MODELSCOPE_CACHE": str(tmp_path / "cache"),
        }
        agent = new_agent(
            command=(),
            training=Training.model_validate(fields).to_json(),
            accelerator=spec.get("accelerator", "nvidia"),
            ranks_per_node=ranks,
            store=s3.config(),
            checkpoint_every_steps=2,
            memory_tier_bytes=0 if has_room else 1024,
            environment=variables | s3.environment() | simulated_gpus.build_variables(tmp_path / "gpus", count=ranks),
        )
        job = Job(agent_server, new_agent, tmp_path, s3, slots=(0,), agents=(agent,))
        expected = await train_to_the_end(job, run, CheckpointId(3, 1), None)
        assert await train_to_the_end(job, run, CheckpointId(3, 2), CheckpointId(2, 1)) == expected
    assert "continues after step 2" in agent.log and "SKIPPED" not in agent.log
    assert [line for line in agent.log.splitlines() if any(problem in line for problem in PROBLEMS)] == []
    assert bool(list(agent.memory.rglob("buffer-*"))) is has_room
    assert list(s3.bucket_path.rglob("export/*.safetensors"))
