"""Tests the job that `finetune` writes, and what `chat` and a first job file say about common mistakes."""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from ciuic_api.data_files import list_data_files
from ciuic_api.names import localize_commands
from ciuic_api.status.job import JobStatus, State
from ciuic_cli.local.continuation import describe_inputs
from ciuic_cli.local.manifest import build_local_job
from ciuic_cli.local.run import open_run, predict_start
from deepseekjob import Task
from deepseekjob.cluster.machine import Machine, find_root
from deepseekjob.errors import ClientError
from deepseekjob.project.datasets import is_local_data
from tests.support.cli_apps import KUBERNETES_WORDS, machine_app

RECORD = json.dumps({"prompt": "Shelf 1?", "completion": "Rye."}) + "\n"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("ciuic_cli.local.manifest.list_visible_gpus", lambda _: [])
    monkeypatch.setattr("deepseekjob.cluster.machine.has_trainer", lambda: True)
    (tmp_path / "project/data").mkdir(parents=True)
    (tmp_path / "project/data/a.jsonl").write_text(RECORD)
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def print_job(*arguments: str) -> Any:
    result = CliRunner().invoke(
        machine_app, ["finetune", *arguments, "--dry-run", "-o", "yaml"], catch_exceptions=False
    )
    return yaml.safe_load(result.stdout)


def name_run(*arguments: str) -> str:
    return str(print_job(*arguments)["metadata"]["name"])


def test_printed_job_has_only_what_was_asked_and_runs_as_a_file(project: Path) -> None:
    options = ("--qlora", "--epochs", "2", "--lr", "1e-3", "--sequence-length", "512", "--columns", "text=正文")
    job = print_job("deepseek-ai/DeepSeek-R1-Distill-Qwen-7B", "data", *options, "--encoding", "gbk")
    assert job["metadata"]["name"].startswith("r1-distill-qwen-7b-")
    assert job["spec"]["training"] == {
        "model": {"pretrained": "deepseek-ai/DeepSeek-R1-Distill-Qwen-7B"},
        "data": {"path": "./data", "heldOutEvery": 0, "columns": {"text": "正文"}, "encoding": "gbk"},
        "lora": {"quantize": True},
        "epochs": 2,
        "learningRate": {"peak": 1e-3},
        "sequenceLength": 512,
    }
    Path("job.yaml").write_text(yaml.safe_dump(job))
    spec = build_local_job(Task(file="job.yaml"), project / "runs").body["spec"]
    assert (spec["nodes"], spec["training"]["data"]["path"]) == (1, str(project / "data"))
    assert print_job("org/model", "org/dataset")["spec"]["training"]["lora"] == {}, "nothing is quantized unasked"


@pytest.mark.parametrize(
    ("found", "options", "expected"),
    [(0, (), ("cpu", 1)), (4, (), ("nvidia", 1)), (4, ("--gpus=0",), ("cpu", 1)), (0, ("--gpus=2",), ("nvidia", 2))],
)
def test_one_gpu_is_used_if_there_is_one(
    monkeypatch: pytest.MonkeyPatch, found: int, options: tuple[str, ...], expected: tuple[str, int]
) -> None:
    monkeypatch.setattr("ciuic_cli.local.manifest.list_visible_gpus", lambda _: [None] * found)
    spec = print_job("org/model", "data", *options)["spec"]
    assert (spec["accelerator"], spec["ranksPerNode"]) == expected


def test_name_follows_the_settings_and_the_records_that_are_read(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = name_run("org/model", "data")
    assert name_run("org/model", f"{project}/./data/") == first
    assert name_run("org/model", "data", "--epochs=3", "--lr=2e-4", "--sequence-length=4096") == first
    for unread in ("README.md", ".hidden.jsonl", "labels.csv"):
        Path("data", unread).write_text("x")
    Path("data/a.jsonl").touch()
    monkeypatch.chdir(project.rename(project.with_name("moved")))
    assert name_run("org/model", "data") == first

    names = {first, name_run("org/model", "data", "--qlora"), name_run("org/model", "data", "--epochs=1")}
    Path("data/a.jsonl").write_text(RECORD.replace("Rye", "Oat"))
    names.add(name_run("org/model", "data"))
    Path("data/b.jsonl").write_text(RECORD)
    names.add(name_run("org/model", "data"))
    Path("adapter").mkdir()
    for content in ("one", "two"):
        Path("adapter/adapter_model.safetensors").write_text(content)
        names.add(name_run("adapter", "data"))
    assert len(names) == 7


def test_name_follows_a_local_model_and_its_template() -> None:
    Path("model").mkdir()
    Path("adapter").mkdir()
    Path("adapter/adapter_config.json").write_text('{"base_model_name_or_path": "./model"}')
    names = set()
    for changed in ("model/model.safetensors", "model/config.json", "model/chat_template.jinja", "own.jinja"):
        Path("own.jinja").touch()
        Path(changed).write_text("{{ x }}")
        names |= {name_run(model, "data", "--set", "data.chatTemplate=own.jinja") for model in ("model", "adapter")}
    Path("model/README.md").write_text("x")
    assert len(names) == 8 and name_run("model", "data", "--set", "data.chatTemplate=own.jinja") in names


@pytest.mark.parametrize("path", [".", "**/*.json*"])
def test_runs_and_models_are_not_data(path: str) -> None:
    before = list_data_files(path)
    complete_run(write_job(lora={}))
    for name in ("store/run/attempts/1.json", "store/run/claims/1.json", "m/config.json", "m/tokenizer_config.json"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("{}")
    assert list_data_files(path) == before == ["data/a.jsonl"]


def test_pattern_is_not_taken_for_the_id_of_a_dataset() -> None:
    assert is_local_data("data/*", Path.cwd()) and not is_local_data("owner/name", Path.cwd())


def test_file_for_evaluation_may_be_among_the_data_files() -> None:
    Path("b.jsonl").write_text(RECORD)
    training = print_job("org/model", "data/a.jsonl", "b.jsonl", "--eval", "b.jsonl")["spec"]["training"]
    assert (training["data"]["path"], training["eval"]["path"]) == ("./data/a.jsonl", "./b.jsonl")


def test_any_field_can_be_set_and_several_files_are_sources() -> None:
    Path("b.jsonl").write_text(RECORD)
    assignments = ["lora.rank=8", "training.learningRate.minRatio=1e-2", "lora.targetModules=[q_proj, v_proj]"]
    assignments += ("data.onInvalid=Skip", "data.heldOutEvery=null", "epochs=3")
    options = [word for assignment in assignments for word in ("--set", assignment)]
    training = print_job("org/model", "data", "b.jsonl", "--eval", "data/a.jsonl", "--lr=1e-3", *options)["spec"]
    assert training["training"] == {
        "model": {"pretrained": "org/model"},
        "data": {"sources": [{"path": "./data"}, {"path": "./b.jsonl"}], "onInvalid": "Skip"},
        "lora": {"rank": 8, "targetModules": ["q_proj", "v_proj"]},
        "learningRate": {"peak": 1e-3, "minRatio": 0.01},
        "eval": {"path": "./data/a.jsonl"},
    }
    assert "lora" not in print_job("org/model", "data", "--set", "lora=null")["spec"]["training"]


@pytest.mark.parametrize("path", ["data", "data/*.jsonl", "data/a.jsonl"])
def test_job_file_notices_a_change_at_the_end_of_its_data(project: Path, path: str) -> None:
    spec = {"training": {"data": {"path": str(project / path)}}}
    Path("data/a.jsonl").write_bytes(bytes(17 * 2**20) + b"a")
    before = describe_inputs(spec, str(project))
    Path("data/a.jsonl").write_bytes(bytes(17 * 2**20) + b"b")
    assert describe_inputs(spec, str(project)) != before


def write_job(**changes: Any) -> dict[str, Any]:
    training = {"model": {"pretrained": "org/model"}, "data": {"path": "./data"}} | changes
    spec = {"accelerator": "cpu", "training": training}
    return {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "a"}, "spec": spec}


@pytest.mark.parametrize(
    ("document", "remedy"),
    [
        ({"training": {"epochs": 1}}, "`deepseekjob finetune MODEL DATA --dry-run -o yaml` prints one"),
        ({"model_name_or_path": "org/model"}, "`deepseekjob run -- COMMAND job.yaml`"),
        (write_job(num_train_epochs=1), "set training.epochs"),
        (write_job(cutoff_len=512), "set training.sequenceLength"),
        (write_job(quantization_bit=4), "set training.lora.quantize: true"),
        (write_job(lora={"use_dora": True}), "remove it, or use one of rank, alpha"),
        (write_job(data={"path": ["a", "b"]}), "sources: [{path: a}, {path: b}]"),
        (write_job(model={"pretrained": "./nothing"}), "is not a directory; name the directory of a model"),
        (write_job(lora={"quantize": True}, precision="fp8"), "cannot be combined with precision fp8"),
        (
            write_job(lora={"quantize": True}, deepspeed={"zero_optimization": {"offload_param": {"device": "cpu"}}}),
            "offload_param cannot be combined with training.lora.quantize",
        ),
    ],
)
def test_mistake_in_a_job_file_gets_a_remedy(project: Path, document: dict[str, Any], remedy: str) -> None:
    Path("job.yaml").write_text(yaml.safe_dump(document))
    with pytest.raises(ClientError) as error:
        build_local_job(Task(file="job.yaml"), project / "runs")
    message = localize_commands(str(error.value))
    assert remedy in message and KUBERNETES_WORDS.findall(message) == []


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ("finetune org/model data --columns question=Q", "write PURPOSE=COLUMN"),
        ("finetune org/model missing.jsonl", "does not exist; correct the path"),
        ("finetune data/a.jsonl org/model", "name the model or its directory first"),
        ("finetune org/model data --resume nothing", "there is no run nothing to resume"),
        ("finetune org/model data --store data/a.jsonl/store", "name another one with --store"),
        ("finetune org/model data --set lora.rank", "write FIELD=VALUE"),
        ("finetune org/model data --set lora.r=8", "set training.lora.rank"),
        ("finetune org/model data --set lora.rnak=8", "^the job: spec.training.lora.rnak is an unknown field"),
        ("finetune org/model data --set lora.rank=many", "lora.rank"),
        ("finetune org/model data --epochs 1 --set epochs=2", "contradicts another option"),
        ("finetune model.Q4_K_M.gguf data", "is a GGUF file"),
        ("finetune deepseek-r1:7b data", "name of a model in Ollama"),
        ("finetune https://example.com/Qwen/Qwen3-8B/tree/main data", "write the model's ID, Qwen/Qwen3-8B[.]"),
        ("chat deepseek-r1:7b", "name of a model in Ollama"),
        ("chat nothing", "change to that directory or set DEEPSEEKJOB_RUNS"),
        ("checkpoints export ./data merged", "is a path, but this command takes a name"),
        ("checkpoints export nothing merged", "check the name of the run, --run"),
        ("chat data", "name the directory of an export"),
        ("status nothing", "change to that directory or set DEEPSEEKJOB_RUNS"),
    ],
)
def test_mistake_in_a_command_gets_a_remedy(arguments: str, remedy: str) -> None:
    preview = ["--dry-run"] if arguments.startswith("finetune") else []
    with pytest.raises(ClientError, match=remedy):
        CliRunner().invoke(machine_app, [*arguments.split(), *preview], catch_exceptions=False)


def test_job_file_may_name_a_directory_as_its_store_and_export_its_best_checkpoint(project: Path) -> None:
    job = write_job(export={"checkpoint": "Best"})
    assert build_local_job(Task(file=job), project / "runs").body["spec"]["checkpoint"]["path"] == str(project / "runs")
    job["spec"]["checkpoint"] = print_job("org/model", "data", "--store=big")["spec"]["checkpoint"]
    assert build_local_job(Task(file=job), project / "runs").body["spec"]["checkpoint"]["path"] == str(project / "big")


def complete_run(job: dict[str, Any]) -> Machine:
    machine = Machine(find_root())
    run = open_run(machine, build_local_job(Task(file=job), machine.root))
    run.write_status(JobStatus(state=State.COMPLETE))
    os.close(run.lock_fd)
    return machine


@pytest.mark.parametrize(
    ("changes", "resume", "expected"),
    [
        ({}, None, "is already complete"),
        ({"epochs": 5}, None, "training.epochs changed"),
        ({"epochs": 5}, "a", "Would continue a"),
        ({"lora": {}}, "a", "was started with --qlora"),
        ({"lora": {"quantize": True, "rank": 4}}, "a", "lora.r is 16 in the checkpoint and 4 in this job"),
        ({"data": {"path": "./other.jsonl"}}, "a", "./data has changed"),
    ],
)
def test_preview_says_what_would_become_of_an_earlier_run(
    changes: dict[str, Any], resume: str | None, expected: str
) -> None:
    Path("other.jsonl").write_text(RECORD * 2)
    machine = complete_run(write_job(lora={"quantize": True}))
    job = build_local_job(Task(file=write_job(**{"lora": {"quantize": True}} | changes), resume=resume), machine.root)
    try:
        assert expected in predict_start(machine, job)
    except ClientError as error:
        assert expected in str(error)
        with pytest.raises(ClientError, match=re.escape(str(error))):
            open_run(machine, job)
    assert machine.get_job("a")["status"]["state"] == State.COMPLETE


def test_name_of_a_run_stands_for_its_adapter(project: Path) -> None:
    export = complete_run(write_job(lora={})).root / "local/a/export"
    export.mkdir(parents=True)
    (export / "adapter_config.json").write_text("{}")
    job = print_job("a", "data")
    assert project / job["spec"]["training"]["model"]["pretrained"] == export
    assert job["metadata"]["name"].startswith("a-")


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("--model", "`finetune MODEL DATA`"),
        ("--lora-rank", "--set lora.rank=N"),
        ("--batch_size", "--set accumulation.steps=N"),
        ("--output-dir", "--set export.path=DIRECTORY"),
    ],
)
def test_option_of_another_tool_gets_the_right_spelling(option: str, advice: str) -> None:
    result = CliRunner().invoke(machine_app, ["finetune", option, "8"], env={"COLUMNS": "200"})
    assert advice in result.output
